//! Converts Debezium Server's RabbitMQ options to a `rabbitmq` sink and a route's destination, for
//! `pgoutbox import`.

use pgoutbox_config::{ConfigError, percent_decode};

use super::connector::{DebeziumConnector, Setting};
use super::difference::DifferenceKind;
use super::reference::{
    ImportedValue, secret_reference, translate_for_template, translate_for_url, translate_value,
};
use super::yaml::{Mapping, Node};

const PREFIX: &str = "sink.rabbitmq.";

/// The parts of `connection.uri`. As in the Java client, separate options such as `connection.host`
/// take precedence.
#[derive(Default)]
struct Uri<'a> {
    is_tls: bool,
    username: Option<String>,
    /// This is not percent-decoded, because a literal password is never copied to the result.
    password: Option<&'a str>,
    host: Option<&'a str>,
    port: Option<&'a str>,
    vhost: Option<String>,
}

pub(super) fn sink(connector: &DebeziumConnector) -> Result<Mapping, ConfigError> {
    let get = |option: &str| connector.get(&format!("{PREFIX}connection.{option}"));
    let text = |option: &str| get(option).map(|setting| setting.value.as_str());
    let wants_tls = get("ssl.enabled").is_some_and(Setting::is_true);
    let mut rabbitmq = Mapping::default();

    let uri = match get("uri") {
        // A value without the scheme is a reference such as `${URI}`. Its parts are unknown, so no
        // other option can override one of them.
        Some(setting) if !setting.value.starts_with("amqp") => {
            if wants_tls || ["host", "port", "virtual.host"].into_iter().any(|it| get(it).is_some())
            {
                let problem = "depends on a variable, and other options change it: pass its value \
                            with `--set sink.rabbitmq.connection.uri=VALUE`";
                return Err(setting.invalid(problem));
            }
            let url = secret_reference(&setting.value, "AMQP_URL");
            rabbitmq.set_with_comments(url.notes, "url", url.text);
            Uri::default()
        }
        Some(setting) => Uri::parse(setting, connector)?,
        None => Uri::default(),
    };

    let is_tls = wants_tls || uri.is_tls;
    // So far, the mapping has an entry only if `url` was set above, from a variable.
    let has_url = !rabbitmq.is_empty();
    if !has_url {
        let (scheme, port) = if is_tls { ("amqps", "5671") } else { ("amqp", "5672") };
        // The last argument lists the characters to exempt from percent-encoding. Only the host has
        // any, for an IPv6 address.
        let parts = [
            translate_for_url(text("host").or(uri.host).unwrap_or("localhost"), "AMQP_HOST", ":[]"),
            translate_for_url(text("port").or(uri.port).unwrap_or(port), "AMQP_PORT", ""),
            translate_for_url(
                text("virtual.host").or(uri.vhost.as_deref()).unwrap_or("/"),
                "AMQP_VHOST",
                "",
            ),
        ];
        let notes = parts.iter().flat_map(|part| part.notes.clone()).collect();
        let [host, port, vhost] = parts.map(|part| part.text);
        rabbitmq.set_with_comments(notes, "url", format!("{scheme}://{host}:{port}/{vhost}"));
    }

    if let Some(username) = text("username").or(uri.username.as_deref()) {
        let username = translate_value(username, "AMQP_USERNAME");
        rabbitmq.set_with_comments(username.notes, "username", username.text);
    }
    if let Some(password) = text("password").or(uri.password) {
        let password = secret_reference(password, "AMQP_PASSWORD");
        rabbitmq.set_with_comments(password.notes, "password", password.text);
    }

    if is_tls {
        set_tls(&mut rabbitmq, connector);
    }
    if let Some(timeout) = connector.get(&format!("{PREFIX}ackTimeout")) {
        let timeout = translate_value(&timeout.value, "AMQP_CONFIRM_TIMEOUT_MS");
        rabbitmq.set_with_comments(timeout.notes, "confirm_timeout", format!("{}ms", timeout.text));
    }
    if connector.get(&format!("{PREFIX}autoCreateRoutingKey")).is_some_and(Setting::is_true) {
        connector.record_difference(
            DifferenceKind::Queues,
            "No queue is created for a new routing key (`autoCreateRoutingKey`). Declare queues \
             with the sink's `create`."
                .to_owned(),
        );
    }
    Ok(Mapping::of("rabbitmq", rabbitmq))
}

impl<'a> Uri<'a> {
    fn parse(setting: &'a Setting, connector: &DebeziumConnector) -> Result<Self, ConfigError> {
        // The URI can hold a password, so the error quotes no part of it.
        let invalid_uri = || setting.invalid("is not a valid AMQP URI");
        let decoded = |text: &str| percent_decode(text).ok().ok_or_else(invalid_uri);
        let (scheme, rest) = setting.value.split_once("://").ok_or_else(invalid_uri)?;
        let (login, rest) = match rest.rsplit_once('@') {
            Some((login, rest)) => (Some(login), rest),
            None => (None, rest),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if !query.is_empty() {
            connector.record_assumption(format!(
                "The parameters in `{}` are not needed.",
                setting.original_name
            ));
        }
        let (host_and_port, vhost) = split_outside_braces(rest, '/');
        let (host, port) = split_outside_braces(host_and_port, ':');
        let (username, password) = login.map(|login| split_outside_braces(login, ':')).unzip();
        Ok(Self {
            is_tls: scheme.eq_ignore_ascii_case("amqps"),
            username: username.map(decoded).transpose()?,
            password: password.flatten(),
            host: Some(host).filter(|host| !host.is_empty()),
            port,
            vhost: vhost.filter(|vhost| !vhost.is_empty()).map(decoded).transpose()?,
        })
    }
}

/// Splits at the first `separator` that is not within a `${…}` reference or a bracketed IPv6
/// address.
fn split_outside_braces(text: &str, separator: char) -> (&str, Option<&str>) {
    let mut is_within = false;
    let parts = text.split_once(|c| {
        match c {
            '{' | '[' => is_within = true,
            '}' | ']' => is_within = false,
            _ => {}
        }
        c == separator && !is_within
    });
    parts.map_or((text, None), |(before, after)| (before, Some(after)))
}

/// Adds the sink's `tls` settings. pgoutbox reads PEM files, so it tells the user to export the
/// Java client's stores.
fn set_tls(rabbitmq: &mut Mapping, connector: &DebeziumConnector) {
    // Each kind of store has the `tls` keys and the file names that replace it.
    let stores = [
        ("trust", &[("ca_file", "rabbitmq-ca.pem")][..]),
        ("key", &[("cert_file", "rabbitmq.pem"), ("key_file", "rabbitmq.key")]),
    ];
    let mut tls = Mapping::default();
    let mut notes = Vec::new();
    for (kind, files) in stores {
        let option = format!("{PREFIX}connection.ssl.{kind}.store");
        let Some(store) = connector.get(&option) else { continue };
        // Reading the store's other options, such as its password, keeps them from being reported
        // as not imported.
        connector.read_with_prefix(&option);
        for (key, file) in files {
            tls.set(key, format!("/etc/pgoutbox/{file}"));
        }
        notes.push(format!(
            "The Java store `{}` must be exported as PEM to the files in `tls`.",
            store.value
        ));
    }

    for note in &notes {
        connector.record_assumption(note.clone());
    }
    if !tls.is_empty() {
        rabbitmq.set_with_comments(notes, "tls", tls);
    }
    connector.record_assumption(
        "RabbitMQ's certificate is valid for its host name. Unlike Debezium Server, pgoutbox \
         always verifies it; set `tls.ca_file` for a private CA."
            .to_owned(),
    );
}

/// Sets the route's `exchange` and `routing_key`. If no exchange is configured, Debezium Server
/// uses the topic's name. `topic` is the EventRouter's topic, or `None` if that is the default,
/// `outbox.event.${aggregate_type}`.
pub(super) fn set_destination(
    connector: &DebeziumConnector,
    topic: Option<Node>,
    route: &mut Mapping,
) {
    let get = |option: &str| connector.get(&format!("{PREFIX}{option}"));
    // Translates an option that names a fixed exchange or routing key. The result is `(YAML
    // comments, value)`, which is also the form of `routing_key` and `exchange` below.
    let static_value = |option: &str, variable: &str| {
        get(option)
            .map(|it| translate_for_template(&it.value, variable))
            .map(|ImportedValue { text, notes }| (notes, text.into()))
    };

    let mut routing_key_source = get("routingKey.source")
        .map(|routing_key_source| routing_key_source.value.to_ascii_lowercase());
    if get("routingKeyFromTopicName").is_some_and(Setting::is_true) && routing_key_source.is_none()
    {
        connector.record_assumption(
            "The routing key is the topic name. Recent versions of Debezium Server ignore \
             `routingKeyFromTopicName`; for those, pass `--set sink.rabbitmq.routingKey.source=static`."
                .to_owned(),
        );
        routing_key_source = Some("topic".to_owned());
    }

    let default_topic = || "outbox.event.${aggregate_type}".into();
    let routing_key = match routing_key_source.as_deref() {
        Some("topic") => Some((Vec::new(), topic.clone().unwrap_or_else(default_topic))),
        Some("key") => Some((Vec::new(), "${aggregate_id}".into())),
        _ => static_value("routingKey", "AMQP_ROUTING_KEY"),
    };
    let exchange =
        static_value("exchange", "AMQP_EXCHANGE").or(topic.map(|topic| (Vec::new(), topic)));
    for (key, value) in [("exchange", exchange), ("routing_key", routing_key)] {
        if let Some((notes, value)) = value {
            route.set_with_comments(notes, key, value);
        }
    }
}
