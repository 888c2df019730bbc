//! Builds `source.postgres.url` from the connector's JDBC settings, for `pgoutbox import`. No
//! password is copied into it.

use super::connector::{DebeziumConnector, Setting};
use super::reference::{ImportedValue, secret_reference, translate_for_url, variable_for};

/// The parameters that both the JDBC driver and libpq have, as pairs of the JDBC name and the libpq
/// name.
const PARAMETERS: [(&str, &str); 5] = [
    ("sslrootcert", "sslrootcert"),
    ("sslcert", "sslcert"),
    ("sslkey", "sslkey"),
    ("channelBinding", "channel_binding"),
    ("sslNegotiation", "sslnegotiation"),
];

/// Returns a URL of the form `postgres://USER@HOST:PORT/DATABASE?…`, with the comments to write
/// above it.
pub(super) fn url(connector: &DebeziumConnector) -> ImportedValue {
    let mut notes = Vec::new();
    let mut part = |option: &str, variable: &str, default: &str| {
        let Some(setting) = connector.get(option) else {
            // The port has the same default in Debezium, so using it assumes nothing.
            if option != "database.port" {
                connector.record_assumption(format!(
                    "`{option}` is not set. The URL has `{default}` instead."
                ));
            }
            return default.to_owned();
        };
        // No host name has these characters, but a pasted connection string with a password does.
        if variable == "PGHOST" && setting.value.contains(['@', '=']) {
            connector.record_assumption(format!(
                "`{option}` is not a host name. The URL has a variable instead."
            ));
            return format!("${{env:{variable}}}");
        }
        // Debezium accepts only an integer, and so not `5432.0`.
        let is_literal = !setting.value.contains(['$', '{']);
        if variable == "PGPORT" && is_literal && setting.value.parse::<u16>().is_err() {
            connector.record_assumption(format!(
                "`{option}` is not a port number. The URL has a variable instead."
            ));
            return format!("${{env:{variable}}}");
        }
        // IPv6 addresses and lists of hosts must keep their punctuation.
        let unescaped_chars = if variable == "PGHOST" { ":[]," } else { "" };
        let mut value = translate_for_url(&setting.value, variable, unescaped_chars);
        notes.append(&mut value.notes);
        value.text
    };
    let user = part("database.user", "PGUSER", "postgres");
    let host = part("database.hostname", "PGHOST", "localhost");
    let port = part("database.port", "PGPORT", "5432");
    let database = part("database.dbname", "PGDATABASE", "postgres");

    let mut text = format!("postgres://{user}@{host}:{port}/{database}");
    for (index, (name, mut value)) in parameters(connector).into_iter().enumerate() {
        let separator = if index == 0 { '?' } else { '&' };
        text.push_str(&format!("{separator}{name}={}", value.text));
        notes.append(&mut value.notes);
    }

    for option in ["database.sslfactory", "database.connection.factory.class"] {
        if connector.get(option).is_some() {
            connector.record_assumption(format!(
                "`{option}` names a Java class and was not imported. See \
                 docs/connection-strings.md for certificates and authentication."
            ));
        }
    }
    ImportedValue { text, notes }
}

/// Returns the URL's query parameters, as pairs of the libpq name and the value.
fn parameters(connector: &DebeziumConnector) -> Vec<(&'static str, ImportedValue)> {
    // Debezium passes options with either prefix to the driver.
    let get =
        |name: &str| connector.first_of(&[&format!("database.{name}"), &format!("driver.{name}")]);
    let wants_tls = get("ssl").is_some_and(Setting::is_true);
    let mode = get("sslmode").map(|it| it.value.as_str()).or(wants_tls.then_some("verify-full"));
    // `prefer` is the default, so the URL omits it.
    let mode = mode.filter(|mode| !mode.eq_ignore_ascii_case("prefer"));
    let mut parameters = Vec::new();
    if let Some(mode) = mode {
        // A variable reference must keep its case.
        let mode = if mode.contains('$') { mode.to_owned() } else { mode.to_ascii_lowercase() };
        let unescaped_chars = "";
        parameters.push(("sslmode", translate_for_url(&mode, "PGSSLMODE", unescaped_chars)));
    }

    for (jdbc_name, libpq_name) in PARAMETERS {
        let Some(setting) = get(jdbc_name) else { continue };
        // The JDBC driver ignores the root certificate with `prefer` and `allow`, whereas libpq
        // would verify the server.
        if jdbc_name == "sslrootcert" && mode.is_none_or(|mode| mode.eq_ignore_ascii_case("allow"))
        {
            continue;
        }
        // `variable_for` gives `PG_SSLCERT`, for example. Removing the first underscore gives
        // libpq's spelling, `PGSSLCERT`.
        let variable = variable_for("PG", libpq_name).replacen('_', "", 1);
        let unescaped_chars = "/";
        let mut value = translate_for_url(&setting.value, &variable, unescaped_chars);
        if jdbc_name == "sslkey" && [".p12", ".pfx"].iter().any(|end| setting.value.ends_with(end))
        {
            let note = "`database.sslkey` is a PKCS#12 file. Export its key and certificate as \
                        PEM, and set `sslkey` and `sslcert` in the URL.";
            connector.record_assumption(note.to_owned());
            value.notes.push(note.to_owned());
        }
        parameters.push((libpq_name, value));
    }

    if let Some(setting) = get("sslpassword") {
        let mut value = secret_reference(&setting.value, "PGSSLPASSWORD");
        value.notes.push("The value of `sslpassword` must be percent-encoded.".to_owned());
        parameters.push(("sslpassword", value));
    }
    parameters
}
