//! Lists libpq's connection parameters, by how the relay treats them.

/// The keys that the relay implements, separated by whitespace.
pub const HONORED: &str = "\
    host port user password dbname connect_timeout application_name options \
    sslmode sslrootcert sslcrl sslcrldir sslcert sslkey sslpassword sslcertmode sslsni \
    ssl_min_protocol_version ssl_max_protocol_version sslnegotiation channel_binding require_auth \
    target_session_attrs keepalives keepalives_idle keepalives_interval keepalives_count \
    tcp_user_timeout passfile service servicefile";

/// The keys that have no effect, each with the values that are accepted because the relay behaves
/// that way anyway. An empty list accepts any value.
pub const HARMLESS: [(&str, &[&str]); 10] = [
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

/// The libpq keys that the relay rejects. They are listed so that the error calls them unsupported
/// instead of unknown.
pub const UNSUPPORTED: &str = "\
    hostaddr oauth_ca_file oauth_client_id oauth_client_secret oauth_issuer oauth_scope \
    replication requirepeer scram_client_key scram_server_key sslkeylogfile";

/// Whether libpq knows `key`.
pub fn is_libpq_key(key: &str) -> bool {
    list_contains(HONORED, key)
        || list_contains(UNSUPPORTED, key)
        || HARMLESS.iter().any(|(harmless_key, _)| *harmless_key == key)
}

pub fn list_contains(keys: &str, key: &str) -> bool {
    keys.split_whitespace().any(|it| it == key)
}
