//! AWS credentials, from where AWS's own programs look for them, in their order: the environment, a web identity
//! (Kubernetes), the shared credentials file, the container, the machine.

use std::fs;
use std::path::{Path, PathBuf};

use hyper::Method;
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, HeaderName};
use serde::Deserialize;

use crate::config::{Secret, TlsFiles};
use crate::failure::Failure;
use crate::http_client::{Peer, path_segment};

/// Where a task of ECS asks.
const CONTAINER: &str = "http://169.254.170.2";

/// Where an instance of EC2 asks.
const INSTANCE: &str = "http://169.254.169.254";

const TOKEN_LIFETIME: HeaderName = HeaderName::from_static("x-aws-ec2-metadata-token-ttl-seconds");
const TOKEN: HeaderName = HeaderName::from_static("x-aws-ec2-metadata-token");

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AwsCredentials {
    /// The access key's id.
    pub(super) id: String,
    pub(super) secret: Secret,
    /// The session's token, if they are for a limited time.
    pub(super) session: Option<Secret>,
}

/// What looks up environment variables.
pub(super) type Environment = dyn Fn(&str) -> Option<String> + Send + Sync;

/// As containers and instances answer, and STS.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "SessionToken")]
    token: String,
}

impl From<Answer> for AwsCredentials {
    fn from(answer: Answer) -> Self {
        Self {
            id: answer.access_key_id,
            secret: Secret::new(answer.secret_access_key),
            session: Some(Secret::new(answer.token)),
        }
    }
}

/// Those in force now.
pub(super) async fn find(variables: &Environment, region: &str) -> Result<AwsCredentials, Failure> {
    let variable = |name: &str| variables(name).filter(|value| !value.is_empty());
    if let (Some(id), Some(secret)) =
        (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY"))
    {
        let session = variable("AWS_SESSION_TOKEN").map(Secret::new);
        return Ok(AwsCredentials { id, secret: Secret::new(secret), session });
    }
    if let (Some(file), Some(role)) =
        (variable("AWS_WEB_IDENTITY_TOKEN_FILE"), variable("AWS_ROLE_ARN"))
    {
        let endpoint = variable("AWS_ENDPOINT_URL_STS");
        let endpoint = endpoint.unwrap_or_else(|| format!("https://sts.{region}.amazonaws.com"));
        return web_identity(&endpoint, &file, &role).await;
    }
    let home = variable("HOME").map(|home| Path::new(&home).join(".aws/credentials"));
    let file = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from).or(home);
    let profile = variable("AWS_PROFILE");
    let text = file.as_ref().and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
    if let Some(found) = in_profile(&text, profile.as_deref().unwrap_or("default")) {
        return Ok(found);
    }
    if let Some(profile) = profile {
        let file = file.unwrap_or_default();
        let message = format!("`{}` has no access key for profile `{profile}`", file.display());
        return Err(Failure::fixable(message).fix("check `AWS_PROFILE`"));
    }
    let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let container = relative.map(|path| format!("{CONTAINER}{path}"));
    if let Some(url) = container.or(variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
        let file = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
        let token = file.and_then(|file| fs::read_to_string(file).ok());
        let token = token.or(variable("AWS_CONTAINER_AUTHORIZATION_TOKEN")).unwrap_or_default();
        let headers = [(AUTHORIZATION, token.trim_end())];
        let headers = if token.is_empty() { &[][..] } else { &headers };
        let answer = ask("the container's role", Method::GET, &url, headers).await?;
        return read("the container's role", &answer).map(Answer::into);
    }
    let endpoint = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
    let endpoint = endpoint.unwrap_or_else(|| INSTANCE.to_owned());
    instance(endpoint.trim_end_matches('/')).await.map_err(|failure| {
        let message = format!("no AWS credentials found: {failure}");
        Failure::fixable(message).fix(
            "attach an IAM role to the instance or pod, or set `AWS_ACCESS_KEY_ID` and \
             `AWS_SECRET_ACCESS_KEY`",
        )
    })
}

/// The section `[profile]` of an INI file.
fn in_profile(text: &str, profile: &str) -> Option<AwsCredentials> {
    let is_start = |line: &&str| {
        let name = line.trim().strip_prefix('[').and_then(|line| line.strip_suffix(']'));
        name.is_some_and(|name| name.trim() == profile)
    };
    let section: Vec<_> = text
        .lines()
        .skip_while(|line| !is_start(line))
        .skip(1)
        .take_while(|line| !line.trim_start().starts_with('['))
        .filter_map(|line| line.split_once('='))
        .collect();
    let get = |name: &str| {
        let found = section.iter().find(|(key, _)| key.trim() == name);
        found.map(|(_, value)| value.trim().to_owned())
    };
    Some(AwsCredentials {
        id: get("aws_access_key_id")?,
        secret: Secret::new(get("aws_secret_access_key")?),
        session: get("aws_session_token").map(Secret::new),
    })
}

/// The role that Kubernetes' token of this pod stands for.
async fn web_identity(endpoint: &str, file: &str, role: &str) -> Result<AwsCredentials, Failure> {
    #[derive(Deserialize)]
    struct Outer {
        #[serde(rename = "AssumeRoleWithWebIdentityResponse")]
        response: Response,
    }
    #[derive(Deserialize)]
    struct Response {
        #[serde(rename = "AssumeRoleWithWebIdentityResult")]
        result: Assumed,
    }
    #[derive(Deserialize)]
    struct Assumed {
        #[serde(rename = "Credentials")]
        credentials: Answer,
    }
    let token = fs::read_to_string(file).map_err(|error| {
        Failure::fixable(format!("cannot read `{file}` (`AWS_WEB_IDENTITY_TOKEN_FILE`)"))
            .cause(error)
    })?;
    let url = format!(
        "{endpoint}/?Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleSessionName=pgoutbox\
         &RoleArn={}&WebIdentityToken={}",
        path_segment(role),
        path_segment(token.trim_end())
    );
    let what = format!("role `{role}`");
    let answer = ask(&what, Method::POST, &url, &[]).await?;
    read(&what, &answer).map(|outer: Outer| outer.response.result.credentials.into())
}

/// The role of this machine (IMDSv2).
async fn instance(endpoint: &str) -> Result<AwsCredentials, Failure> {
    let what = "the instance's role";
    let url = format!("{endpoint}/latest/api/token");
    let token = ask(what, Method::PUT, &url, &[(TOKEN_LIFETIME, "60")]).await?;
    let token = String::from_utf8_lossy(&token);
    let headers = [(TOKEN, &*token)];
    let roles = format!("{endpoint}/latest/meta-data/iam/security-credentials/");
    let role = ask(what, Method::GET, &roles, &headers).await?;
    let role = String::from_utf8_lossy(&role);
    let url = format!("{roles}{}", role.lines().next().unwrap_or_default());
    read(what, &ask(what, Method::GET, &url, &headers).await?).map(Answer::into)
}

async fn ask(
    what: &str,
    method: Method,
    url: &str,
    headers: &[(HeaderName, &str)],
) -> Result<Bytes, Failure> {
    let peer = Peer { url, name: "AWS", credentials: None, tls: &TlsFiles::default() };
    let answer = peer.exchange(method, "", headers, Bytes::new()).await.map_err(|error| {
        Failure::transient(format!("cannot get AWS credentials for {what}")).cause(error)
    })?;
    let status = answer.status();
    if status.is_success() {
        return Ok(answer.into_body());
    }
    Err(Failure::fixable(format!("AWS denied credentials for {what}: HTTP status {status}")))
}

fn read<T: for<'a> Deserialize<'a>>(what: &str, answer: &[u8]) -> Result<T, Failure> {
    // Serde's errors may quote what they cannot read.
    serde_json::from_slice(answer)
        .map_err(|_| Failure::transient(format!("cannot parse the AWS credentials for {what}")))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers a request that has one of these lines and a second text with the third, and any other with 404.
    async fn server(answers: &'static [(&str, &str, &str)]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let (mut request, mut part) = (String::new(), [0; 4096]);
                while !request.contains("\r\n\r\n") {
                    let length = stream.read(&mut part).await.unwrap();
                    request.push_str(std::str::from_utf8(part.get(..length).unwrap()).unwrap());
                }
                let found = answers.iter().find(|(line, header, _)| {
                    request.starts_with(&format!("{line} ")) && request.contains(header)
                });
                let (status, body) = found.map_or((404, ""), |(_, _, body)| (200, body));
                let length = body.len();
                let head = format!("HTTP/1.1 {status} So\r\nContent-Length: {length}\r\n\r\n");
                stream.write_all((head + body).as_bytes()).await.unwrap();
            }
        });
        url
    }

    async fn found(variables: &[(&str, &str)]) -> Result<(String, String, Option<String>), String> {
        let variables: Vec<_> = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let get = move |name: &str| {
            variables.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
        };
        let found = find(&get, "eu-west-1").await.map_err(|failure| failure.to_string())?;
        let session = found.session.map(|session| session.expose().to_owned());
        Ok((found.id, found.secret.expose().to_owned(), session))
    }

    fn expected(
        id: &str,
        session: Option<&str>,
    ) -> Result<(String, String, Option<String>), String> {
        Ok((id.to_owned(), "hush".to_owned(), session.map(str::to_owned)))
    }

    #[tokio::test]
    async fn the_environment_comes_first_then_the_profile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[default]\naws_access_key_id = D\naws_secret_access_key = hush\n\n[shop]\n\
                    aws_access_key_id=S\naws_secret_access_key=hush\naws_session_token = t==\n";
        fs::write(file.path(), text).unwrap();
        let file = ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap());
        let keys = [("AWS_ACCESS_KEY_ID", "E"), ("AWS_SECRET_ACCESS_KEY", "hush")];
        assert_eq!(found(&[file, keys[0], keys[1]]).await, expected("E", None));
        assert_eq!(found(&[file]).await, expected("D", None));
        assert_eq!(found(&[file, ("AWS_PROFILE", "shop")]).await, expected("S", Some("t==")));
        let missing = found(&[file, ("AWS_PROFILE", "other")]).await.unwrap_err();
        assert!(missing.contains("no access key for profile `other`"), "{missing}");
    }

    #[tokio::test]
    async fn roles_are_asked_for_where_the_relay_runs() {
        const KEYS: &str = r#"{"AccessKeyId": "R", "SecretAccessKey": "hush", "Token": "t"}"#;
        const ASSUMED: &str = r#"{"AssumeRoleWithWebIdentityResponse": {"AssumeRoleWithWebIdentityResult": {
            "Credentials": {"AccessKeyId": "W", "SecretAccessKey": "hush", "SessionToken": "t"}}}}"#;
        let url = server(&[
            ("PUT /latest/api/token", "x-aws-ec2-metadata-token-ttl-seconds: 60", "pass"),
            (
                "GET /latest/meta-data/iam/security-credentials/",
                "x-aws-ec2-metadata-token: pass",
                "relay",
            ),
            (
                "GET /latest/meta-data/iam/security-credentials/relay",
                "x-aws-ec2-metadata-token: pass",
                KEYS,
            ),
            ("GET /container", "authorization: pass", KEYS),
            (
                "POST /?Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleSessionName=pgoutbox\
                 &RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Frelay&WebIdentityToken=a.b",
                "accept: application/json",
                ASSUMED,
            ),
        ])
        .await;
        let instance = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*url);
        assert_eq!(found(&[instance]).await, expected("R", Some("t")));
        let container = format!("{url}/container");
        let container = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*container);
        let pass = ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pass");
        assert_eq!(found(&[container, pass]).await, expected("R", Some("t")));
        let refused = found(&[container]).await.unwrap_err();
        assert!(refused.contains("the container's role: HTTP status 404"), "{refused}");

        let identity = tempfile::NamedTempFile::new().unwrap();
        fs::write(identity.path(), "a.b\n").unwrap();
        let web = [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", identity.path().to_str().unwrap()),
            ("AWS_ROLE_ARN", "arn:aws:iam::1:role/relay"),
            ("AWS_ENDPOINT_URL_STS", &url),
        ];
        assert_eq!(found(&web).await, expected("W", Some("t")));
    }
}
