//! `sinks.NAME.nats`, and the `subject` of its routes.

#![cfg_attr(not(feature = "nats"), allow(dead_code, reason = "only the sink reads the settings"))]

use std::path::PathBuf;
use std::time::Duration;

use super::field::{Field, Fields};
use super::password::{password, secret_and_file};
use super::tls::tls_files;
use super::{ConfigError, NameRules, PasswordSource, TlsFiles, http_address, target};

#[derive(Clone, Debug)]
pub struct NatsConfig {
    /// URLs without credentials, at least one.
    pub servers: Vec<String>,
    pub login: Option<NatsLogin>,
    /// If set, TLS is required.
    pub tls: Option<TlsFiles>,
    /// The handshake precedes the server's greeting.
    pub tls_first: bool,
    pub inbox_prefix: String,
    pub timeout: Duration,
    pub concurrency: usize,
    pub create_stream: Option<CreateStream>,
}

#[derive(Clone, Debug)]
pub enum NatsLogin {
    User(String, PasswordSource),
    Token(PasswordSource),
    NKey(PasswordSource),
    CredentialsFile(PathBuf),
}

#[derive(Clone, Debug)]
pub struct CreateStream {
    pub name: String,
    pub subjects: Vec<String>,
    /// `None` is three replicas, or one if the servers cannot hold three.
    pub replicas: Option<usize>,
    pub max_age: Option<Duration>,
    pub max_bytes: Option<usize>,
}

pub(super) static SUBJECT: NameRules = NameRules {
    word: "subject",
    requirement: "at most 512 bytes of non-empty tokens separated by `.`, without whitespace, `*` or `>`, and not \
                  beginning with `$` or `_`",
    is_valid: is_subject,
    escape: None,
    has_key: false,
    default: None,
    read: |field| SUBJECT.check(field, target::name(field)?),
};

impl NatsConfig {
    /// Whether an event may have this header. The server obeys `Nats-*`: `Nats-Rollup` purges a stream.
    pub fn allows_header(name: &str) -> bool {
        let is_reserved = name.get(..5).is_some_and(|it| it.eq_ignore_ascii_case("nats-"));
        !is_reserved
            && !name.is_empty()
            && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
    }
}

/// System subjects begin with `$`, and reply subjects such as `_INBOX` with `_`.
fn is_subject(name: &str) -> bool {
    name.len() <= 512
        && !name.starts_with(['$', '_'])
        && !name.contains(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '*' | '>'))
        && name.split('.').all(|token| !token.is_empty())
}

pub(super) fn nats(field: &Field<'_>) -> Result<NatsConfig, ConfigError> {
    let fields = field.fields(&[
        "servers",
        "username",
        "password",
        "password_command",
        "token",
        "nkey",
        "credentials_file",
        "tls",
        "inbox_prefix",
        "timeout",
        "concurrency",
        "create_stream",
    ])?;
    let (tls, tls_first) = fields.read("tls", tls)?.unzip();
    Ok(NatsConfig {
        servers: fields.require("servers", "unset", servers)?,
        login: login(&fields)?,
        tls,
        tls_first: tls_first.unwrap_or(false),
        inbox_prefix: fields.read_or("inbox_prefix", "_INBOX", |it| {
            it.valid_text("must be a subject without wildcards", |it| {
                is_subject(it.trim_start_matches('_'))
            })
        })?,
        timeout: fields.read_or("timeout", "5s", |it| it.duration(Duration::from_millis(100)))?,
        concurrency: fields.read_or("concurrency", "256", Field::count)?,
        create_stream: fields.read("create_stream", create_stream)?,
    })
}

fn tls(field: &Field<'_>) -> Result<(TlsFiles, bool), ConfigError> {
    let fields = field.fields(&["ca_file", "cert_file", "key_file", "handshake_first"])?;
    Ok((
        tls_files(&fields)?,
        fields.read_or("handshake_first", "false", |it| {
            it.choice(&[("true", true), ("false", false)])
        })?,
    ))
}

/// A list, or one text with commas.
fn servers(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    let server = |text: &str| {
        if text.contains('@') {
            return Err(field.invalid(
                "must not contain credentials: set `username` and `password`, or `token`",
            ));
        }
        let (scheme, address) =
            text.trim_end_matches('/').split_once("://").unwrap_or(("nats", text));
        let url = format!("{scheme}://{address}");
        let is_valid = matches!(scheme, "nats" | "tls")
            && !address.contains(['/', '?'])
            && url.parse().is_ok_and(|url| http_address(&url).is_some());
        is_valid
            .then_some(url)
            .ok_or_else(|| field.invalid("must be `nats://host:port` or `tls://host:port`"))
    };
    field.texts()?.join(",").split(',').map(str::trim).map(server).collect()
}

fn login(fields: &Fields<'_>) -> Result<Option<NatsLogin>, ConfigError> {
    let secret = |field: &Field<'_>| {
        secret_and_file(field)
            .map(|(secret, file)| file.map_or(PasswordSource::Fixed(secret), PasswordSource::File))
    };
    let user = match (fields.read("username", Field::filled_text)?, password(fields)?) {
        (Some(name), Some(password)) => Some(NatsLogin::User(name, password)),
        (None, None) => None,
        _ => return Err(fields.field.invalid("needs `username` and `password`, or neither")),
    };
    let logins = [
        user,
        fields.read("token", secret)?.map(NatsLogin::Token),
        fields.read("nkey", secret)?.map(NatsLogin::NKey),
        fields.read("credentials_file", credentials_file)?,
    ];
    let mut logins = logins.into_iter().flatten();
    match (logins.next(), logins.next()) {
        (login, None) => Ok(login),
        _ => Err(fields
            .field
            .invalid("takes only one of `username`, `token`, `nkey` and `credentials_file`")),
    }
}

fn credentials_file(field: &Field<'_>) -> Result<NatsLogin, ConfigError> {
    let path = field.valid_text("must be the file's path, not its content", |it| {
        !it.is_empty() && !it.contains('\n')
    })?;
    Ok(NatsLogin::CredentialsFile(field.expander.base.join(path)))
}

fn create_stream(field: &Field<'_>) -> Result<CreateStream, ConfigError> {
    let fields = field.fields(&["name", "subjects", "replicas", "max_age", "max_bytes"])?;
    let is_name = |name: &str| super::is_plain(name) && !name.contains('.');
    Ok(CreateStream {
        name: fields.read_or("name", "OUTBOX", |it| {
            it.valid_text("must be letters, digits, `_` and `-`", is_name)
        })?,
        subjects: fields.read_or("subjects", "outbox.event.>", Field::texts)?,
        replicas: fields.read("replicas", Field::count)?,
        max_bytes: fields.read("max_bytes", |it| it.size(1 << 10, 1 << 50))?,
        max_age: fields.read("max_age", |it| it.duration(Duration::from_secs(1)))?,
    })
}
