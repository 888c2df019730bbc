//! Several servers in one connection string, of which one is the primary: another one after a failover.

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::postgres::{self, Settings as ConnectionSettings};
use pgoutbox::internals::replication::Connection;

use crate::support::{
    Database, PrivatePostgres, Proxy, Reader, Relay, Server, Settings, Topics, first_texts,
    kafka_brokers, wait_until,
};

on_postgres!(
    both_connections_find_the_server_that_is_wanted,
    a_wrong_password_is_not_tried_on_the_next_server,
    a_planned_switchover_does_not_wait_for_the_relay,
);

const PORT: &str = "SELECT current_setting('port')";

/// The ports of the servers to which the two kinds of connection lead, or why they lead to none.
async fn ports(url: &str) -> [Result<u16, String>; 2] {
    let settings = ConnectionSettings::parse(url, None).unwrap();
    let ordinary = async {
        let session = postgres::connect(&settings, "pgoutbox tests").await?;
        let row = session.query_one("asking for the port", PORT, &[]).await?;
        Ok::<u16, Failure>(row.get::<_, String>(0).parse().unwrap())
    };
    let ordinary = ordinary.await;
    let replication = tokio::task::spawn_blocking(move || {
        let mut connection = Connection::connect(&settings, "pgoutbox tests", None)?;
        let rows = connection.query("ask for the port", PORT)?;
        Ok::<u16, Failure>(rows[0][0].as_deref().unwrap().parse().unwrap())
    });
    let text = |failure: Failure| failure.to_string();
    [ordinary.map_err(text), replication.await.unwrap().map_err(text)]
}

async fn both_connections_find_the_server_that_is_wanted(server: Server) {
    let mut postgres = PrivatePostgres::start(server, &[]).await;
    let standby = postgres.start_standby(&[]).await;
    let database = Database::create_on(&postgres.cluster(), "hosts").await;
    let name = database.name();
    let end = database.wal_end().await;
    let old = postgres.cluster().port();
    let new = standby.cluster().port();
    let sql = standby.cluster().connect("postgres").await;
    wait_until("the standby to catch up", async || {
        (sql.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;

    let url = |target: &str| {
        format!("postgres://{name}:relay@127.0.0.1:{new},localhost:{old}/{name}{target}")
    };
    for (target, port) in [
        ("", old),
        ("?target_session_attrs=any", new),
        ("?target_session_attrs=read-write", old),
        ("?target_session_attrs=primary", old),
        ("?target_session_attrs=read-only", new),
        ("?target_session_attrs=standby", new),
        ("?target_session_attrs=prefer-standby", new),
    ] {
        assert_eq!(ports(&url(target)).await, [Ok(port), Ok(port)], "{target}");
    }

    postgres.kill();
    for refused in ports(&url("")).await {
        let why = refused.unwrap_err();
        let standby = format!("`127.0.0.1:{new}/{name}` is a standby");
        assert!(why.contains(&standby) && why.contains(&format!("`localhost:{old}/")), "{why}");
    }
    standby.promote().await;
    assert_eq!(ports(&url("")).await, [Ok(new), Ok(new)]);
    assert_eq!(ports(&url("?target_session_attrs=prefer-standby")).await, [Ok(new), Ok(new)]);
}

async fn a_wrong_password_is_not_tried_on_the_next_server(server: Server) {
    let database = Database::create(server, "list").await;
    let name = database.name();
    let port = database.cluster().port();
    let url = format!("postgres://{name}:hush-hush@127.0.0.1:{port},127.0.0.1:1/{name}");
    for refused in ports(&url).await {
        let why = refused.unwrap_err();
        assert!(why.contains("28P01") && !why.contains("hush"), "{why}");
    }
}

/// PostgreSQL has failover slots from 17 on. Nothing waits for the standby here, so it lacks an event that was sent.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_goes_on_at_the_new_primary_and_tells_what_that_lacks() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_successor().await;
    let database = Database::create_on(&primary.cluster(), "follows").await;
    database.sql().set("synchronized_standby_slots", "").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "follows");
    topics.create("order", 1, 1, &[]).await;
    let name = database.name();
    let old = primary.cluster().port();
    let new = standby.cluster().port();
    let url = format!("postgres://{name}:relay@127.0.0.1:{old},127.0.0.1:{new}/{name}");
    let settings = Settings::new(&database, &topics).with("source.postgres.url", url);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let there = standby.cluster().connect("postgres").await;
    let end = database.wal_end().await;
    let ready = format!(
        "SELECT 1 FROM pg_replication_slots WHERE slot_name = '{name}' AND synced AND NOT temporary
         AND pg_last_wal_replay_lsn() >= '{end}'"
    );
    wait_until("the standby to have it all", async || there.value(&ready).await).await;
    there.set("primary_conninfo", "").await;
    let deaf = "SELECT 1 WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver)";
    wait_until("a standby that hears nothing", async || there.value(deaf).await).await;
    database.insert("order", "a", 1).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);

    primary.kill();
    standby.promote().await;
    relay.wait_for_log(&["lost transactions whose events may have been published"]).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  VALUES ('order', 'a', 'happened', '{\"new\": 2}')";
    standby.cluster().connect(name).await.run(insert).await;
    reader.read_until("what the new primary has", |all| {
        first_texts(all).iter().any(|text| text.contains("new"))
    });
    assert_eq!(relay.ended(), None);
}

/// A server in shutdown waits for the relay, which has to notice although a standby is next in its list.
async fn a_planned_switchover_does_not_wait_for_the_relay(server: Server) {
    let mut primary = PrivatePostgres::start(server, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let database = Database::create_on(&primary.cluster(), "switch").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "switch");
    let name = database.name();
    let old = primary.cluster().port();
    let new = standby.cluster().port();
    let url = format!("postgres://{name}:relay@127.0.0.1:{old},127.0.0.1:{new}/{name}");
    let settings = Settings::new(&database, &topics).with("source.postgres.url", url);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;
    database.sql().run("CREATE TABLE busy (x int)").await;
    let stop = tokio::task::block_in_place(|| primary.stop("fast"));
    assert!(stop.done, "no end after {:?}", stop.took);
}

/// A primary and a standby that synchronizes slots, each behind the relay's URL; the primary through a proxy.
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
        let standby = primary.start_successor().await;
        let database = Database::create_on(&primary.cluster(), "pair").await;
        database.sql().set("synchronized_standby_slots", "").await;
        database.create_outbox().await;
        let proxy = Proxy::start(primary.cluster().port()).await;
        let name = database.name();
        let old = proxy.port();
        let new = standby.cluster().port();
        let url = format!("postgres://{name}:relay@127.0.0.1:{old},127.0.0.1:{new}/{name}");
        let settings = Settings::stdout(&database)
            .with("source.postgres.url", url)
            .with("monitor.interval", "1s");
        Relay::init(&settings, &database.admin_url());
        Self { primary, standby, database, proxy, settings }
    }

    /// A copy becomes permanent only while the primary writes.
    async fn wait_copy(&self, relay: &Relay, copy: &str) {
        wait_until(&format!("a {copy} copy"), async || {
            self.database.sql().run("SELECT pg_current_xact_id(), pg_log_standby_snapshot()").await;
            (relay.status().await?["monitor"]["standbys"][0]["copy"] == copy).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn both_relays_leave_a_frozen_primary() {
    let pair = FailoverPair::start().await;
    // Only the search for a new primary can end these sessions within the test's patience.
    let settings = pair.settings.clone().with("source.postgres.wal_sender_timeout", "10m");
    let mut first = Relay::streaming(&settings).await;
    let mut second = Relay::start(&settings.with_free_http_port());
    second.wait_state("standby").await;
    pair.wait_copy(&first, "synchronized").await;

    pair.proxy.freeze();
    pair.standby.promote().await;
    let insert =
        "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('order', 'a', 'happened')";
    pair.standby.cluster().connect(pair.database.name()).await.run(insert).await;
    wait_until("the event", async || first.printed().pop().or(second.printed().pop())).await;
    second.wait_for_log(&["is no longer the primary"]).await;
    first.wait_for_log(&["cannot stream"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_former_primarys_slot_is_reported_and_dropped() {
    let mut pair = FailoverPair::start().await;
    let mut relay = Relay::streaming(&pair.settings).await;
    pair.wait_copy(&relay, "synchronized").await;
    assert!(tokio::task::block_in_place(|| pair.primary.stop("fast")).done);
    pair.standby.promote().await;
    let new = pair.standby.cluster();
    new.connect("postgres")
        .await
        .run("SELECT pg_create_physical_replication_slot('old', true)")
        .await;
    std::fs::write(pair.primary.data_directory().join("standby.signal"), "").unwrap();
    let conninfo = format!("--primary_conninfo={}", new.url("postgres"));
    pair.primary
        .start_again_with(&[&conninfo, "--primary_slot_name=old", "--hot_standby_feedback=on"])
        .await;

    // Without synchronization, nothing would replace the slot.
    let is_stale = |status: &serde_json::Value| status["monitor"]["standbys"][0]["copy"] == "stale";
    relay.wait_status("a stale slot", is_stale).await;
    assert_eq!(relay.metric("pgoutbox_slot_unsynchronized_standbys", &[]).await, Some(1.0));
    let checked = tokio::task::block_in_place(|| Relay::command(&pair.settings, "check", &[]));
    assert!(
        String::from_utf8_lossy(&checked.stdout)
            .contains("on that standby: `SELECT pg_drop_replication_slot("),
        "{checked:?}"
    );

    pair.primary.cluster().connect("postgres").await.set("sync_replication_slots", "on").await;
    relay.wait_for_log(&["dropped the former primary's slot"]).await;
    relay.wait_status("no stale slot", |status| !is_stale(status)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_primary_is_reported_in_both_modes() {
    let pair = FailoverPair::start().await;
    let mut relay = Relay::streaming(&pair.settings).await;
    pair.wait_copy(&relay, "synchronized").await;
    assert_eq!(relay.metric("pgoutbox_other_primaries", &[]).await, Some(0.0));
    pair.standby.promote().await;

    let polling = pair.settings.clone().with("source.postgres.mode", "table").with_free_http_port();
    let is_reported = async |relay: &mut Relay, settings: &Settings| {
        let is_primary = |it: &serde_json::Value| it["monitor"]["standbys"][0]["copy"] == "primary";
        relay.wait_status("a second primary", is_primary).await;
        assert_eq!(relay.metric("pgoutbox_other_primaries", &[]).await, Some(1.0));
        let checked = tokio::task::block_in_place(|| Relay::command(settings, "check", &[]));
        let printed = String::from_utf8_lossy(&checked.stdout);
        assert!(printed.contains("is also a primary"), "{checked:?}");
    };
    is_reported(&mut relay, &pair.settings).await;
    relay.terminate().await;
    let columns = "ALTER TABLE outbox ADD seq bigint GENERATED BY DEFAULT AS IDENTITY, \
                   ADD xid xid8 DEFAULT pg_current_xact_id()";
    pair.database.sql().run(columns).await;
    Relay::init(&polling, &pair.database.admin_url());
    is_reported(&mut Relay::streaming(&polling).await, &polling).await;
}
