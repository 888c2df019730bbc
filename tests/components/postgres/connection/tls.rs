//! Tests that `sslmode`, certificates and channel binding work as in libpq, for both SQL and
//! replication connections.
//!
//! A running relay has three connections, which `tls_use_per_connection` lists: two for SQL and one
//! for replication.
//!
//! The failure class `Fixable` means that an operator must act, so a relay that is starting exits
//! instead of retrying.

use std::fs;
use std::path::Path;

use pgoutbox_primitives::failure::FailureClass;
use rcgen::{CertificateParams, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

use super::{connect_both, connection_failures, settings_for_url, tls_use_per_connection};
use crate::support::{Certificates, Database, PrivatePostgres, Relay, Server, wait_until};

in_fast_suite!(certificates_are_verified_on_both_connections);
on_postgres!(
    every_sslmode_encrypts_both_connections_or_neither,
    a_server_without_tls_is_refused_if_tls_is_required,
    an_expired_or_not_yet_valid_certificate_is_reported_with_a_fix,
    a_client_certificate_authenticates_without_a_password,
    channel_binding_depends_on_the_certificates_signature_algorithm
);

/// The only name in the server's certificate. Connecting to `127.0.0.1` instead causes a host name
/// mismatch.
const HOST: &str = "localhost";

async fn every_sslmode_encrypts_both_connections_or_neither(server: Server) {
    let certificates = Certificates::new("ours", HOST);
    let postgres = start_postgres_with_tls(server, &certificates).await;
    let database = Database::create_on(&postgres.cluster(), "tls").await;
    database.create_outbox().await;
    Relay::init(&settings_for_url(&database, &database.relay_url()), &database.admin_url());
    for (mode, is_encrypted) in [
        ("sslmode=disable", false),
        ("", true),
        ("sslmode=prefer", true),
        ("sslmode=require", true),
        (&*verify_full_parameters(&certificates.ca_certificate()), true),
    ] {
        let url = format!("{}?{mode}", url_with_host_name(&database));
        let mut relay = Relay::streaming(&settings_for_url(&database, &url)).await;
        assert_eq!(tls_use_per_connection(database.sql()).await, [is_encrypted; 3], "{mode}");
        assert!(relay.terminate().await.success());
    }
}

async fn certificates_are_verified_on_both_connections(server: Server) {
    let certificates = Certificates::new("ours", HOST);
    let postgres = start_postgres_with_tls(server, &certificates).await;
    let database = Database::create_on(&postgres.cluster(), "verify").await;

    // `relay_url` has the host `127.0.0.1`, which the certificate does not name.
    let url = format!(
        "{}?{}",
        database.relay_url(),
        verify_full_parameters(&certificates.ca_certificate())
    );
    for failure in connection_failures(&url).await {
        assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
        assert!(failure.to_string().contains("127.0.0.1"), "{failure}");
        assert!(
            failure.known_fix().unwrap().contains("a host name that matches the certificate"),
            "{failure:?}"
        );
    }

    // Trust the wrong CA. The server's CA is named `ours`, so the first has another name, and the
    // second has the right name but another key.
    for authority in ["theirs", "ours"] {
        let wrong_ca = Certificates::new(authority, HOST);
        let url = format!(
            "{}?{}",
            url_with_host_name(&database),
            verify_full_parameters(&wrong_ca.ca_certificate())
        );
        for failure in connection_failures(&url).await {
            assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
            assert!(failure.to_string().contains("certificate verify failed"), "{failure}");
            assert!(failure.known_fix().unwrap().contains("sslrootcert"), "{failure:?}");
        }
    }
}

async fn a_server_without_tls_is_refused_if_tls_is_required(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("ssl", "off")]).await;
    let database = Database::create_on(&postgres.cluster(), "plain").await;
    database.create_outbox().await;
    let certificates = Certificates::new("ours", HOST);
    for mode in ["sslmode=require", &verify_full_parameters(&certificates.ca_certificate())] {
        for failure in
            connection_failures(&format!("{}?{mode}", url_with_host_name(&database))).await
        {
            assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
            assert!(failure.to_string().contains("support TLS"), "{failure}");
        }
    }

    let prefer =
        settings_for_url(&database, &format!("{}?sslmode=prefer", url_with_host_name(&database)));
    Relay::init(&prefer, &database.admin_url());
    let _relay = Relay::streaming(&prefer).await;
    assert_eq!(tls_use_per_connection(database.sql()).await, [false; 3]);
}

async fn an_expired_or_not_yet_valid_certificate_is_reported_with_a_fix(server: Server) {
    let expired = |params: &mut CertificateParams| {
        params.not_before = rcgen::date_time_ymd(2019, 1, 1);
        params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    };
    let premature = |params: &mut CertificateParams| {
        params.not_before = rcgen::date_time_ymd(2999, 1, 1);
    };
    // Each case has the change, a part of the error and a part of the fix. `xpired` matches either
    // capitalization.
    let cases: [(fn(&mut CertificateParams), _, _); 2] =
        [(expired, "xpired", "renew"), (premature, "not yet valid", "clocks")];
    for (change, reason, fix) in cases {
        let certificates = Certificates::new("ours", HOST);
        certificates.reissue_server_certificate(HOST, change);
        let postgres = start_postgres_with_tls(server, &certificates).await;
        let database = Database::create_on(&postgres.cluster(), "spoilt").await;
        let url = format!(
            "{}?{}",
            url_with_host_name(&database),
            verify_full_parameters(&certificates.ca_certificate())
        );
        for failure in connection_failures(&url).await {
            assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
            let text = failure.to_string();
            assert!(text.contains(HOST) && text.contains(reason), "{text}");
            assert!(failure.known_fix().unwrap().contains(fix), "{failure:?}");
        }
    }
}

/// From PostgreSQL 17 on, this also covers `sslnegotiation=direct`, which starts TLS without an
/// `SSLRequest`.
async fn a_client_certificate_authenticates_without_a_password(server: Server) {
    let certificates = Certificates::new("ours", HOST);
    let postgres = start_postgres_with_tls(server, &certificates).await;
    let database = Database::create_on(&postgres.cluster(), "certified").await;
    database.create_outbox().await;
    Relay::init(&settings_for_url(&database, &database.relay_url()), &database.admin_url());
    let name = database.name();
    let port = database.cluster().port();
    let authority = certificates.ca_certificate();
    database.sql().alter_system("ssl_ca_file", authority.to_str().unwrap()).await;
    let rules = format!("hostssl all {name} all cert\nhost all postgres all scram-sha-256\n");
    fs::write(postgres.data_directory().join("pg_hba.conf"), rules).unwrap();
    database.sql().run("SELECT pg_reload_conf()").await;

    let (certificate, key) = certificates.issue_client_certificate(name);
    let certificate = certificate.display();
    let key = key.display();
    let negotiation = if server.major() >= 17 { "direct" } else { "postgres" };
    let url = format!(
        "postgres://{name}@{HOST}:{port}/{name}?{}&sslnegotiation={negotiation}\
         &ssl_min_protocol_version=TLSv1.3",
        verify_full_parameters(&authority)
    );

    // Once the rules apply, a login without a certificate fails with 28000
    // (`invalid_authorization_specification`).
    wait_until("the new rules", async || {
        let refused = connection_failures(&url).await;
        refused.iter().all(|failure| failure.error_code() == Some("28000")).then_some(())
    })
    .await;

    let url_with_unencrypted_key = format!("{url}&sslcert={certificate}&sslkey={key}");
    let relay = Relay::streaming(&settings_for_url(&database, &url_with_unencrypted_key)).await;
    assert_eq!(tls_use_per_connection(database.sql()).await, [true; 3]);
    drop(relay);

    // An encrypted key needs its password in `sslpassword`. A missing or wrong one is reported.
    let encrypted_key = certificates.encrypted_client_key("hush-hush");
    let url = format!("{url}&sslcert={certificate}&sslkey={}", encrypted_key.display());
    for (password, is_accepted) in
        [("", false), ("&sslpassword=hush", false), ("&sslpassword=hush-hush", true)]
    {
        let url = format!("{url}{password}");
        if is_accepted {
            connect_both(&url).await;
            continue;
        }
        for failure in connection_failures(&url).await {
            assert!(failure.to_string().contains("`sslkey`"), "{failure}");
            assert!(failure.known_fix().unwrap().contains("sslpassword"), "{failure:?}");
            // The failure must not reveal the password.
            assert!(!format!("{failure:?}").contains("hush"), "{failure:?}");
        }
    }
}

/// Channel binding uses the hash function of the certificate's signature. Ed25519 names none, so it
/// cannot be used.
async fn channel_binding_depends_on_the_certificates_signature_algorithm(server: Server) {
    for (algorithm, supports_binding) in
        [(&PKCS_ECDSA_P256_SHA256, true), (&PKCS_ECDSA_P384_SHA384, true), (&PKCS_ED25519, false)]
    {
        let certificates = Certificates::with_algorithm("ours", HOST, algorithm);
        let postgres = start_postgres_with_tls(server, &certificates).await;
        let database = Database::create_on(&postgres.cluster(), "bound").await;
        let url = format!(
            "{}?{}",
            url_with_host_name(&database),
            verify_full_parameters(&certificates.ca_certificate())
        );
        for binding in ["disable", "prefer"] {
            connect_both(&format!("{url}&channel_binding={binding}")).await;
        }
        let url = format!("{url}&channel_binding=require");
        if supports_binding {
            connect_both(&url).await;
        } else {
            for failure in connection_failures(&url).await {
                assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
                assert!(failure.to_string().contains("channel binding"), "{failure}");
            }
        }
    }
}

async fn start_postgres_with_tls(server: Server, certificates: &Certificates) -> PrivatePostgres {
    let certificate = certificates.certificate();
    let key = certificates.key();
    let certificate = certificate.to_str().unwrap();
    let key = key.to_str().unwrap();
    let ssl = [("ssl", "on"), ("ssl_cert_file", certificate), ("ssl_key_file", key)];
    PrivatePostgres::start(server, &ssl).await
}

/// Returns the relay's URL with the host name that the certificate contains.
fn url_with_host_name(database: &Database) -> String {
    database.relay_url().replace("127.0.0.1", HOST)
}

fn verify_full_parameters(authority: &Path) -> String {
    format!("sslmode=verify-full&sslrootcert={}", authority.display())
}
