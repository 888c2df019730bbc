//! Parses `sinks.NAME.nats`, a sink that sends events to NATS JetStream, and the `subject` of its
//! routes.
//!
//! Subjects and headers can contain values from rows. The rules here keep such a value from
//! addressing a system subject or setting a header that controls the server.

use std::path::PathBuf;
use std::time::Duration;

use super::addressing::DefaultName;
use super::field::{Field, Fields, KIB, PIB};
use super::password::{parse_password, parse_secret_and_path};
use super::tls::tls_files;
use super::{ConfigError, NameRules, PasswordSource, TlsFiles, http_address, target};

const MAX_SUBJECT_BYTES: usize = 512;
const RESERVED_HEADER_PREFIX: &str = "nats-";

#[derive(Clone, Debug)]
pub struct NatsConfig {
    /// The URLs of the servers, without credentials. There is at least one.
    pub servers: Vec<String>,
    pub login: Option<NatsLogin>,
    /// If set, TLS is required.
    pub tls: Option<TlsFiles>,
    /// Whether the TLS handshake comes before the server's `INFO` greeting, instead of after it.
    pub tls_first: bool,
    /// The prefix of the reply subjects on which the client receives acknowledgements.
    pub inbox_prefix: String,
    /// How long to wait for the acknowledgement of an event.
    pub timeout: Duration,
    /// The maximum number of events in flight.
    pub concurrency: usize,
    /// The stream to create if it is missing. With `None`, the relay creates none.
    pub create_stream: Option<CreateStream>,
}

/// How the relay authenticates to NATS.
#[derive(Clone, Debug)]
pub enum NatsLogin {
    /// A username and its password.
    User(String, PasswordSource),
    Token(PasswordSource),
    /// The seed of an NKey, which is the private key with which the client signs the server's
    /// challenge.
    NKey(PasswordSource),
    /// The path of a `.creds` file, which has a user JWT and an NKey seed.
    CredentialsFile(PathBuf),
}

/// The settings with which a missing JetStream stream is created.
#[derive(Clone, Debug)]
pub struct CreateStream {
    pub name: String,
    pub subjects: Vec<String>,
    /// The number of replicas. `None` means three, or one on a server outside a cluster.
    pub replicas: Option<usize>,
    pub max_age: Option<Duration>,
    pub max_bytes: Option<usize>,
}

/// The rules for this sink's destinations, which are subjects. A NATS message has no key.
pub(super) static SUBJECT_RULES: NameRules = NameRules {
    word: "subject",
    requirement: "at most 512 bytes of non-empty tokens separated by `.`, without whitespace, `*` or `>`, and not \
                  beginning with `$` or `_`",
    is_valid: is_valid_subject,
    escape: None,
    has_key: false,
    has_partitions: false,
    default: DefaultName::OfSource,
    read: |field| {
        let template = target::parse_destination_name(field)?;
        SUBJECT_RULES.check(field, template)
    },
};

impl NatsConfig {
    /// Whether an event may have this header. `Nats-*` headers are reserved, because they are
    /// instructions to the server. For example, `Nats-Rollup` purges a stream.
    pub fn allows_header(name: &str) -> bool {
        let prefix = name.get(..RESERVED_HEADER_PREFIX.len());
        let is_reserved =
            prefix.is_some_and(|text| text.eq_ignore_ascii_case(RESERVED_HEADER_PREFIX));
        !is_reserved
            && !name.is_empty()
            && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
    }
}

/// Whether events may be sent to the subject `name`. That excludes wildcards, system subjects,
/// which begin with `$`, and reply subjects such as `_INBOX`, which begin with `_`.
fn is_valid_subject(name: &str) -> bool {
    name.len() <= MAX_SUBJECT_BYTES
        && !name.starts_with(['$', '_'])
        && !name.contains(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '*' | '>'))
        && name.split('.').all(|token| !token.is_empty())
}

pub(super) fn parse_nats(field: &Field<'_>) -> Result<NatsConfig, ConfigError> {
    let fields = field.map_with_keys(&[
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
    let (tls, tls_first) = fields.read("tls", parse_tls)?.unzip();
    Ok(NatsConfig {
        servers: fields.require("servers", "unset", parse_servers)?,
        login: parse_login(&fields)?,
        tls,
        tls_first: tls_first.unwrap_or(false),
        inbox_prefix: fields.read_or("inbox_prefix", "_INBOX", |field| {
            field.valid_text("must be a subject without wildcards", |prefix| {
                // Unlike an event's subject, a reply subject may begin with `_`.
                is_valid_subject(prefix.trim_start_matches('_'))
            })
        })?,
        timeout: fields.read_or("timeout", "5s", |field| {
            field.duration_at_least(Duration::from_millis(100))
        })?,
        concurrency: fields.read_or("concurrency", "256", Field::positive_integer)?,
        create_stream: fields.read("create_stream", parse_create_stream)?,
    })
}

/// Parses `tls`, and returns its files and the value of `handshake_first`.
fn parse_tls(field: &Field<'_>) -> Result<(TlsFiles, bool), ConfigError> {
    let fields = field.map_with_keys(&["ca_file", "cert_file", "key_file", "handshake_first"])?;
    Ok((
        tls_files(&fields)?,
        fields.read_or("handshake_first", "false", |field| {
            field.choice(&[("true", true), ("false", false)])
        })?,
    ))
}

/// Parses the server URLs from a list or a comma-separated string. The scheme defaults to
/// `nats://`.
fn parse_servers(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    let parse_server = |text: &str| {
        if text.contains('@') {
            return Err(field.invalid(
                "must not contain credentials: set `username` and `password`, or `token`",
            ));
        }
        let (scheme, address) =
            text.trim_end_matches('/').split_once("://").unwrap_or(("nats", text));
        let url = format!("{scheme}://{address}");
        // The host and port follow the same rules as those of an HTTP URL.
        let is_valid = matches!(scheme, "nats" | "tls")
            && !address.contains(['/', '?'])
            && url.parse().is_ok_and(|url| http_address(&url).is_some());
        if !is_valid {
            return Err(field.invalid("must be `nats://host:port` or `tls://host:port`"));
        }
        Ok(url)
    };
    let comma_separated = field.texts()?.join(",");
    comma_separated.split(',').map(str::trim).map(parse_server).collect()
}

/// Parses the authentication method, of which at most one may be configured.
fn parse_login(fields: &Fields<'_>) -> Result<Option<NatsLogin>, ConfigError> {
    // A secret in a file is kept as its path, so that each connection reads the current value.
    let parse_secret = |field: &Field<'_>| {
        parse_secret_and_path(field)
            .map(|(secret, file)| file.map_or(PasswordSource::Fixed(secret), PasswordSource::File))
    };
    let user = match (fields.read("username", Field::non_empty_text)?, parse_password(fields)?) {
        (Some(name), Some(password)) => Some(NatsLogin::User(name, password)),
        (None, None) => None,
        _ => return Err(fields.field.invalid("needs `username` and `password`, or neither")),
    };
    let logins = [
        user,
        fields.read("token", parse_secret)?.map(NatsLogin::Token),
        fields.read("nkey", parse_secret)?.map(NatsLogin::NKey),
        fields.read("credentials_file", parse_credentials_file)?,
    ];
    let mut logins = logins.into_iter().flatten();
    let login = logins.next();
    if logins.next().is_some() {
        return Err(fields
            .field
            .invalid("takes only one of `username`, `token`, `nkey` and `credentials_file`"));
    }
    Ok(login)
}

/// Parses the path of a credentials file, which is relative to the directory of the configuration
/// file.
fn parse_credentials_file(field: &Field<'_>) -> Result<NatsLogin, ConfigError> {
    let path = field.valid_text("must be the file's path, not its content", |text| {
        !text.is_empty() && !text.contains('\n')
    })?;
    Ok(NatsLogin::CredentialsFile(field.resolve_path(&path)))
}

fn parse_create_stream(field: &Field<'_>) -> Result<CreateStream, ConfigError> {
    let fields = field.map_with_keys(&["name", "subjects", "replicas", "max_age", "max_bytes"])?;
    let is_stream_name = |name: &str| super::is_plain_name(name) && !name.contains('.');
    Ok(CreateStream {
        name: fields.read_or("name", "OUTBOX", |field| {
            field.valid_text("must be letters, digits, `_` and `-`", is_stream_name)
        })?,
        subjects: fields.read_or("subjects", "outbox.event.>", Field::texts)?,
        replicas: fields.read("replicas", Field::positive_integer)?,
        max_bytes: fields.read("max_bytes", |field| field.bytes_between(KIB, PIB))?,
        max_age: fields.read("max_age", |field| field.duration_at_least(Duration::from_secs(1)))?,
    })
}
