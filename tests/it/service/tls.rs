//! Tests that the HTTP endpoint serves the certificate in `http.tls`, and picks up a rotated one
//! without a restart.

use std::fs;

use serde_json::json;

use crate::support::{Certificates, Database, Relay, Server, Settings};

in_fast_suite!(the_endpoint_follows_a_certificate_rotation);

async fn the_endpoint_follows_a_certificate_rotation(server: Server) {
    let database = Database::create(server, "https").await;
    database.create_outbox().await;
    // Each `Certificates` has its own CA, and a certificate and key for `localhost`. The relay
    // reads the files of `served`, which the test overwrites with those of `old` and then of
    // `new`.
    let [old, new, served] =
        ["old", "new", "served"].map(|name| Certificates::new(name, "localhost"));
    let plain = Settings::stdout(&database);
    let with_tls = |files: &Certificates| {
        plain
            .clone()
            .with("http.tls", json!({"cert_file": files.certificate(), "key_file": files.key()}))
    };
    // `pgoutbox status` trusts only the certificate in the settings that it is given, so it
    // succeeds only if the relay serves that certificate.
    let can_connect =
        |settings: &Settings| Relay::command(settings, "status", &["--json"]).status.success();
    Relay::init(&plain, &database.admin_url());

    // The relay refuses to start with a certificate that does not match the key.
    fs::copy(old.certificate(), served.certificate()).unwrap();
    let mismatch = Relay::command(&with_tls(&served), "run", &[]);
    assert!(
        String::from_utf8_lossy(&mismatch.stderr).contains(served.certificate().to_str().unwrap()),
        "{mismatch:?}"
    );

    fs::copy(old.key(), served.key()).unwrap();
    let mut relay = Relay::start(&with_tls(&served));
    crate::support::wait_until("readiness", async || can_connect(&with_tls(&old)).then_some(()))
        .await;
    assert!(!can_connect(&with_tls(&new)) && !can_connect(&plain));

    // Halfway through a rotation, the files do not match, and the relay keeps serving the old
    // certificate.
    fs::copy(new.certificate(), served.certificate()).unwrap();
    assert!(can_connect(&with_tls(&old)));
    relay.wait_for_log(&["keeping the previous certificate"]).await;
    fs::copy(new.key(), served.key()).unwrap();
    assert!(can_connect(&with_tls(&new)) && !can_connect(&with_tls(&old)));

    // With `ca_file`, a command trusts that CA, even though its settings name the old certificate.
    // `run_command_line` asserts that the command succeeds.
    let trusting_new_ca = with_tls(&old).with("http.tls.ca_file", json!(new.ca_certificate()));
    Relay::run_command_line(
        &trusting_new_ca,
        &format!("pgoutbox status --json --url https://localhost:{}", plain.http_port()),
    );
}
