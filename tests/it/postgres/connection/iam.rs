//! `aws_iam`: where AWS credentials come from, and the tokens that they sign. Every endpoint is a mock on loopback.

mod aws;
mod rds;

use std::fs;
use std::process::Stdio;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::support::{
    Certificates, Database, HttpMock, Process, Relay, Server, Settings, free_port, wait_until,
};
use rds::Rds;

const ROLE: &str = "arn:aws:iam::123456789012:role/relay";
const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "hush")];

struct Scene {
    aws: HttpMock,
    /// Refuses everything.
    proxy: HttpMock,
    rds: Rds,
    home: TempDir,
}

impl Scene {
    async fn new() -> Self {
        Self {
            aws: HttpMock::start(aws::answer).await,
            proxy: HttpMock::start(|_| (403, String::new())).await,
            rds: Rds::start(None).await,
            home: TempDir::new().unwrap(),
        }
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// `pgoutbox WORD`, which has none of the tester's variables.
    fn command(&self, word: &str, config: &str, environment: &[(&str, &str)]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
        command.args([word, "-c", &self.write("relay.yaml", config)]).stdin(Stdio::null());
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

    /// The access key that signed the token of `check`, or else all that it printed.
    async fn signer(&self, iam: Value, environment: &[(&str, &str)]) -> Result<String, String> {
        let output = self.command("check", &self.config(&iam), environment).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("hush"), "{text}");
        let (_, token) = self.rds.take_logins().pop().ok_or(text)?;
        let (_, credential) = token.split_once("X-Amz-Credential=").unwrap();
        Ok(credential.split_once("%2F").unwrap().0.to_owned())
    }

    async fn refuses(&self, iam: Value, environment: &[(&str, &str)], expected: &str) {
        let text = self.signer(iam, environment).await.unwrap_err();
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn a_profile_may_have_keys_a_role_or_a_process() {
    let scene = Scene::new().await;
    let keys =
        scene.write("keys", r#"{"Version":1,"AccessKeyId":"PROCESS","SecretAccessKey":"hush"}"#);
    let profiles = format!(
        "[default]\naws_access_key_id = FILE\naws_secret_access_key = hush\n\
         [profile role]\nrole_arn = {ROLE}\nsource_profile = default\n\
         [profile process]\ncredential_process = cat {keys}\n\
         [profile broken]\ncredential_process = echo hush >&2 && false\n"
    );
    let file = scene.write("config", &profiles);
    let of = |profile| [("AWS_CONFIG_FILE", &*file), ("AWS_PROFILE", profile)];
    for (profile, key) in [("default", "FILE"), ("role", "ASSUMED"), ("process", "PROCESS")] {
        assert_eq!(scene.signer(json!({}), &of(profile)).await.unwrap(), key);
    }
    assert!(scene.aws.take_requests()[0].contains("Credential=FILE/"));
    scene.refuses(json!({}), &of("broken"), "external process exited").await;
}

#[tokio::test]
async fn role_arn_is_assumed_with_the_relays_own_credentials() {
    let scene = Scene::new().await;
    let iam = json!({"role_arn": ROLE, "external_id": "hush-id", "region": "us-east-2"});
    assert_eq!(scene.signer(iam, &KEYS).await.unwrap(), "ASSUMED");
    let request = scene.aws.take_requests().remove(0);
    for part in
        ["Credential=ENV/", "/us-east-2/sts/", "ExternalId=hush-id", "RoleSessionName=pgoutbox"]
    {
        assert!(request.contains(part), "{request}");
    }
    let denied = json!({"role_arn": ROLE.replace("relay", "denied")});
    scene.refuses(denied, &KEYS, "role/denied`: AccessDenied: not authorized to assume it").await;
}

#[tokio::test]
async fn a_web_identity_token_goes_to_sts_in_the_body() {
    let scene = Scene::new().await;
    let token = scene.write("token", "hush-token");
    let of = |file| {
        [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file),
            ("AWS_ROLE_ARN", ROLE),
            ("AWS_ROLE_SESSION_NAME", "pod-1"),
        ]
    };
    assert_eq!(scene.signer(json!({}), &of(&*token)).await.unwrap(), "WEB");
    let request = scene.aws.take_requests().remove(0);
    assert!(
        request.starts_with("POST / ") && request.contains("RoleSessionName=pod-1"),
        "{request}"
    );
    scene
        .refuses(json!({}), &of("/no/such"), "cannot read the web identity or container token")
        .await;
}

/// MSK refuses to re-authenticate a connection under another session name.
#[tokio::test]
async fn a_role_session_has_a_constant_name_unless_one_is_set() {
    let scene = Scene::new().await;
    let token = scene.write("token", "hush-token");
    let profiles = format!(
        "[default]\nregion = eu-west-1\n\
         [profile keys]\naws_access_key_id = FILE\naws_secret_access_key = hush\n\
         [profile role]\nrole_arn = {ROLE}\nsource_profile = keys\n\
         [profile web]\nrole_arn = {ROLE}\nweb_identity_token_file = {token}\n\
         [profile named]\nrole_arn = {ROLE}\nsource_profile = keys\nrole_session_name = own\n"
    );
    let file = scene.write("config", &profiles);
    let web = [("AWS_WEB_IDENTITY_TOKEN_FILE", &*token), ("AWS_ROLE_ARN", ROLE)];
    let of = |profile| vec![("AWS_CONFIG_FILE", &*file), ("AWS_PROFILE", profile)];
    for (variables, key, name) in [
        (Vec::new(), "WEB", Some("pgoutbox")),
        (vec![("AWS_PROFILE", "missing")], "WEB", Some("pgoutbox")),
        (of("default"), "WEB", Some("pgoutbox")),
        (of("web"), "WEB", Some("pgoutbox")),
        (of("role"), "ASSUMED", Some("pgoutbox")),
        (of("named"), "ASSUMED", Some("own")),
        (of("keys"), "FILE", None),
    ] {
        assert_eq!(scene.signer(json!({}), &[&web[..], &variables].concat()).await.unwrap(), key);
        let requests = scene.aws.take_requests();
        let sent =
            requests.first().and_then(|it| it.split_once("RoleSessionName=")?.1.split('&').next());
        assert_eq!(sent, name, "{variables:?}");
    }
    let missing = [(web[0].0, "/no/such"), web[1]];
    scene.refuses(json!({}), &missing, "cannot read the web identity or container token").await;
}

#[tokio::test]
async fn the_pods_and_the_instances_endpoints_are_asked_without_the_proxy() {
    let scene = Scene::new().await;
    let url = format!("{}/pod", scene.aws.url);
    let token = scene.write("token", "hush-token");
    let garbled = scene.write("other", "hush\nhush");
    let echoed = scene.write("echoed", "hush-token\n");
    let of = |file| {
        [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
        ]
    };
    assert_eq!(scene.signer(json!({}), &of(&*token)).await.unwrap(), "POD");
    assert_eq!(scene.signer(json!({}), &of(&*echoed)).await.unwrap(), "POD");
    scene.refuses(json!({}), &of(&*garbled), "authorization token contains a line break").await;
    let instance = [("AWS_EC2_METADATA_DISABLED", "false")];
    assert_eq!(scene.signer(json!({}), &instance).await.unwrap(), "INSTANCE");
    assert!(scene.proxy.take_requests().is_empty());
}

#[tokio::test]
async fn the_instances_role_never_replaces_an_identity_that_is_unavailable() {
    let scene = Scene::new().await;
    let instance = ("AWS_EC2_METADATA_DISABLED", "false");
    let url = format!("{}/pod", scene.aws.url);
    let pod = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url);
    let file = ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/no/such");
    scene.refuses(json!({}), &[], "no AWS credentials found").await;
    scene
        .refuses(json!({}), &[instance, ("AWS_PROFILE", "shop")], "profile `shop` does not exist")
        .await;
    scene.refuses(json!({}), &[instance, pod, file], "container token file").await;
    assert!(scene.aws.take_requests().is_empty());
    let url = format!("{}/expired", scene.aws.url);
    scene.refuses(json!({}), &[instance, (pod.0, &url)], "credentials have expired").await;
}

#[tokio::test]
async fn sts_over_https_uses_the_proxy() {
    let scene = Scene::new().await;
    let certificates = Certificates::new("aws", "localhost");
    let authority = certificates.authority();
    let sts = format!("https://127.0.0.1:{}", free_port());
    let more = [("AWS_ENDPOINT_URL_STS", &*sts), ("AWS_CA_BUNDLE", authority.to_str().unwrap())];
    let environment = [&KEYS[..], &more, &[("AWS_MAX_ATTEMPTS", "1")]].concat();
    scene
        .refuses(json!({"role_arn": ROLE}), &environment, "cannot connect through the proxy")
        .await;
    assert!(scene.proxy.take_requests()[0].starts_with("CONNECT 127.0.0.1:"));
}

#[tokio::test]
async fn throttling_does_not_end_the_start() {
    let scene = Scene::new().await;
    let busy = format!("{}/busy", scene.aws.url);
    let throttled = json!({"role_arn": ROLE.replace("relay", "throttled")});
    for (iam, environment) in [
        (throttled, &[KEYS[0], KEYS[1], ("AWS_MAX_ATTEMPTS", "1")][..]),
        (json!({}), &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*busy)]),
    ] {
        let mut relay = spawn(scene.command("run", &scene.config(&iam), environment));
        let mut requests = 0;
        wait_until("further attempts", async || {
            assert_eq!(relay.ended(), None);
            requests += scene.aws.take_requests().len();
            (requests >= 3).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_kinds_of_connection_log_in_with_a_token_for_their_server() {
    let scene = Scene::new().await;
    let database = Database::create(Server::Newest, "iam").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let primary = Rds::start(Some(database.cluster().port())).await;
    let servers = [&scene.rds, &primary];
    let hosts = servers.map(|server| format!("127.0.0.1:{}", server.port));
    let name = database.name();
    let url = format!("postgres://{name}@{}/{name}?sslmode=require", hosts.join(","));
    let settings =
        settings.with("source.postgres.url", url).with("source.postgres.aws_iam", json!({}));
    let mut relay = spawn(scene.command("run", &settings.text(), &KEYS));
    wait_until("the stream", async || {
        assert_eq!(relay.ended(), None);
        database.walsender().await
    })
    .await;
    let mut kinds = Vec::new();
    for (server, host) in servers.iter().zip(hosts) {
        for (startup, token) in server.take_logins() {
            assert!(
                token.starts_with(&format!("{host}/?Action=connect&DBUser={name}&")),
                "{token}"
            );
            kinds.push(startup.contains("\0replication\0"));
        }
    }
    assert!(kinds.contains(&true) && kinds.contains(&false), "{kinds:?}");
}

fn spawn(command: Command) -> Process {
    let mut command = command.into_std();
    Process::new(command.env("PGOUTBOX_LOG", "error").stdout(Stdio::null()).spawn().unwrap())
}
