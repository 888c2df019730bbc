//! Parses `sinks.NAME.rabbitmq`, the settings of a RabbitMQ sink. The credentials, the SASL
//! mechanism and the heartbeat can also be a part of the URLs, but the sink's own keys take
//! precedence.

use std::time::Duration;

use super::create::parse_create_exchanges;
use super::field::{Field, Fields, KIB, MIB};
use super::password::parse_password;
use super::tls::parse_tls;
use super::{AmqpUrl, ConfigError, CreateExchanges, PasswordSource, TlsFiles};

const KEYS: [&str; 12] = [
    "url",
    "username",
    "password",
    "password_command",
    "tls",
    "sasl",
    "heartbeat",
    "confirm_timeout",
    "max_unsettled_per_key",
    "max_message_size",
    "management",
    "create",
];

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct RabbitMqConfig {
    /// The servers of one cluster, which are tried in turn. There is at least one. If the sink
    /// sets `username`, each URL here has that username. The same goes for a *fixed*
    /// `password`, which is one that does not come from a file or a command.
    pub servers: Vec<AmqpUrl>,
    /// The source from which each connection gets its password. With `None`, it uses the one in
    /// the server's URL.
    pub password: Option<PasswordSource>,
    pub sasl: Sasl,
    /// The certificate files for `amqps`, which are read again for every connection.
    pub tls: TlsFiles,
    /// The heartbeat timeout to request, in whole seconds and at least one. The server may
    /// negotiate a shorter one.
    pub heartbeat: Duration,
    /// How long the broker may take to confirm an event.
    pub confirm_timeout: Duration,
    /// The maximum number of events of one ordering key that are in flight. It is at least 1.
    pub max_unsettled_per_key: usize,
    /// The broker's `max_message_size` in bytes, if the configuration states it.
    pub max_message_size: Option<usize>,
    /// The broker's HTTP management API, which `pgoutbox check` queries.
    pub management: Option<ManagementConfig>,
    /// How missing exchanges and queues are created. With `None`, the relay creates none.
    pub create: Option<CreateExchanges>,
}

/// The SASL mechanism of an AMQP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Sasl {
    /// The client authenticates with a username and a password.
    #[default]
    Plain,
    /// The client authenticates with its TLS certificate.
    External,
}

impl Sasl {
    /// Each mechanism with its name in the configuration and in URLs.
    pub(super) const BY_NAME: [(&str, Self); 2] =
        [("plain", Self::Plain), ("external", Self::External)];
}

#[derive(Clone, Debug)]
pub struct ManagementConfig {
    /// The base URL, such as `http://host:15672`, without a trailing slash.
    pub url: String,
    pub username: String,
    pub password: PasswordSource,
}

pub(super) fn parse_rabbitmq(field: &Field<'_>) -> Result<RabbitMqConfig, ConfigError> {
    let fields = field.map_with_keys(&KEYS)?;
    // Errors about the URL point to the whole section if the key is missing.
    let url = fields.get("url").unwrap_or(field);
    let password = parse_password(&fields)?;
    let servers = fields
        .require("url", "amqps://unset", |url| parse_servers(url, &fields, password.as_ref()))?;
    let Some(first_server) = servers.first() else {
        return Err(url.invalid("must name a server, as in `amqp://localhost`"));
    };

    let sasl = match servers.iter().find_map(|server| server.sasl) {
        Some(from_url) if fields.get("sasl").is_none() => from_url,
        _ => fields.read_or("sasl", "plain", |field| field.choice(&Sasl::BY_NAME))?,
    };
    let heartbeat = match servers.iter().find_map(|server| server.heartbeat) {
        Some(from_url) if fields.get("heartbeat").is_none() => from_url,
        // RabbitMQ's default of 60 s is too long, because a lost peer is noticed only after twice
        // that time.
        _ => fields.read_or("heartbeat", "10s", parse_heartbeat)?,
    };

    let tls = fields.read("tls", parse_tls)?.unwrap_or_default();
    if let Some(tls) = fields.get("tls")
        && servers.iter().all(|server| !server.is_tls)
    {
        return Err(tls.invalid("needs a `url` that begins with `amqps://`"));
    }
    let has_client_certificate = tls.identity.is_some();
    if sasl == Sasl::External && !has_client_certificate {
        let requirement = "uses client certificate authentication, which requires `tls.cert_file` and \
             `tls.key_file`";
        return Err(fields.get("sasl").unwrap_or(url).invalid(requirement));
    }

    Ok(RabbitMqConfig {
        heartbeat,
        // The default is longer than a quorum queue needs to elect a leader, or a busy disk to
        // respond.
        confirm_timeout: fields
            .read_or("confirm_timeout", "30s", |field| field.duration_at_least(SECOND))?,
        max_unsettled_per_key: fields.read_or(
            "max_unsettled_per_key",
            "1",
            Field::positive_integer,
        )?,
        // RabbitMQ itself allows at most 512 MiB.
        max_message_size: fields
            .read("max_message_size", |field| field.bytes_between(KIB, 512 * MIB))?,
        management: fields
            .read("management", |field| parse_management(field, first_server, password.as_ref()))?,
        create: fields.read("create", parse_create_exchanges)?,
        servers,
        password,
        sasl,
        tls,
    })
}

/// Parses `url`, which is one URL or a list. The sink's `username` and a fixed `password` replace
/// those in each URL.
fn parse_servers(
    url: &Field<'_>,
    fields: &Fields<'_>,
    password: Option<&PasswordSource>,
) -> Result<Vec<AmqpUrl>, ConfigError> {
    // SASL PLAIN uses a NUL byte to separate the username from the password, so neither may contain
    // one.
    let parse_username = |field: &Field<'_>| {
        field.valid_text("must not contain a NUL byte", |text| !text.contains('\0'))
    };
    let username = fields.read("username", parse_username)?;
    if let Some(PasswordSource::Fixed(secret)) = password
        && let Some(field) = fields.get("password")
        && secret.expose().contains('\0')
    {
        return Err(field.invalid("must not contain a NUL byte"));
    }

    let parse_server = |item: &Field<'_>| {
        let url = AmqpUrl::parse(&item.text()?).map_err(|error| item.invalid(&error))?;
        Ok(AmqpUrl {
            username: username.clone().unwrap_or(url.username),
            password: match password {
                Some(PasswordSource::Fixed(secret)) => secret.clone(),
                _ => url.password,
            },
            ..url
        })
    };
    url.one_or_more().iter().map(parse_server).collect()
}

/// Parses the heartbeat timeout, which AMQP transmits as a 16-bit number of seconds.
fn parse_heartbeat(field: &Field<'_>) -> Result<Duration, ConfigError> {
    let heartbeat = field.duration_at_least(SECOND)?;
    if heartbeat.subsec_nanos() > 0 || heartbeat.as_secs() > u64::from(u16::MAX) {
        return Err(field.invalid("must be whole seconds, at most 65535"));
    }
    Ok(heartbeat)
}

/// Parses `management`. The username defaults to that of `server`. The password defaults to
/// `sink_password`, and then to that of `server`.
fn parse_management(
    field: &Field<'_>,
    server: &AmqpUrl,
    sink_password: Option<&PasswordSource>,
) -> Result<ManagementConfig, ConfigError> {
    let fields = field.map_with_keys(&["url", "username", "password", "password_command"])?;
    let url = fields.need("url")?;
    let text = url.text()?;
    let after_scheme = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
    let after_scheme = after_scheme.unwrap_or_default().trim_end_matches('/');
    // The error does not quote the URL, because the text before `@` may be a password.
    if after_scheme.contains('@') {
        return Err(
            url.invalid("must not contain `@`: set credentials with `username` and `password`")
        );
    }
    if after_scheme.is_empty() || after_scheme.contains(['?', '#', ' ']) {
        return Err(url.invalid("must be a URL such as `http://localhost:15672`"));
    }

    Ok(ManagementConfig {
        url: text.trim_end_matches('/').to_owned(),
        username: fields.read("username", Field::text)?.unwrap_or_else(|| server.username.clone()),
        password: parse_password(&fields)?
            .or_else(|| sink_password.cloned())
            .unwrap_or_else(|| PasswordSource::Fixed(server.password.clone())),
    })
}
