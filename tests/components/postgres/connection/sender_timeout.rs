//! Tests which `wal_sender_timeout` a replication connection gets: the relay's own default, unless
//! a user has set one anywhere.

use std::time::Duration;

use pgoutbox_postgres_client::Settings as ConnectionSettings;
use pgoutbox_postgres_replication::Connection;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::APPLICATION_NAME;
use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

on_each_postgres!(a_timeout_that_a_user_has_set_replaces_the_default);
on_postgres!(
    a_reload_of_the_server_changes_the_timeout_only_for_new_connections,
    a_standby_replaces_a_silent_relay_before_the_default_of_postgres_expires,
);

const DEFAULT_OF_RELAY: Duration = Duration::from_secs(30);
const DEFAULT_OF_POSTGRES: Duration = Duration::from_secs(60);
/// A relay sends status updates at least this often.
const MAX_STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// The relay's configuration has no `wal_sender_timeout`.
const NOT_CONFIGURED: Option<Duration> = None;

/// Each step sets the timeout at a level that overrides the previous ones.
async fn a_timeout_that_a_user_has_set_replaces_the_default(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "timeout").await;
    let sql = database.sql();
    let name = database.name();
    let url = database.relay_url();
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, DEFAULT_OF_RELAY);

    // A user's value counts even if it equals PostgreSQL's default.
    set_on_server(&database, "60s").await;
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, DEFAULT_OF_POSTGRES);

    sql.run(&format!("ALTER DATABASE {name} SET wal_sender_timeout = 0")).await;
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, Duration::ZERO);

    sql.run(&format!("ALTER ROLE {name} SET wal_sender_timeout = '2min'")).await;
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, Duration::from_secs(120));

    let url = format!("{url}?options=-c%20wal_sender_timeout%3D45s");
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, Duration::from_secs(45));

    let configured = Duration::from_millis(7_500);
    assert_eq!(timeout_of_new_connection(&url, Some(configured)).await, configured);
}

/// The relay reads the timeout once per connection, so it would not notice a shorter one.
async fn a_reload_of_the_server_changes_the_timeout_only_for_new_connections(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "timeout").await;
    let url = database.relay_url();
    let with_default = connect(&url, NOT_CONFIGURED).await;
    set_on_server(&database, "90s").await;
    let with_servers_value = connect(&url, NOT_CONFIGURED).await;

    set_on_server(&database, "5s").await;
    assert_eq!(timeout_of(with_default).await, DEFAULT_OF_RELAY);
    assert_eq!(timeout_of(with_servers_value).await, Duration::from_secs(90));
    assert_eq!(timeout_of_new_connection(&url, NOT_CONFIGURED).await, Duration::from_secs(5));
}

async fn a_standby_replaces_a_silent_relay_before_the_default_of_postgres_expires(server: Server) {
    let database = Database::create(server, "timeout").await;
    database.create_outbox().await;
    // The standby needs `pg_monitor` to see that the holder is silent.
    database.sql().run(&format!("GRANT pg_monitor TO {}", database.name())).await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let active = Relay::streaming(&settings).await;
    let holder_pid = database.walsender().await.unwrap().pid;
    wait_until("a status update", async || database.walsender().await?.reply_time).await;
    let mut standby = Relay::start(&settings.clone().with_free_http_port());
    standby.wait_state("standby").await;

    active.signal("STOP");
    let silent_since = Instant::now();
    let status = wait_until("the standby to report the silence", async || {
        let (_, status) = standby.get("/status").await?;
        status.contains("of silence").then_some(status)
    })
    .await;
    assert!(status.contains("after 30s of silence"), "{status}");

    wait_until("the server to disconnect the holder", async || {
        database.walsender().await.is_none_or(|it| it.pid != holder_pid).then_some(())
    })
    .await;
    // The server counts from the last status update, which preceded the suspension.
    let silence = silent_since.elapsed() + MAX_STATUS_INTERVAL;
    assert!(silence < DEFAULT_OF_POSTGRES, "{silence:?}");
    standby.wait_state("streaming").await;
}

/// Changes the timeout in the server's configuration, and waits until the server has reloaded it.
async fn set_on_server(database: &Database, value: &str) {
    let sql = database.sql();
    sql.alter_system("wal_sender_timeout", value).await;
    let is_in_effect = format!(
        "SELECT 1 FROM pg_settings
         WHERE name = 'wal_sender_timeout' AND source = 'configuration file'
           AND current_setting(name)::interval = '{value}'"
    );
    wait_until("the reload", async || sql.rows(&is_in_effect).await.pop()).await;
}

async fn timeout_of_new_connection(url: &str, configured: Option<Duration>) -> Duration {
    timeout_of(connect(url, configured).await).await
}

async fn connect(url: &str, configured: Option<Duration>) -> Connection {
    let password = None;
    let settings = ConnectionSettings::parse(url, password).unwrap();
    let connect = move || Connection::connect(&settings, APPLICATION_NAME, configured).unwrap();
    spawn_blocking(connect).await.unwrap()
}

/// Returns the timeout that the walsender reports.
async fn timeout_of(mut connection: Connection) -> Duration {
    spawn_blocking(move || connection.identify().unwrap().wal_sender_timeout).await.unwrap()
}
