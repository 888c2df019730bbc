//! `sinks.*.rabbitmq`.

use std::time::Duration;

use super::create::create_exchanges;
use super::field::{Field, Fields};
use super::password::password;
use super::tls::tls;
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
    /// Servers of one cluster, to be tried in turn; never empty. `username` and `password` of the file
    /// have replaced their own.
    pub servers: Vec<AmqpUrl>,
    /// Where each connection looks up the password instead.
    pub password: Option<PasswordSource>,
    pub sasl: Sasl,
    /// Files for `amqps`; to be read at every connection.
    pub tls: TlsFiles,
    /// Whole seconds, at least one. The server may ask for less.
    pub heartbeat: Duration,
    /// How long the broker may take to confirm an event.
    pub confirm_timeout: Duration,
    /// The most events of one ordering key that are with the broker at once; at least 1.
    pub max_unsettled_per_key: usize,
    /// The broker's `max_message_size`, if the file says it.
    pub max_message_size: Option<usize>,
    /// The management API, for `check`.
    pub management: Option<ManagementConfig>,
    /// How missing exchanges and queues are created; `None`: not by us.
    pub create: Option<CreateExchanges>,
}

/// The SASL mechanism of an AMQP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Sasl {
    /// User and password.
    #[default]
    Plain,
    /// The client certificate.
    External,
}

impl Sasl {
    pub(super) const WORDS: [(&str, Self); 2] =
        [("plain", Self::Plain), ("external", Self::External)];
}

#[derive(Clone, Debug)]
pub struct ManagementConfig {
    /// `http://host:port` or `https://host:port`, without a path at its end.
    pub url: String,
    pub username: String,
    pub password: PasswordSource,
}

pub(super) fn rabbitmq(field: &Field<'_>) -> Result<RabbitMqConfig, ConfigError> {
    let fields = field.fields(&KEYS)?;
    let url = fields.get("url").unwrap_or(field);
    let password = password(&fields)?;
    let servers =
        fields.require("url", "amqps://unset", |url| servers(url, &fields, password.as_ref()))?;
    let Some(first) = servers.first() else {
        return Err(url.invalid("must name a server, as in `amqp://localhost`"));
    };
    let sasl = match servers.iter().find_map(|server| server.sasl) {
        Some(asked) if fields.get("sasl").is_none() => asked,
        _ => fields.read_or("sasl", "plain", |f| f.choice(&Sasl::WORDS))?,
    };
    let heartbeat = match servers.iter().find_map(|server| server.heartbeat) {
        Some(asked) if fields.get("heartbeat").is_none() => asked,
        // RabbitMQ itself asks for 60 s, and a lost peer is noticed after twice that time.
        _ => fields.read_or("heartbeat", "10s", heartbeat)?,
    };
    let tls = fields.read("tls", tls)?.unwrap_or_default();
    if let Some(tls) = fields.get("tls")
        && servers.iter().all(|server| !server.is_tls)
    {
        return Err(tls.invalid("needs a `url` that begins with `amqps://`"));
    }
    if sasl == Sasl::External && tls.identity.is_none() {
        let must = "uses client certificate authentication, which requires `tls.cert_file` and \
             `tls.key_file`";
        return Err(fields.get("sasl").unwrap_or(url).invalid(must));
    }
    Ok(RabbitMqConfig {
        heartbeat,
        // Longer than a quorum queue needs to elect a leader, or a busy disk to answer.
        confirm_timeout: fields.read_or("confirm_timeout", "30s", |f| f.duration(SECOND))?,
        max_unsettled_per_key: fields.read_or("max_unsettled_per_key", "1", Field::count)?,
        // RabbitMQ's own upper bound.
        max_message_size: fields.read("max_message_size", |f| f.size(1 << 10, 512 << 20))?,
        management: fields.read("management", |f| management(f, first, password.as_ref()))?,
        create: fields.read("create", create_exchanges)?,
        servers,
        password,
        sasl,
        tls,
    })
}

/// `username` and `password` replace those of the URLs.
fn servers(
    url: &Field<'_>,
    fields: &Fields<'_>,
    password: Option<&PasswordSource>,
) -> Result<Vec<AmqpUrl>, ConfigError> {
    let text = |field: &Field<'_>| {
        field.valid_text("must not contain a NUL byte", |text| !text.contains('\0'))
    };
    let username = fields.read("username", text)?;
    if let (Some(PasswordSource::Fixed(secret)), Some(field)) = (password, fields.get("password")) {
        // SASL PLAIN has one between user and password.
        if secret.expose().contains('\0') {
            return Err(field.invalid("must not contain a NUL byte"));
        }
    }
    let server = |item: &Field<'_>| {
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
    url.one_or_more().iter().map(server).collect()
}

/// AMQP has whole seconds, in two bytes.
fn heartbeat(field: &Field<'_>) -> Result<Duration, ConfigError> {
    let heartbeat = field.duration(SECOND)?;
    if heartbeat.subsec_nanos() > 0 || heartbeat.as_secs() > u64::from(u16::MAX) {
        return Err(field.invalid("must be whole seconds, at most 65535"));
    }
    Ok(heartbeat)
}

/// User and password are those of the server, unless it has its own.
fn management(
    field: &Field<'_>,
    server: &AmqpUrl,
    of_server: Option<&PasswordSource>,
) -> Result<ManagementConfig, ConfigError> {
    let fields = field.fields(&["url", "username", "password", "password_command"])?;
    let url = fields.need("url")?;
    let text = url.text()?;
    let place = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
    let place = place.unwrap_or_default().trim_end_matches('/');
    // It may be a password, and is not repeated.
    if place.contains('@') {
        return Err(
            url.invalid("must not contain `@`: set credentials with `username` and `password`")
        );
    }
    if place.is_empty() || place.contains(['?', '#', ' ']) {
        return Err(url.invalid("must be a URL such as `http://localhost:15672`"));
    }
    Ok(ManagementConfig {
        url: text.trim_end_matches('/').to_owned(),
        username: fields.read("username", Field::text)?.unwrap_or_else(|| server.username.clone()),
        password: password(&fields)?
            .or_else(|| of_server.cloned())
            .unwrap_or_else(|| PasswordSource::Fixed(server.password.clone())),
    })
}
