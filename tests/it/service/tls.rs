//! `http.tls`.

use std::fs;

use serde_json::json;

use crate::support::{Certificates, Database, Relay, Server, Settings};

quick!(the_endpoint_follows_a_certificate_rotation);

async fn the_endpoint_follows_a_certificate_rotation(server: Server) {
    let database = Database::create(server, "https").await;
    database.create_outbox().await;
    let [old, new, served] =
        ["old", "new", "served"].map(|name| Certificates::new(name, "localhost"));
    let plain = Settings::stdout(&database);
    let with = |it: &Certificates| {
        plain.clone().with("http.tls", json!({"cert_file": it.certificate(), "key_file": it.key()}))
    };
    let reaches =
        |settings: &Settings| Relay::command(settings, "status", &["--json"]).status.success();
    Relay::init(&plain, &database.admin_url());

    fs::copy(old.certificate(), served.certificate()).unwrap();
    let mismatch = Relay::command(&with(&served), "run", &[]);
    assert!(
        String::from_utf8_lossy(&mismatch.stderr).contains(served.certificate().to_str().unwrap()),
        "{mismatch:?}"
    );

    fs::copy(old.key(), served.key()).unwrap();
    let mut relay = Relay::start(&with(&served));
    crate::support::wait_until("readiness", async || reaches(&with(&old)).then_some(())).await;
    assert!(!reaches(&with(&new)) && !reaches(&plain));

    fs::copy(new.certificate(), served.certificate()).unwrap();
    assert!(reaches(&with(&old)));
    relay.wait_for_log(&["keeping the previous certificate"]).await;
    fs::copy(new.key(), served.key()).unwrap();
    assert!(reaches(&with(&new)) && !reaches(&with(&old)));

    let by_authority = with(&old).with("http.tls.ca_file", json!(new.authority()));
    Relay::follow(
        &by_authority,
        &format!("pgoutbox status --json --url https://localhost:{}", plain.http_port()),
    );
}
