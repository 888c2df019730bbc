//! Tests that the relay's SQL and replication connections behave as psql does with the same connection string, environment
//! and certificates. The exceptions are those that docs/connection-strings.md lists.
//!
//! A *verdict* says whether a connection is refused, plain or encrypted. `expect_verdict` expects the same one from every
//! client, and `expect_psql_and_relay` takes that of psql and then that of the relay. `$` expands to the clients' home
//! directory, which holds the certificates, keys and certificate revocation lists (CRLs). The server has these roles:
//!
//! | Role | Rule in `pg_hba.conf` |
//! |---|---|
//! | `anyhow` (the default) | `trust` |
//! | `plain`, `encrypted` | `trust`, only without TLS and only with TLS respectively |
//! | `scram`, `hashed`, `clear` | `scram-sha-256`, `md5` and `password` respectively |
//! | `certified` | `cert` |
//! | `twofold` | `scram-sha-256` with TLS, and `trust` without it |
//! | `exposed` | `password`, only without TLS |

mod files;
mod stage;

use files::{Files, Leaf};
use stage::Stage;
use stage::Verdict::{Encrypted, Plain, Refused};

use super::settings;
use crate::support::{Database, Relay};

const FULL: &str = "sslmode=verify-full&sslrootcert=$/ca.pem";
const CHAIN: &str = "sslmode=verify-ca&sslrootcert=$/ca.pem";

#[tokio::test(flavor = "multi_thread")]
async fn server_certificates_are_judged_as_by_psql() {
    let mut fixture = Stage::start().await;
    let with_names =
        |common_name, alternatives| Leaf { common_name, alternatives, ..Leaf::usual() };
    // Each certificate has a common name and subject alternative names. The verdicts are those of `verify-full` for the host
    // `localhost` and for `127.0.0.1`.
    for (leaf, by_name, by_address) in [
        (Leaf::usual(), Encrypted, Refused),
        (Leaf { is_version_1: true, ..with_names("localhost", &[]) }, Encrypted, Refused),
        (Leaf { is_p521: true, ..Leaf::usual() }, Encrypted, Refused),
        (with_names("LOCALHOST", &[]), Encrypted, Refused),
        (with_names("localhost", &["DNS:other.example"]), Refused, Refused),
        (with_names("localhost", &["IP:127.0.0.1"]), Encrypted, Encrypted),
        (with_names("127.0.0.1", &["DNS:other.example"]), Refused, Encrypted),
        (with_names("127.0.0.1", &["IP:127.0.0.2"]), Refused, Refused),
        (with_names("other", &["DNS:*", "DNS:local*", "DNS:127.0.0.1"]), Refused, Encrypted),
    ] {
        fixture.present(&leaf).await;
        fixture.agree("", Encrypted).await;
        fixture.agree(CHAIN, Encrypted).await;
        fixture.agree(FULL, by_name).await;
        fixture.agree(&format!("{FULL}&host=127.0.0.1"), by_address).await;
    }

    fixture.present(&Leaf { is_expired: true, ..Leaf::usual() }).await;
    fixture.agree("sslmode=require", Encrypted).await;
    fixture.agree(CHAIN, Refused).await;

    fixture.present(&Leaf { is_self_signed: true, ..Leaf::usual() }).await;
    fixture.agree("sslmode=verify-full&sslrootcert=$/server.pem", Encrypted).await;
    fixture.agree(CHAIN, Refused).await;
    fixture.agree("sslmode=require&sslrootcert=$/ca.pem", Refused).await;
    fixture.compare(&[], "sslmode=prefer&sslrootcert=$/ca.pem", Plain, Encrypted).await;

    // OpenSSL mistakes a certificate with its issuer's subject for a self-signed one. The relay verifies it normally.
    fixture.present(&Leaf { has_issuers_subject: true, ..Leaf::usual() }).await;
    fixture.compare(&[], FULL, Refused, Encrypted).await;
    fixture.agree(&format!("{FULL}&host=127.0.0.1"), Refused).await;
    fixture.agree(&format!("{FULL}&sslcrl=$/revoked.crl"), Refused).await;
    let other_ca_files = Files::new();
    fixture.agree(&other_ca_files.expand(FULL), Refused).await;
    fixture.present(&Leaf { has_issuers_subject: true, is_expired: true, ..Leaf::usual() }).await;
    fixture.agree(FULL, Refused).await;
    fixture.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_lists_and_usual_files_count_as_for_psql() {
    let mut fixture = Stage::start().await;
    fixture.agree("sslmode=verify-ca", Refused).await;
    for (parameters, verdict) in [
        ("sslcrl=$/empty.crl", Encrypted),
        ("sslcrl=$/revoked.crl", Refused),
        ("sslcrl=$/expired.crl", Refused),
        ("sslcrldir=$/empty", Encrypted),
        ("sslcrldir=$/revoked", Refused),
        ("sslcrldir=$/.postgresql", Refused),
    ] {
        fixture.agree(&format!("{FULL}&{parameters}"), verdict).await;
    }
    fixture.agree_with(&[("PGSSLCRL", "$/revoked.crl")], FULL, Refused).await;
    fixture.agree_with(&[("PGSSLCRLDIR", "$/revoked")], FULL, Refused).await;

    // A CRL at the default path applies once there is a root certificate, unless another CRL is named.
    fixture.files.copy("revoked.crl", ".postgresql/root.crl");
    fixture.agree("sslmode=require", Encrypted).await;
    fixture.agree(FULL, Refused).await;
    fixture.agree(&format!("{FULL}&sslcrldir=$/empty"), Encrypted).await;
    fixture.files.copy("ca.pem", ".postgresql/root.crt");
    fixture.agree("sslmode=require", Refused).await;
    fixture.agree("sslmode=verify-full&sslcrl=$/empty.crl", Encrypted).await;

    // The client's key and certificate are found at their default paths.
    fixture.files.copy("empty.crl", ".postgresql/root.crl");
    fixture.files.copy("client.key", ".postgresql/postgresql.key");
    fixture.agree("user=certified&sslcert=$/client.pem", Encrypted).await;
    fixture.files.copy("client.pem", ".postgresql/postgresql.crt");
    fixture.agree("user=certified", Encrypted).await;
    fixture.agree_with(&[("PGSSLCERTMODE", "disable")], "user=certified", Refused).await;
    fixture.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_negotiated_as_by_psql() {
    let mut fixture = Stage::start().await;
    for (mode, verdicts) in [
        ("disable", [Plain, Plain, Refused]),
        ("allow", [Plain, Plain, Encrypted]),
        ("prefer", [Encrypted, Plain, Encrypted]),
        ("require", [Encrypted, Refused, Encrypted]),
    ] {
        for (user, verdict) in ["anyhow", "plain", "encrypted"].into_iter().zip(verdicts) {
            fixture.agree(&format!("sslmode={mode}&user={user}"), verdict).await;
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
        fixture.agree(parameters, verdict).await;
    }
    fixture.agree_with(&[("PGREQUIRESSL", "1")], "user=plain", Refused).await;
    fixture.compare(&[("PGGSSENCMODE", "require")], "", Refused, Encrypted).await;
    fixture.agree_with(&[("PGHOSTADDR", "127.0.0.1")], "", Encrypted).await;
    fixture.agree_with(&[("PGSSLCRL", "$/revoked.crl")], "sslmode=require", Encrypted).await;
    fixture.agree("sslrootcert=$/missing", Encrypted).await;

    fixture.set("ssl_min_protocol_version", "TLSv1.3").await;
    let max_tls_1_2 = [("PGSSLMAXPROTOCOLVERSION", "TLSv1.2")];
    fixture.agree_with(&max_tls_1_2, "sslmode=require", Refused).await;
    fixture.compare(&max_tls_1_2, "sslmode=prefer", Plain, Encrypted).await;
    fixture.agree("sslmode=prefer&ssl_max_protocol_version=TLSv1.2", Plain).await;
    fixture.set("ssl_min_protocol_version", "TLSv1.2").await;
    fixture.set("ssl_max_protocol_version", "TLSv1.2").await;
    fixture.agree("sslmode=require&ssl_min_protocol_version=TLSv1.3", Refused).await;

    fixture.set("ssl", "off").await;
    fixture.agree("sslmode=prefer", Plain).await;
    fixture.agree("sslmode=allow&user=encrypted", Refused).await;
    fixture.agree("sslmode=require", Refused).await;
    fixture.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_are_restricted_as_by_psql() {
    let mut fixture = Stage::start().await;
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
            fixture.agree(&format!("user={user}&{parameter}"), verdict).await;
        }
    }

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
        fixture.agree(parameters, verdict).await;
    }
    fixture.agree_with(&[("PGREQUIREAUTH", "scram-sha-256")], "", Refused).await;
    fixture.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_differences_from_psql_exist() {
    let mut fixture = Stage::start().await;
    // This key file is world-readable.
    let readable = "user=certified&sslcert=$/client.pem&sslkey=$/readable.pem";
    for (parameters, psql_verdict, relay_verdict) in [
        ("sslmode=require&sslrootcert=$/missing", Encrypted, Refused),
        ("sslcert=$/missing&sslkey=$/missing", Encrypted, Refused),
        (&format!("{FULL}&sslcrl=$/missing"), Encrypted, Refused),
        ("sslmode=require&sslcrl=$/revoked.crl", Encrypted, Refused),
        ("user=twofold&password=wrong", Plain, Refused),
        ("user=exposed", Plain, Refused),
        (&format!("{FULL}&host=127.0.0.1&ssl=true"), Encrypted, Refused),
        ("sslmode=verify-full&sslrootcert=$/server.pem", Refused, Encrypted),
        (readable, Refused, Encrypted),
    ] {
        fixture.compare(&[], parameters, psql_verdict, relay_verdict).await;
    }
    fixture.finish();
}

/// The relay runs as a separate process here, because `SSL_CERT_FILE` in its environment selects the system's CAs.
#[tokio::test(flavor = "multi_thread")]
async fn verification_without_a_root_file_trusts_the_system() {
    let fixture = Stage::start().await;
    let database = Database::create_on(&fixture.postgres.cluster(), "system").await;
    database.create_outbox().await;
    Relay::init(&settings(&database, &database.relay_url()), &database.admin_url());
    let url = database.relay_url().replace("127.0.0.1", "localhost");
    let settings_with_sslmode = |mode: &str| settings(&database, &format!("{url}?sslmode={mode}"));
    let start = |mode: &str, files: &Files| {
        let roots = files.expand("$/ca.pem");
        Relay::start_with(&settings_with_sslmode(mode), &[], &[("SSL_CERT_FILE", &roots)])
    };
    let other_ca_files = Files::new();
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
