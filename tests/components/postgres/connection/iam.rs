//! Tests `aws_iam`: where the relay finds AWS credentials, and the RDS login tokens that it signs
//! with them.
//!
//! Every endpoint is a mock on loopback. Each access key ID names its source, such as `ENV`,
//! `FILE`, `POD` or `ASSUMED`, so a token shows which credentials signed it. Every secret contains
//! `hush`, which must never be printed.
//!
//! The mock STS returns the key `ASSUMED` for `AssumeRole` and `WEB` for a web identity, and
//! refuses the role `denied`. As a container endpoint, the mock returns `POD` at `/pod`, and
//! expired credentials at `/expired`. Its instance metadata has the key `INSTANCE`. The only web
//! identity or container token that it accepts is `hush-token`.
//!
//! An argument of `json!({})` is the `aws_iam` setting with all of its defaults.

mod aws;
mod rds;

use std::fs;
use std::process::Stdio;

use rds::MockRds;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::common::binary;
use crate::support::{
    Certificates, Database, HttpMock, Process, Relay, Server, Settings, free_port, wait_until,
};

const ROLE_ARN: &str = "arn:aws:iam::123456789012:role/relay";
const ENV_CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "hush")];

struct Fixture {
    /// The mock of STS, the container credentials endpoint and the instance metadata service.
    aws: HttpMock,
    /// The relay's HTTP proxy, which rejects every request.
    proxy: HttpMock,
    /// A mock RDS endpoint without a database behind it, which records each login token and then
    /// refuses the connection.
    rds: MockRds,
    home: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let database_port = None;
        Self {
            aws: HttpMock::start(aws::respond).await,
            proxy: HttpMock::start(|_| (403, String::new())).await,
            rds: MockRds::start(database_port).await,
            home: TempDir::new().unwrap(),
        }
    }

    /// Writes a file to the home directory, and returns its path.
    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Builds a `pgoutbox` command that uses the mocks, and inherits no environment variable from
    /// the test process.
    fn command(&self, subcommand: &str, config: &str, environment: &[(&str, &str)]) -> Command {
        let mut command = Command::new(binary::program());
        command
            .args([subcommand, "-c", &self.write_file("relay.yaml", config)])
            .stdin(Stdio::null());
        command.env_clear().env("HOME", self.home.path()).envs([
            ("PATH", "/usr/bin:/bin"),
            ("PGOUTBOX_LOG", "trace"),
            ("ALL_PROXY", &self.proxy.url),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &self.aws.url),
            ("AWS_ENDPOINT_URL_STS", &self.aws.url),
            ("AWS_REGION", "eu-west-1"),
        ]);
        command.envs(environment.iter().copied()).kill_on_drop(true);
        command
    }

    fn config(&self, iam: &Value) -> String {
        let url = format!("postgres://relay@127.0.0.1:{}/shop?sslmode=require", self.rds.port);
        let source = json!({"postgres": {"url": url, "aws_iam": iam}});
        json!({"source": source, "sinks": {"out": {"stdout": {}}}, "http": {"listen": "off"}})
            .to_string()
    }

    /// Runs `check` with `iam` as its `aws_iam` setting. Returns the ID of the access key that
    /// signed the login token, or the command's output as the error if it never tried to log
    /// in.
    async fn signing_key_id(
        &self,
        iam: Value,
        environment: &[(&str, &str)],
    ) -> Result<String, String> {
        let output = self.command("check", &self.config(&iam), environment).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("hush"), "{text}");
        let (_startup_message, token) = self.rds.take_logins().pop().ok_or(text)?;
        let (_, credential) = token.split_once("X-Amz-Credential=").unwrap();
        // The parameter's value is `<access key ID>/<scope>`, percent-encoded.
        let (key_id, _scope) = credential.split_once("%2F").unwrap();
        Ok(key_id.to_owned())
    }

    /// Asserts that `check` prints `expected` and never tries to log in.
    async fn assert_check_fails(&self, iam: Value, environment: &[(&str, &str)], expected: &str) {
        let text = self.signing_key_id(iam, environment).await.unwrap_err();
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn a_profile_may_have_keys_a_role_or_a_process() {
    let fixture = Fixture::new().await;
    let keys = fixture
        .write_file("keys", r#"{"Version":1,"AccessKeyId":"PROCESS","SecretAccessKey":"hush"}"#);
    let profiles = format!(
        "[default]\naws_access_key_id = FILE\naws_secret_access_key = hush\n\
         [profile role]\nrole_arn = {ROLE_ARN}\nsource_profile = default\n\
         [profile process]\ncredential_process = cat {keys}\n\
         [profile broken]\ncredential_process = echo hush >&2 && false\n"
    );
    let file = fixture.write_file("config", &profiles);
    let profile_env = |profile| [("AWS_CONFIG_FILE", &*file), ("AWS_PROFILE", profile)];
    for (profile, key) in [("default", "FILE"), ("role", "ASSUMED"), ("process", "PROCESS")] {
        assert_eq!(fixture.signing_key_id(json!({}), &profile_env(profile)).await.unwrap(), key);
    }
    // Only the profile `role` calls STS, and it signs that request with the keys of its source
    // profile.
    assert!(fixture.aws.take_requests()[0].contains("Credential=FILE/"));
    fixture.assert_check_fails(json!({}), &profile_env("broken"), "external process exited").await;
}

#[tokio::test]
async fn role_arn_is_assumed_with_the_relays_own_credentials() {
    let fixture = Fixture::new().await;
    let iam = json!({"role_arn": ROLE_ARN, "external_id": "hush-id", "region": "us-east-2"});
    assert_eq!(fixture.signing_key_id(iam, &ENV_CREDENTIALS).await.unwrap(), "ASSUMED");
    let request = fixture.aws.take_requests().remove(0);
    for part in
        ["Credential=ENV/", "/us-east-2/sts/", "ExternalId=hush-id", "RoleSessionName=pgoutbox"]
    {
        assert!(request.contains(part), "{request}");
    }
    let denied = json!({"role_arn": ROLE_ARN.replace("relay", "denied")});
    fixture
        .assert_check_fails(
            denied,
            &ENV_CREDENTIALS,
            "role/denied`: AccessDenied: not authorized to assume it",
        )
        .await;
}

#[tokio::test]
async fn a_web_identity_token_goes_to_sts_in_the_body() {
    let fixture = Fixture::new().await;
    let token = fixture.write_file("token", "hush-token");
    let web_identity_env = |file| {
        [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file),
            ("AWS_ROLE_ARN", ROLE_ARN),
            ("AWS_ROLE_SESSION_NAME", "pod-1"),
        ]
    };
    assert_eq!(fixture.signing_key_id(json!({}), &web_identity_env(&*token)).await.unwrap(), "WEB");
    let request = fixture.aws.take_requests().remove(0);
    assert!(
        request.starts_with("POST / ") && request.contains("RoleSessionName=pod-1"),
        "{request}"
    );
    fixture
        .assert_check_fails(
            json!({}),
            &web_identity_env("/no/such"),
            "cannot read the web identity or container token",
        )
        .await;
}

/// Amazon MSK shares this credential code, and refuses to re-authenticate a connection under
/// another role session name.
#[tokio::test]
async fn a_role_session_has_a_constant_name_unless_one_is_set() {
    let fixture = Fixture::new().await;
    let token = fixture.write_file("token", "hush-token");
    let profiles = format!(
        "[default]\nregion = eu-west-1\n\
         [profile keys]\naws_access_key_id = FILE\naws_secret_access_key = hush\n\
         [profile role]\nrole_arn = {ROLE_ARN}\nsource_profile = keys\n\
         [profile web]\nrole_arn = {ROLE_ARN}\nweb_identity_token_file = {token}\n\
         [profile named]\nrole_arn = {ROLE_ARN}\nsource_profile = keys\nrole_session_name = own\n"
    );
    let file = fixture.write_file("config", &profiles);
    let web = [("AWS_WEB_IDENTITY_TOKEN_FILE", &*token), ("AWS_ROLE_ARN", ROLE_ARN)];
    let profile_env = |profile| vec![("AWS_CONFIG_FILE", &*file), ("AWS_PROFILE", profile)];
    // Each case has the variables to add to the web identity's environment, the expected access key
    // ID, and the session name that STS must receive, which is `None` if STS is not called.
    for (variables, key, session_name) in [
        (Vec::new(), "WEB", Some("pgoutbox")),
        (profile_env("default"), "WEB", Some("pgoutbox")),
        (profile_env("web"), "WEB", Some("pgoutbox")),
        (profile_env("role"), "ASSUMED", Some("pgoutbox")),
        (profile_env("named"), "ASSUMED", Some("own")),
        (profile_env("keys"), "FILE", None),
    ] {
        let environment = [&web[..], &variables].concat();
        assert_eq!(fixture.signing_key_id(json!({}), &environment).await.unwrap(), key);
        let requests = fixture.aws.take_requests();
        let sent = requests.first().and_then(|request| {
            let (_, rest) = request.split_once("RoleSessionName=")?;
            rest.split('&').next()
        });
        assert_eq!(sent, session_name, "{variables:?}");
    }

    // A mistyped profile must not log in with the web identity instead.
    let mistyped = [web[0], web[1], ("AWS_PROFILE", "shop")];
    fixture.assert_check_fails(json!({}), &mistyped, "profile `shop` does not exist").await;

    let [(token_file_variable, _), role] = web;
    let missing = [(token_file_variable, "/no/such"), role];
    fixture
        .assert_check_fails(json!({}), &missing, "cannot read the web identity or container token")
        .await;
}

#[tokio::test]
async fn container_and_instance_credential_requests_bypass_the_proxy() {
    let fixture = Fixture::new().await;
    let url = format!("{}/pod", fixture.aws.url);
    let token = fixture.write_file("token", "hush-token");
    let trailing_newline = fixture.write_file("echoed", "hush-token\n");
    let container_env = |file| {
        [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
        ]
    };
    assert_eq!(fixture.signing_key_id(json!({}), &container_env(&*token)).await.unwrap(), "POD");
    fixture
        .assert_check_fails(
            json!({}),
            &container_env(&*trailing_newline),
            "authorization token contains a line break",
        )
        .await;
    let instance = [("AWS_EC2_METADATA_DISABLED", "false")];
    assert_eq!(fixture.signing_key_id(json!({}), &instance).await.unwrap(), "INSTANCE");
    assert!(fixture.proxy.take_requests().is_empty());
}

#[tokio::test]
async fn a_broken_profile_or_container_identity_does_not_fall_back_to_the_instance_role() {
    let fixture = Fixture::new().await;
    let enable_instance_metadata = ("AWS_EC2_METADATA_DISABLED", "false");
    let url = format!("{}/pod", fixture.aws.url);
    let pod = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url);
    let missing_token_file = ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/no/such");
    fixture.assert_check_fails(json!({}), &[], "no AWS credentials found").await;
    fixture
        .assert_check_fails(
            json!({}),
            &[enable_instance_metadata, ("AWS_PROFILE", "shop")],
            "profile `shop` does not exist",
        )
        .await;
    fixture
        .assert_check_fails(
            json!({}),
            &[enable_instance_metadata, pod, missing_token_file],
            "container token file",
        )
        .await;
    assert!(fixture.aws.take_requests().is_empty(), "another source of credentials was asked");
    let (container_url_variable, _) = pod;
    let url = format!("{}/expired", fixture.aws.url);
    fixture
        .assert_check_fails(
            json!({}),
            &[enable_instance_metadata, (container_url_variable, &url)],
            "credentials have expired",
        )
        .await;
}

#[tokio::test]
async fn sts_over_https_uses_the_proxy() {
    let fixture = Fixture::new().await;
    // Any CA will do for `AWS_CA_BUNDLE`, and nothing listens at the STS address, because the proxy
    // refuses the request before TLS begins.
    let certificates = Certificates::new("aws", "localhost");
    let authority = certificates.ca_certificate();
    let sts = format!("https://127.0.0.1:{}", free_port());
    let https_sts_env =
        [("AWS_ENDPOINT_URL_STS", &*sts), ("AWS_CA_BUNDLE", authority.to_str().unwrap())];
    let environment = [&ENV_CREDENTIALS[..], &https_sts_env, &[("AWS_MAX_ATTEMPTS", "1")]].concat();
    fixture
        .assert_check_fails(
            json!({"role_arn": ROLE_ARN}),
            &environment,
            "cannot connect through the proxy",
        )
        .await;
    assert!(fixture.proxy.take_requests()[0].starts_with("CONNECT 127.0.0.1:"));
}

#[tokio::test]
async fn throttled_credential_requests_are_retried_at_startup() {
    let fixture = Fixture::new().await;
    // The mock throttles the path `/busy` and the role `throttled`.
    let busy = format!("{}/busy", fixture.aws.url);
    let throttled = json!({"role_arn": ROLE_ARN.replace("relay", "throttled")});
    // `AWS_MAX_ATTEMPTS=1` turns off the SDK's own retries, so any retry is the relay's.
    for (iam, environment) in [
        (throttled, &[ENV_CREDENTIALS[0], ENV_CREDENTIALS[1], ("AWS_MAX_ATTEMPTS", "1")][..]),
        (json!({}), &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*busy)]),
    ] {
        let mut relay = spawn(fixture.command("run", &fixture.config(&iam), environment));
        let mut requests = 0;
        wait_until("further attempts", async || {
            assert_eq!(relay.exit_status(), None);
            requests += fixture.aws.take_requests().len();
            // Several requests from a process that is still running show that it retries instead of
            // exiting.
            (requests >= 3).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_and_replication_connections_log_in_with_a_token_for_each_host() {
    let fixture = Fixture::new().await;
    let database = Database::create(Server::Newest, "iam").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let primary = MockRds::start(Some(database.cluster().port())).await;
    // The first host refuses each login, so the relay continues with the second, which forwards to
    // the real database.
    let servers = [&fixture.rds, &primary];
    let hosts = servers.map(|server| format!("127.0.0.1:{}", server.port));
    let name = database.name();
    let url = format!("postgres://{name}@{}/{name}?sslmode=require", hosts.join(","));
    let settings =
        settings.with("source.postgres.url", url).with("source.postgres.aws_iam", json!({}));
    let mut relay = spawn(fixture.command("run", &settings.text(), &ENV_CREDENTIALS));
    wait_until("the stream", async || {
        assert_eq!(relay.exit_status(), None);
        database.walsender().await
    })
    .await;

    let mut is_replication_per_login = Vec::new();
    for (server, host) in servers.iter().zip(hosts) {
        for (startup, token) in server.take_logins() {
            assert!(
                token.starts_with(&format!("{host}/?Action=connect&DBUser={name}&")),
                "{token}"
            );
            // The startup message consists of NUL-terminated names and values. Only a replication
            // connection has this parameter.
            is_replication_per_login.push(startup.contains("\0replication\0"));
        }
    }
    assert!(
        is_replication_per_login.contains(&true) && is_replication_per_login.contains(&false),
        "{is_replication_per_login:?}"
    );
}

fn spawn(command: Command) -> Process {
    let mut command = command.into_std();
    Process::new(command.env("PGOUTBOX_LOG", "error").stdout(Stdio::null()).spawn().unwrap())
}
