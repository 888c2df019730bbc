//! Tests that the relay's SQL and replication connections behave as psql does with the same
//! connection string, environment and certificates. The exceptions are those that
//! docs/connection-strings.md lists.
//!
//! A *verdict* says whether a connection is refused, plain or encrypted. `expect_verdict` takes a
//! URL's query string, and the verdict for all clients. `expect_psql_and_relay` takes environment
//! variables, a query string, psql's verdict and the relay's verdict. Unexpected verdicts fail the
//! test only in `assert_no_mismatches`.
//!
//! By default, clients connect to `localhost` with the right password. The server has these roles:
//!
//! | Role | Rule in `pg_hba.conf` |
//! |---|---|
//! | `anyhow` (the default) | `trust` |
//! | `plain`, `encrypted` | `trust`, only without TLS and only with TLS respectively |
//! | `scram`, `hashed`, `clear` | `scram-sha-256`, `md5` and `password` respectively |
//! | `certified` | `cert` |
//! | `twofold` | `scram-sha-256` with TLS, and `trust` without it |
//! | `exposed` | `password`, only without TLS |
//!
//! A `Leaf` describes a server certificate, which by default is issued by `$/ca.pem`.
//!
//! `$` expands to the clients' home directory. It has the certificate revocation lists (CRLs)
//! `empty.crl`, `expired.crl` and `revoked.crl`, of which the last revokes every certificate. Each
//! CRL is also in a folder of the same name, for `sslcrldir`. `client.pem` is the certificate of
//! the role `certified`, and its key is in `client.key`, `client.der` and `encrypted.key`, whose
//! passphrase is `hush`. `server.pem` and `server.key` belong to the server.

mod files;
mod fixture;

use files::{Leaf, TlsFiles};
use fixture::Fixture;
use fixture::Verdict::{Encrypted, Plain, Refused};

use super::settings_for_url;
use crate::support::{Database, Relay};

const VERIFY_FULL: &str = "sslmode=verify-full&sslrootcert=$/ca.pem";
const VERIFY_CA: &str = "sslmode=verify-ca&sslrootcert=$/ca.pem";

#[tokio::test(flavor = "multi_thread")]
async fn server_certificates_are_verified_as_in_psql() {
    let mut fixture = Fixture::start().await;
    let with_names = |common_name, alternatives| Leaf {
        common_name,
        alternatives,
        ..Leaf::valid_for_localhost()
    };
    // Each certificate has a common name and subject alternative names. The verdicts are those of
    // `verify-full` for the host `localhost` and for `127.0.0.1`.
    for (leaf, by_name, by_address) in [
        (Leaf::valid_for_localhost(), Encrypted, Refused),
        (Leaf { is_version_1: true, ..with_names("localhost", &[]) }, Encrypted, Refused),
        (Leaf { is_p521: true, ..Leaf::valid_for_localhost() }, Encrypted, Refused),
        (with_names("LOCALHOST", &[]), Encrypted, Refused),
        (with_names("localhost", &["DNS:other.example"]), Refused, Refused),
        (with_names("localhost", &["IP:127.0.0.1"]), Encrypted, Encrypted),
        (with_names("127.0.0.1", &["DNS:other.example"]), Refused, Encrypted),
        (with_names("127.0.0.1", &["IP:127.0.0.2"]), Refused, Refused),
        (with_names("other", &["DNS:*", "DNS:local*", "DNS:127.0.0.1"]), Refused, Encrypted),
    ] {
        fixture.install_server_certificate(&leaf).await;
        fixture.expect_verdict("", Encrypted).await;
        fixture.expect_verdict(VERIFY_CA, Encrypted).await;
        fixture.expect_verdict(VERIFY_FULL, by_name).await;
        fixture.expect_verdict(&format!("{VERIFY_FULL}&host=127.0.0.1"), by_address).await;
    }

    fixture
        .install_server_certificate(&Leaf { is_expired: true, ..Leaf::valid_for_localhost() })
        .await;
    fixture.expect_verdict("sslmode=require", Encrypted).await;
    fixture.expect_verdict(VERIFY_CA, Refused).await;

    fixture
        .install_server_certificate(&Leaf { is_self_signed: true, ..Leaf::valid_for_localhost() })
        .await;
    fixture.expect_verdict("sslmode=verify-full&sslrootcert=$/server.pem", Encrypted).await;
    fixture.expect_verdict(VERIFY_CA, Refused).await;
    fixture.expect_verdict("sslmode=require&sslrootcert=$/ca.pem", Refused).await;
    // If verification fails under `prefer`, psql continues without TLS, whereas the relay fails.
    fixture.expect_psql_and_relay(&[], "sslmode=prefer&sslrootcert=$/ca.pem", Plain, Refused).await;

    // OpenSSL takes a certificate with its issuer's subject for a self-signed one.
    fixture
        .install_server_certificate(&Leaf {
            has_issuers_subject: true,
            ..Leaf::valid_for_localhost()
        })
        .await;
    fixture.expect_verdict(VERIFY_FULL, Refused).await;
    fixture.expect_verdict(VERIFY_CA, Refused).await;
    fixture.assert_no_mismatches();
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_lists_and_default_files_are_used_as_in_psql() {
    let mut fixture = Fixture::start().await;
    fixture.expect_verdict("sslmode=verify-ca", Refused).await;
    for (parameters, verdict) in [
        ("sslcrl=$/empty.crl", Encrypted),
        ("sslcrl=$/revoked.crl", Refused),
        ("sslcrl=$/expired.crl", Refused),
        ("sslcrldir=$/empty", Encrypted),
        ("sslcrldir=$/revoked", Refused),
        // This folder contains no CRL, so revocation cannot be checked.
        ("sslcrldir=$/.postgresql", Refused),
    ] {
        fixture.expect_verdict(&format!("{VERIFY_FULL}&{parameters}"), verdict).await;
    }
    fixture.expect_verdict_with_env(&[("PGSSLCRL", "$/revoked.crl")], VERIFY_FULL, Refused).await;
    fixture.expect_verdict_with_env(&[("PGSSLCRLDIR", "$/revoked")], VERIFY_FULL, Refused).await;

    // A CRL at the default path applies once there is a root certificate, unless another CRL is
    // named.
    fixture.files.copy("revoked.crl", ".postgresql/root.crl");
    fixture.expect_verdict("sslmode=require", Encrypted).await;
    fixture.expect_verdict(VERIFY_FULL, Refused).await;
    fixture.expect_verdict(&format!("{VERIFY_FULL}&sslcrldir=$/empty"), Encrypted).await;
    fixture.files.copy("ca.pem", ".postgresql/root.crt");
    fixture.expect_verdict("sslmode=require", Refused).await;
    fixture.expect_verdict("sslmode=verify-full&sslcrl=$/empty.crl", Encrypted).await;

    // The client's key and certificate are found at their default paths.
    fixture.files.copy("empty.crl", ".postgresql/root.crl");
    fixture.files.copy("client.key", ".postgresql/postgresql.key");
    fixture.expect_verdict("user=certified&sslcert=$/client.pem", Encrypted).await;
    fixture.files.copy("client.pem", ".postgresql/postgresql.crt");
    fixture.expect_verdict("user=certified", Encrypted).await;
    fixture
        .expect_verdict_with_env(&[("PGSSLCERTMODE", "disable")], "user=certified", Refused)
        .await;
    fixture.assert_no_mismatches();
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_negotiated_as_in_psql() {
    let mut fixture = Fixture::start().await;
    // The three verdicts are for the roles `anyhow`, `plain` and `encrypted`.
    for (mode, verdicts) in [
        ("disable", [Plain, Plain, Refused]),
        ("allow", [Plain, Plain, Encrypted]),
        ("prefer", [Encrypted, Plain, Encrypted]),
        ("require", [Encrypted, Refused, Encrypted]),
    ] {
        for (user, verdict) in ["anyhow", "plain", "encrypted"].into_iter().zip(verdicts) {
            fixture.expect_verdict(&format!("sslmode={mode}&user={user}"), verdict).await;
        }
    }

    for (parameters, verdict) in [
        ("ssl=true&user=plain", Refused),
        ("ssl=true&sslsni=0", Encrypted),
        ("gssencmode=disable&sslsni=1&client_encoding=utf8&connect_timeout=0", Encrypted),
        ("sslcompression=0&load_balance_hosts=disable&application_name=me@home", Encrypted),
        ("sslmode=require&sslnegotiation=direct", Encrypted),
        ("sslmode=prefer&sslnegotiation=direct", Refused),
        ("sslmode=require&sslrootcert=system", Refused),
        ("sslmode=require&ssl_max_protocol_version=TLSv1.2", Encrypted),
        ("sslmode=require&ssl_min_protocol_version=tlsv1.3", Encrypted),
        ("ssl_min_protocol_version=TLSv1.3&ssl_max_protocol_version=TLSv1.2", Refused),
    ] {
        fixture.expect_verdict(parameters, verdict).await;
    }
    fixture.expect_verdict_with_env(&[("PGREQUIRESSL", "1")], "user=plain", Refused).await;
    fixture.expect_verdict_with_env(&[("PGGSSENCMODE", "require")], "", Refused).await;
    fixture.expect_verdict_with_env(&[("PGSSLCERTMODE", "require")], "", Refused).await;
    fixture.expect_verdict_with_env(&[("PGREQUIREAUTH", "scram-sha256")], "", Refused).await;

    fixture.set_server_parameter("ssl_min_protocol_version", "TLSv1.3").await;
    let max_tls_1_2 = [("PGSSLMAXPROTOCOLVERSION", "TLSv1.2")];
    fixture.expect_verdict_with_env(&max_tls_1_2, "sslmode=require", Refused).await;
    fixture.expect_verdict_with_env(&max_tls_1_2, "sslmode=prefer", Plain).await;
    fixture.expect_verdict("sslmode=prefer&ssl_max_protocol_version=TLSv1.2", Plain).await;
    fixture.set_server_parameter("ssl_min_protocol_version", "TLSv1.2").await;
    fixture.set_server_parameter("ssl_max_protocol_version", "TLSv1.2").await;
    fixture.expect_verdict("sslmode=require&ssl_min_protocol_version=TLSv1.3", Refused).await;

    fixture.set_server_parameter("ssl", "off").await;
    fixture.expect_verdict("sslmode=prefer", Plain).await;
    fixture.expect_verdict("sslmode=allow&user=encrypted", Refused).await;
    fixture.expect_verdict("sslmode=require", Refused).await;
    fixture.assert_no_mismatches();
}

#[tokio::test(flavor = "multi_thread")]
async fn authentication_options_work_as_in_psql() {
    let mut fixture = Fixture::start().await;
    for (parameter, allowed) in [
        ("require_auth=none", &["anyhow"][..]),
        ("require_auth=scram-sha-256", &["scram"]),
        ("require_auth=md5,password", &["hashed", "clear"]),
        ("require_auth=!password,!none", &["scram", "hashed"]),
        ("require_auth=gss", &[]),
        ("channel_binding=require", &["scram"]),
    ] {
        for user in ["anyhow", "scram", "hashed", "clear"] {
            let verdict = if allowed.contains(&user) { Encrypted } else { Refused };
            fixture.expect_verdict(&format!("user={user}&{parameter}"), verdict).await;
        }
    }

    // The final `$` is the home directory, to which the cases below append the name of a key file.
    let certified = "user=certified&sslcert=$/client.pem&sslkey=$";
    for (parameters, verdict) in [
        ("require_auth=none,!md5", Refused),
        ("require_auth=none,none", Refused),
        ("user=scram&sslmode=disable&channel_binding=require", Refused),
        ("user=scram&sslmode=disable&require_auth=scram-sha-256", Plain),
        ("user=scram&password=wrong", Refused),
        ("user=certified", Refused),
        (&format!("{certified}/client.key"), Encrypted),
        (&format!("{certified}/client.der"), Encrypted),
        (&format!("{certified}/server.key"), Refused),
        (&format!("{certified}/encrypted.key&sslpassword=hush"), Encrypted),
        (&format!("{certified}/encrypted.key&sslpassword=wrong"), Refused),
    ] {
        fixture.expect_verdict(parameters, verdict).await;
    }
    fixture.expect_verdict_with_env(&[("PGREQUIREAUTH", "scram-sha-256")], "", Refused).await;
    fixture.assert_no_mismatches();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_differences_from_psql_exist() {
    let mut fixture = Fixture::start().await;
    // This key file is world-readable.
    let readable = "user=certified&sslcert=$/client.pem&sslkey=$/readable.pem";
    for (parameters, psql_verdict, relay_verdict) in [
        // psql ignores a missing file, and a CRL without a CA file, whereas the relay fails.
        ("sslrootcert=$/missing", Encrypted, Refused),
        ("sslmode=require&sslrootcert=$/missing", Encrypted, Refused),
        ("sslcert=$/missing&sslkey=$/missing", Encrypted, Refused),
        (&format!("{VERIFY_FULL}&sslcrl=$/missing"), Encrypted, Refused),
        ("sslmode=require&sslcrl=$/revoked.crl", Encrypted, Refused),
        // After a wrong password, only psql tries again without TLS.
        ("user=twofold&password=wrong", Plain, Refused),
        // After falling back from TLS, the relay refuses to send a cleartext password.
        ("user=exposed", Plain, Refused),
        // In psql, `ssl=true` weakens the mode to `require`. The relay still verifies the host
        // name, which does not match.
        (&format!("{VERIFY_FULL}&host=127.0.0.1&ssl=true"), Encrypted, Refused),
        // Only the relay accepts a CA file that has the server's certificate, but no root.
        ("sslmode=verify-full&sslrootcert=$/server.pem", Refused, Encrypted),
        (readable, Refused, Encrypted),
    ] {
        fixture.expect_psql_and_relay(&[], parameters, psql_verdict, relay_verdict).await;
    }
    // The relay refuses a variable that it cannot honor, as it does the same parameter.
    for variable in [("PGHOSTADDR", "127.0.0.1"), ("PGSSLCRL", "$/revoked.crl")] {
        fixture.expect_psql_and_relay(&[variable], "sslmode=require", Encrypted, Refused).await;
    }
    fixture.assert_no_mismatches();
}

/// The relay runs as a separate process here, because `SSL_CERT_FILE` in its environment selects
/// the system's CAs.
#[tokio::test(flavor = "multi_thread")]
async fn verification_without_a_root_file_trusts_the_system() {
    let fixture = Fixture::start().await;
    let database = Database::create_on(&fixture.postgres.cluster(), "system").await;
    database.create_outbox().await;
    Relay::init(&settings_for_url(&database, &database.relay_url()), &database.admin_url());
    let url = database.relay_url().replace("127.0.0.1", "localhost");
    let settings_with_sslmode =
        |mode: &str| settings_for_url(&database, &format!("{url}?sslmode={mode}"));
    let start = |mode: &str, files: &TlsFiles| {
        let roots = files.expand_home("$/ca.pem");
        Relay::start_with(&settings_with_sslmode(mode), &[], &[("SSL_CERT_FILE", &roots)])
    };
    let other_ca_files = TlsFiles::new();
    for mode in ["verify-ca", "verify-full"] {
        let mut relay = start(mode, &other_ca_files);
        assert_eq!(relay.wait_exit().await.code(), Some(1));
        assert!(relay.whole_log().contains("certificate verify failed"), "{}", relay.whole_log());
    }
    let mut relay = start("verify-ca", &fixture.files);
    relay.wait_state("streaming").await;
    relay.terminate().await;
    let log = relay.whole_log();
    assert_eq!(log.matches("without a CA file accepts any server").count(), 1, "{log}");
    start("verify-full", &fixture.files).wait_state("streaming").await;
}
