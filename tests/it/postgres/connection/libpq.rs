//! psql and both of the relay's connections get the same connection string, environment and certificates, and must
//! come to the same verdict. The exceptions are those that docs/connection-strings.md lists.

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
    let mut stage = Stage::start().await;
    let named = |common_name, alternatives| Leaf { common_name, alternatives, ..Leaf::usual() };
    // The verdicts of `verify-full` for the name and for the address.
    for (leaf, by_name, by_address) in [
        (Leaf::usual(), Encrypted, Refused),
        (Leaf { is_version_1: true, ..named("localhost", &[]) }, Encrypted, Refused),
        (Leaf { is_p521: true, ..Leaf::usual() }, Encrypted, Refused),
        (named("LOCALHOST", &[]), Encrypted, Refused),
        (named("localhost", &["DNS:other.example"]), Refused, Refused),
        (named("localhost", &["IP:127.0.0.1"]), Encrypted, Encrypted),
        (named("127.0.0.1", &["DNS:other.example"]), Refused, Encrypted),
        (named("127.0.0.1", &["IP:127.0.0.2"]), Refused, Refused),
        (named("other", &["DNS:*", "DNS:local*", "DNS:127.0.0.1"]), Refused, Encrypted),
    ] {
        stage.present(&leaf).await;
        stage.agree("", Encrypted).await;
        stage.agree(CHAIN, Encrypted).await;
        stage.agree(FULL, by_name).await;
        stage.agree(&format!("{FULL}&host=127.0.0.1"), by_address).await;
    }

    stage.present(&Leaf { is_expired: true, ..Leaf::usual() }).await;
    stage.agree("sslmode=require", Encrypted).await;
    stage.agree(CHAIN, Refused).await;

    stage.present(&Leaf { is_self_signed: true, ..Leaf::usual() }).await;
    stage.agree("sslmode=verify-full&sslrootcert=$/server.pem", Encrypted).await;
    stage.agree(CHAIN, Refused).await;
    stage.agree("sslmode=require&sslrootcert=$/ca.pem", Refused).await;
    stage.compare(&[], "sslmode=prefer&sslrootcert=$/ca.pem", Plain, Encrypted).await;

    stage.present(&Leaf { has_issuers_subject: true, ..Leaf::usual() }).await;
    stage.compare(&[], FULL, Refused, Encrypted).await;
    stage.agree(&format!("{FULL}&host=127.0.0.1"), Refused).await;
    stage.agree(&format!("{FULL}&sslcrl=$/revoked.crl"), Refused).await;
    let other = Files::new();
    stage.agree(&other.expand(FULL), Refused).await;
    stage.present(&Leaf { has_issuers_subject: true, is_expired: true, ..Leaf::usual() }).await;
    stage.agree(FULL, Refused).await;
    stage.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_lists_and_usual_files_count_as_for_psql() {
    let mut stage = Stage::start().await;
    stage.agree("sslmode=verify-ca", Refused).await;
    for (parameters, verdict) in [
        ("sslcrl=$/empty.crl", Encrypted),
        ("sslcrl=$/revoked.crl", Refused),
        ("sslcrl=$/expired.crl", Refused),
        ("sslcrldir=$/empty", Encrypted),
        ("sslcrldir=$/revoked", Refused),
        ("sslcrldir=$/.postgresql", Refused),
    ] {
        stage.agree(&format!("{FULL}&{parameters}"), verdict).await;
    }
    stage.agree_with(&[("PGSSLCRL", "$/revoked.crl")], FULL, Refused).await;
    stage.agree_with(&[("PGSSLCRLDIR", "$/revoked")], FULL, Refused).await;

    stage.files.copy("revoked.crl", ".postgresql/root.crl");
    stage.agree("sslmode=require", Encrypted).await;
    stage.agree(FULL, Refused).await;
    stage.agree(&format!("{FULL}&sslcrldir=$/empty"), Encrypted).await;
    stage.files.copy("ca.pem", ".postgresql/root.crt");
    stage.agree("sslmode=require", Refused).await;
    stage.agree("sslmode=verify-full&sslcrl=$/empty.crl", Encrypted).await;

    stage.files.copy("empty.crl", ".postgresql/root.crl");
    stage.files.copy("client.key", ".postgresql/postgresql.key");
    stage.agree("user=certified&sslcert=$/client.pem", Encrypted).await;
    stage.files.copy("client.pem", ".postgresql/postgresql.crt");
    stage.agree("user=certified", Encrypted).await;
    stage.agree_with(&[("PGSSLCERTMODE", "disable")], "user=certified", Refused).await;
    stage.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_is_negotiated_as_by_psql() {
    let mut stage = Stage::start().await;
    for (mode, verdicts) in [
        ("disable", [Plain, Plain, Refused]),
        ("allow", [Plain, Plain, Encrypted]),
        ("prefer", [Encrypted, Plain, Encrypted]),
        ("require", [Encrypted, Refused, Encrypted]),
    ] {
        for (user, verdict) in ["anyhow", "plain", "encrypted"].into_iter().zip(verdicts) {
            stage.agree(&format!("sslmode={mode}&user={user}"), verdict).await;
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
        stage.agree(parameters, verdict).await;
    }
    stage.agree_with(&[("PGREQUIRESSL", "1")], "user=plain", Refused).await;
    stage.compare(&[("PGGSSENCMODE", "require")], "", Refused, Encrypted).await;
    stage.agree_with(&[("PGHOSTADDR", "127.0.0.1")], "", Encrypted).await;
    stage.agree_with(&[("PGSSLCRL", "$/revoked.crl")], "sslmode=require", Encrypted).await;
    stage.agree("sslrootcert=$/missing", Encrypted).await;

    stage.set("ssl_min_protocol_version", "TLSv1.3").await;
    let old = [("PGSSLMAXPROTOCOLVERSION", "TLSv1.2")];
    stage.agree_with(&old, "sslmode=require", Refused).await;
    stage.compare(&old, "sslmode=prefer", Plain, Encrypted).await;
    stage.agree("sslmode=prefer&ssl_max_protocol_version=TLSv1.2", Plain).await;
    stage.set("ssl_min_protocol_version", "TLSv1.2").await;
    stage.set("ssl_max_protocol_version", "TLSv1.2").await;
    stage.agree("sslmode=require&ssl_min_protocol_version=TLSv1.3", Refused).await;
    stage.set("ssl", "off").await;
    stage.agree("sslmode=prefer", Plain).await;
    stage.agree("sslmode=allow&user=encrypted", Refused).await;
    stage.agree("sslmode=require", Refused).await;
    stage.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_are_restricted_as_by_psql() {
    let mut stage = Stage::start().await;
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
            stage.agree(&format!("user={user}&{parameter}"), verdict).await;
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
        stage.agree(parameters, verdict).await;
    }
    stage.agree_with(&[("PGREQUIREAUTH", "scram-sha-256")], "", Refused).await;
    stage.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_differences_from_psql_exist() {
    let mut stage = Stage::start().await;
    let readable = "user=certified&sslcert=$/client.pem&sslkey=$/readable.pem";
    // The verdicts of psql and of the relay.
    for (parameters, theirs, ours) in [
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
        stage.compare(&[], parameters, theirs, ours).await;
    }
    stage.finish();
}

/// In a process of its own, since the system's roots are found through the process's environment.
#[tokio::test(flavor = "multi_thread")]
async fn verification_without_a_root_file_trusts_the_system() {
    let stage = Stage::start().await;
    let database = Database::create_on(&stage.postgres.cluster(), "system").await;
    database.create_outbox().await;
    Relay::init(&settings(&database, &database.relay_url()), &database.admin_url());
    let url = database.relay_url().replace("127.0.0.1", "localhost");
    let with = |mode: &str| settings(&database, &format!("{url}?sslmode={mode}"));
    let start = |mode: &str, files: &Files| {
        let roots = files.expand("$/ca.pem");
        Relay::start_with(&with(mode), &[], &[("SSL_CERT_FILE", &roots)])
    };
    let other = Files::new();
    for mode in ["verify-ca", "verify-full"] {
        let mut relay = start(mode, &other);
        assert_eq!(relay.wait_exit().await.code(), Some(1));
        assert!(relay.whole_log().contains("certificate verify failed"), "{}", relay.whole_log());
    }
    let mut relay = start("verify-ca", &stage.files);
    relay.wait_state("streaming").await;
    relay.terminate().await;
    let log = relay.whole_log();
    assert_eq!(log.matches("without a CA file accepts any server").count(), 1, "{log}");
    start("verify-full", &stage.files).wait_state("streaming").await;
}
