//! Which of libpq's keys the relay honors, which it accepts because they change nothing, and which it refuses.

use crate::config::nearest;
use crate::primitives::failure::Failure;

pub(super) const HONORED: &str = "\
    host port user password dbname connect_timeout application_name options \
    sslmode sslrootcert sslcrl sslcrldir sslcert sslkey sslpassword sslcertmode sslsni \
    ssl_min_protocol_version ssl_max_protocol_version sslnegotiation channel_binding require_auth \
    target_session_attrs keepalives keepalives_idle keepalives_interval keepalives_count \
    tcp_user_timeout passfile service servicefile";

/// Keys, and the values that ask for nothing but what the relay does anyway; any value if none is listed.
pub(super) const HARMLESS: [(&str, &[&str]); 10] = [
    ("client_encoding", &["UTF8", "UTF-8", "unicode", "auto"]),
    ("fallback_application_name", &[]),
    ("gssdelegation", &[]),
    ("gssencmode", &["disable", "prefer"]),
    ("gsslib", &[]),
    ("krbsrvname", &[]),
    ("load_balance_hosts", &["disable"]),
    ("max_protocol_version", &["3.0", "3.2", "latest"]),
    ("min_protocol_version", &["3.0"]),
    ("sslcompression", &[]),
];

/// Known by name, so that the answer is not "unknown".
pub(super) const UNSUPPORTED: &str = "\
    hostaddr oauth_ca_file oauth_client_id oauth_client_secret oauth_issuer oauth_scope \
    replication requirepeer scram_client_key scram_server_key sslkeylogfile";

/// Whether libpq knows `key`.
pub(in crate::postgres::client) fn is_key(key: &str) -> bool {
    lists(HONORED, key) || lists(UNSUPPORTED, key) || HARMLESS.iter().any(|(it, _)| *it == key)
}

/// Refuses what the relay would otherwise ignore. As in libpq, an empty value is none.
pub(super) fn check(key: &str, value: &str) -> Result<(), Failure> {
    if !is_key(key) {
        return Err(unknown(key, false));
    }
    if value.is_empty() || lists(HONORED, key) {
        return Ok(());
    }
    let message = match HARMLESS.iter().find(|(it, _)| *it == key) {
        None => format!("`{key}` is not supported"),
        Some((_, [])) => return Ok(()),
        Some((_, values)) if values.iter().any(|it| it.eq_ignore_ascii_case(value)) => {
            return Ok(());
        }
        Some((_, values)) => format!("`{key}` is supported only as {}", values.join(", ")),
    };
    Err(Failure::configuration(message).fix("remove it from the connection string"))
}

fn lists(keys: &str, key: &str) -> bool {
    keys.split_whitespace().any(|it| it == key)
}

/// Unless it `is_printable` or resembles a known one, the key may be a stray part of a password.
pub(super) fn unknown(key: &str, is_printable: bool) -> Failure {
    let keys: Vec<_> = HONORED.split_whitespace().collect();
    let named = Failure::configuration(format!("unknown key `{key}` in the connection string"));
    match nearest(key, keys.iter().copied()) {
        Some(known) => named.fix(format!("did you mean `{known}`?")),
        None if is_printable => {
            named.fix(format!("remove it; supported keys: {}", keys.join(", ")))
        }
        None => Failure::configuration("the connection string has an unknown key").fix(format!(
            "supported keys: {}; enclose values that contain spaces in single quotes",
            keys.join(", ")
        )),
    }
}
