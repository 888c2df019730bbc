//! Tests connection strings that list several servers, and how the relay follows the primary
//! through a failover.
//!
//! In the relay's status, `monitor.standbys[].copy` describes another server's copy of the slot. It
//! is `synchronized`, `stale` for a slot that a former primary has kept, or `primary` if that
//! server is a primary too.

use pgoutbox_postgres_client as postgres;
use pgoutbox_postgres_client::Settings as ConnectionSettings;
use pgoutbox_postgres_replication::Connection;
use pgoutbox_primitives::failure::Failure;

use crate::support::{
    Database, PrivatePostgres, Proxy, Reader, Relay, Server, Settings, Topics, deduplicated_texts,
    kafka_brokers, wait_until,
};

on_postgres!(
    both_connections_choose_their_server_by_target_session_attrs,
    a_wrong_password_is_not_tried_on_the_next_server,
    a_planned_switchover_does_not_wait_for_the_relay,
);

const PORT_QUERY: &str = "SELECT current_setting('port')";

/// Opens an SQL connection and a replication connection. Returns the port of the server that each
/// reached, or its error.
async fn connected_ports(url: &str) -> [Result<u16, String>; 2] {
    let separate_password = None;
    let settings = ConnectionSettings::parse(url, separate_password).unwrap();
    let sql_port = async {
        let session = postgres::connect(&settings, "pgoutbox tests").await?;
        let row = session.query_one("asking for the port", PORT_QUERY, &[]).await?;
        Ok::<u16, Failure>(row.get::<_, String>(0).parse().unwrap())
    };
    let sql_port = sql_port.await;
    let replication_port = tokio::task::spawn_blocking(move || {
        let wal_sender_timeout = None;
        let mut connection = Connection::connect(&settings, "pgoutbox tests", wal_sender_timeout)?;
        let rows = connection.query("ask for the port", PORT_QUERY)?;
        Ok::<u16, Failure>(rows[0][0].as_deref().unwrap().parse().unwrap())
    });
    let text = |failure: Failure| failure.to_string();
    [sql_port.map_err(text), replication_port.await.unwrap().map_err(text)]
}

async fn both_connections_choose_their_server_by_target_session_attrs(server: Server) {
    let mut postgres = PrivatePostgres::start(server, &[]).await;
    let standby = postgres.start_standby(&[]).await;
    let database = Database::create_on(&postgres.cluster(), "hosts").await;
    let name = database.name();
    let end = database.wal_end().await;
    let primary_port = postgres.cluster().port();
    let standby_port = standby.cluster().port();
    let sql = standby.cluster().connect("postgres").await;
    wait_until("the standby to catch up", async || {
        (sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;

    let url = |target: &str| {
        format!(
            "postgres://{name}:relay@127.0.0.1:{standby_port},localhost:{primary_port}/{name}{target}"
        )
    };
    // The URL lists the standby first. Unlike libpq, the relay looks for the primary if
    // `target_session_attrs` is not set.
    for (target, port) in [
        ("", primary_port),
        ("?target_session_attrs=any", standby_port),
        ("?target_session_attrs=read-write", primary_port),
        ("?target_session_attrs=primary", primary_port),
        ("?target_session_attrs=read-only", standby_port),
        ("?target_session_attrs=standby", standby_port),
        ("?target_session_attrs=prefer-standby", standby_port),
    ] {
        assert_eq!(connected_ports(&url(target)).await, [Ok(port), Ok(port)], "{target}");
    }

    // Without a primary, the error names both servers. After the promotion, the former standby is
    // chosen.
    postgres.kill();
    for result in connected_ports(&url("")).await {
        let error = result.unwrap_err();
        let standby = format!("`127.0.0.1:{standby_port}/{name}` is a standby");
        assert!(
            error.contains(&standby) && error.contains(&format!("`localhost:{primary_port}/")),
            "{error}"
        );
    }
    standby.promote().await;
    assert_eq!(connected_ports(&url("")).await, [Ok(standby_port), Ok(standby_port)]);
    assert_eq!(
        connected_ports(&url("?target_session_attrs=prefer-standby")).await,
        [Ok(standby_port), Ok(standby_port)]
    );
}

async fn a_wrong_password_is_not_tried_on_the_next_server(server: Server) {
    let database = Database::create(server, "list").await;
    let name = database.name();
    let port = database.cluster().port();
    // `hush-hush` is the wrong password. Nothing listens on port 1, so trying the second server
    // would give a connection error.
    let url = format!("postgres://{name}:hush-hush@127.0.0.1:{port},127.0.0.1:1/{name}");
    for result in connected_ports(&url).await {
        let error = result.unwrap_err();
        // 28P01 is `invalid_password`. The error must not reveal the password.
        assert!(error.contains("28P01") && !error.contains("hush"), "{error}");
    }
}

/// With an empty `synchronized_standby_slots`, the relay can deliver an event that the standby
/// never receives. This uses the newest server, because failover slots need PostgreSQL 17.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_continues_on_the_new_primary_and_reports_lost_transactions() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_failover_standby().await;
    let database = Database::create_on(&primary.cluster(), "follows").await;
    database.sql().alter_system("synchronized_standby_slots", "").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "follows");
    // The topic has one partition and one replica.
    topics.create("order", 1, 1, &[]).await;
    let name = database.name();
    let primary_port = primary.cluster().port();
    let standby_port = standby.cluster().port();
    let url =
        format!("postgres://{name}:relay@127.0.0.1:{primary_port},127.0.0.1:{standby_port}/{name}");
    let settings = Settings::new(&database, &topics).with("source.postgres.url", url);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let standby_sql = standby.cluster().connect("postgres").await;
    let end = database.wal_end().await;
    let ready = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_name = '{name}' AND synced AND NOT temporary
         AND pg_last_wal_replay_lsn() >= '{end}'"
    );
    wait_until("the standby's slot and WAL", async || standby_sql.value(&ready).await).await;

    // Disconnect the standby, and deliver an event that only the primary has.
    standby_sql.alter_system("primary_conninfo", "").await;
    let receiver_has_stopped = "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver)";
    wait_until("the standby to disconnect", async || standby_sql.value(receiver_has_stopped).await)
        .await;
    database.insert("order", "a", 1).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);

    primary.kill();
    standby.promote().await;
    relay.wait_for_log(&["lost transactions whose events may have been delivered"]).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  VALUES ('order', 'a', 'happened', '{\"new\": 2}')";
    standby.cluster().connect(name).await.run(insert).await;
    reader.read_until("the new primary's event", |all| {
        deduplicated_texts(all).iter().any(|text| text.contains("new"))
    });
    assert_eq!(relay.exit_status(), None);
}

/// A server's shutdown waits for its walsender. The relay must notice the shutdown, although the
/// next server in its connection string still accepts connections.
async fn a_planned_switchover_does_not_wait_for_the_relay(server: Server) {
    let mut primary = PrivatePostgres::start(server, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let database = Database::create_on(&primary.cluster(), "switch").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "switch");
    let name = database.name();
    let primary_port = primary.cluster().port();
    let standby_port = standby.cluster().port();
    let url =
        format!("postgres://{name}:relay@127.0.0.1:{primary_port},127.0.0.1:{standby_port}/{name}");
    let settings = Settings::new(&database, &topics).with("source.postgres.url", url);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    // Write WAL without an event, so that the walsender has unconfirmed WAL to wait for when the
    // shutdown begins.
    database.sql().run("CREATE TABLE busy (x int)").await;
    let stop = tokio::task::block_in_place(|| primary.stop("fast"));
    assert!(stop.has_stopped, "the primary is still running after {:?}", stop.took);
}

/// A primary and a standby that synchronizes its slots. The relay's URL lists both, and reaches the
/// primary through a proxy.
struct FailoverPair {
    primary: PrivatePostgres,
    standby: PrivatePostgres,
    database: Database,
    proxy: Proxy,
    settings: Settings,
}

impl FailoverPair {
    async fn start() -> Self {
        let primary = PrivatePostgres::start(Server::Newest, &[]).await;
        let standby = primary.start_failover_standby().await;
        let database = Database::create_on(&primary.cluster(), "pair").await;
        // Let the slot stream without waiting for the standby, which the tests promote.
        database.sql().alter_system("synchronized_standby_slots", "").await;
        database.create_outbox().await;
        let proxy = Proxy::start(primary.cluster().port()).await;
        let name = database.name();
        let primary_port = proxy.port();
        let standby_port = standby.cluster().port();
        let url = format!(
            "postgres://{name}:relay@127.0.0.1:{primary_port},127.0.0.1:{standby_port}/{name}"
        );
        let settings = Settings::stdout(&database)
            .with("source.postgres.url", url)
            .with("monitor.interval", "1s");
        Relay::init(&settings, &database.admin_url());
        Self { primary, standby, database, proxy, settings }
    }

    /// Waits until the relay reports `state` for the standby's copy of the slot. PostgreSQL keeps a
    /// new copy temporary until the primary's slot has advanced, so each attempt writes WAL
    /// that lets the slot advance.
    async fn wait_for_slot_copy(&self, relay: &Relay, state: &str) {
        wait_until(&format!("a {state} copy"), async || {
            self.database.sql().run("SELECT pg_current_xact_id(), pg_log_standby_snapshot()").await;
            (relay.status().await?["monitor"]["standbys"][0]["copy"] == state).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_active_and_the_standby_instance_both_leave_a_frozen_primary() {
    let pair = FailoverPair::start().await;
    // The long timeout keeps the frozen connections open, so each instance must notice the new
    // primary by checking the other host.
    let settings = pair.settings.clone().with("source.postgres.wal_sender_timeout", "10m");
    let mut first = Relay::streaming(&settings).await;
    let mut second = Relay::start(&settings.with_free_http_port());
    second.wait_state("standby").await;
    pair.wait_for_slot_copy(&first, "synchronized").await;

    // The connections to the old primary stay open, but carry no more data.
    pair.proxy.freeze();
    pair.standby.promote().await;
    let insert =
        "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('order', 'a', 'happened')";
    pair.standby.cluster().connect(pair.database.name()).await.run(insert).await;
    wait_until("the event", async || first.printed().pop().or(second.printed().pop())).await;
    // Each instance logs that it has given up its connection to the old primary.
    second.wait_for_log(&["is no longer the primary"]).await;
    first.wait_for_log(&["cannot stream"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_former_primarys_slot_is_reported_and_dropped() {
    let mut pair = FailoverPair::start().await;
    let mut relay = Relay::streaming(&pair.settings).await;
    pair.wait_for_slot_copy(&relay, "synchronized").await;
    assert!(tokio::task::block_in_place(|| pair.primary.stop("fast")).has_stopped);
    pair.standby.promote().await;
    // Create the physical slot `old`, through which the former primary will replicate from the new
    // one.
    let new_primary = pair.standby.cluster();
    new_primary
        .connect("postgres")
        .await
        .run("SELECT pg_create_physical_replication_slot('old', true)")
        .await;

    // Restart the former primary as a standby. It still has the relay's old slot.
    std::fs::write(pair.primary.data_directory().join("standby.signal"), "").unwrap();
    let conninfo = format!("--primary_conninfo={}", new_primary.url("postgres"));
    pair.primary
        .start_again_with(&[&conninfo, "--primary_slot_name=old", "--hot_standby_feedback=on"])
        .await;

    // The relay drops a stale slot only so that PostgreSQL can create a synchronized copy in its
    // place. While `sync_replication_slots` is off, that would not happen, so the relay only
    // reports the slot.
    let is_stale = |status: &serde_json::Value| status["monitor"]["standbys"][0]["copy"] == "stale";
    relay.wait_status("a stale slot", is_stale).await;
    assert_eq!(relay.metric("pgoutbox_slot_unsynchronized_standbys", &[]).await, Some(1.0));
    let checked = tokio::task::block_in_place(|| Relay::command(&pair.settings, "check", &[]));
    assert!(
        String::from_utf8_lossy(&checked.stdout)
            .contains("on that standby: `SELECT pg_drop_replication_slot("),
        "{checked:?}"
    );

    pair.primary
        .cluster()
        .connect("postgres")
        .await
        .alter_system("sync_replication_slots", "on")
        .await;
    relay.wait_for_log(&["dropped the former primary's slot"]).await;
    relay.wait_status("no stale slot", |status| !is_stale(status)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_primary_is_reported_when_streaming_and_when_polling() {
    let pair = FailoverPair::start().await;
    let mut relay = Relay::streaming(&pair.settings).await;
    pair.wait_for_slot_copy(&relay, "synchronized").await;
    assert_eq!(relay.metric("pgoutbox_other_primaries", &[]).await, Some(0.0));
    pair.standby.promote().await;

    let polling = pair.settings.clone().with("source.postgres.mode", "table").with_free_http_port();
    let assert_reported = async |relay: &mut Relay, settings: &Settings| {
        let is_primary =
            |status: &serde_json::Value| status["monitor"]["standbys"][0]["copy"] == "primary";
        relay.wait_status("a second primary", is_primary).await;
        assert_eq!(relay.metric("pgoutbox_other_primaries", &[]).await, Some(1.0));
        let checked = tokio::task::block_in_place(|| Relay::command(settings, "check", &[]));
        let printed = String::from_utf8_lossy(&checked.stdout);
        assert!(printed.contains("is also a primary"), "{checked:?}");
    };
    assert_reported(&mut relay, &pair.settings).await;

    relay.terminate().await;
    // Add the columns that polling needs.
    let columns = "ALTER TABLE outbox ADD seq bigint GENERATED BY DEFAULT AS IDENTITY, \
                   ADD xid xid8 DEFAULT pg_current_xact_id()";
    pair.database.sql().run(columns).await;
    Relay::init(&polling, &pair.database.admin_url());
    assert_reported(&mut Relay::streaming(&polling).await, &polling).await;
}
