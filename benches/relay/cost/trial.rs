//! Provides the server, the outboxes and the relays of one measurement of `cost/…`.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::meter::Meter;
use crate::common::process::command;
use crate::load::{SEQ_AND_XID_COLUMNS, create_table_sql_with, selected_server};
use crate::run::old_build;
use crate::support::{Database, PrivatePostgres, Relay, Settings, Sql, wait_while_progressing};

/// A payload of a few bytes. A larger one would hide the relay's costs behind the application's.
pub(super) const SMALL_PAYLOAD_SQL: &str = "jsonb_build_object('n', n)";
/// An ordering key that no other row has.
pub(super) const UNIQUE_KEY_SQL: &str = "n";

/// The program whose costs a trial measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contender {
    /// Plain SQL or `pg_recvlogical`, which does the least that the job needs.
    Baseline,
    CurrentBuild,
    OldBuild,
}

/// One measurement of one contender, on a server that nothing else uses.
pub(super) struct Trial {
    contender: Contender,
    admin: Sql,
    pub(super) postgres: PrivatePostgres,
}

impl Trial {
    pub(super) async fn start(contender: Contender) -> Self {
        let settings = [
            ("shared_preload_libraries", "pg_stat_statements"),
            // An evicted entry would take its counts with it.
            ("pg_stat_statements.max", "20000"),
            ("shared_buffers", "256MB"),
            ("wal_level", "logical"),
            ("max_connections", "300"),
            ("max_replication_slots", "50"),
            ("max_wal_senders", "50"),
            // These two would make a result depend on when a vacuum or a checkpoint happens.
            ("autovacuum", "off"),
            ("full_page_writes", "off"),
        ];
        let postgres = PrivatePostgres::start(selected_server(), &settings).await;
        let admin = postgres.cluster().connect("postgres").await;
        admin.run("CREATE EXTENSION pg_stat_statements").await;
        Self { contender, admin, postgres }
    }

    pub(super) fn is_baseline(&self) -> bool {
        self.contender == Contender::Baseline
    }

    pub(super) async fn start_meter(&self) -> Meter<'_> {
        Meter::start(&self.postgres, &self.admin).await
    }

    /// Creates a database with the table `outbox`.
    pub(super) async fn create_outbox(&self) -> Outbox {
        self.create_outbox_with(/* extra_columns */ "").await
    }

    /// Creates a database whose `outbox` has `extra_columns`, which begins with a comma.
    pub(super) async fn create_outbox_with(&self, extra_columns: &str) -> Outbox {
        let database = Database::create_on(&self.postgres.cluster(), "cost").await;
        let columns = format!("{SEQ_AND_XID_COLUMNS}{extra_columns}");
        database.sql().run(&create_table_sql_with("outbox", &columns)).await;
        // The meter would count the parallel workers of the administrator's queries.
        database.sql().run("SET max_parallel_workers_per_gather = 0").await;

        let mut settings = Settings::stdout(&database);
        match self.contender {
            // The baseline uses the relay's role, so that the meter counts it, but it needs more
            // privileges.
            Contender::Baseline => {
                self.admin.run(&format!("ALTER ROLE {} SUPERUSER", database.name())).await;
            }
            Contender::CurrentBuild => {}
            Contender::OldBuild => settings.program = old_build().unwrap(),
        }
        Outbox { database, settings }
    }
}

/// A database with an outbox table, and the settings of its relay.
pub(super) struct Outbox {
    pub(super) database: Database,
    pub(super) settings: Settings,
}

impl Outbox {
    /// Changes the setting at a dotted `path`.
    pub(super) fn configure(&mut self, path: &str, value: impl Into<Value>) {
        self.settings = self.settings.clone().with(path, value);
    }

    /// Runs `pgoutbox init`, and skips any existing rows. The baseline needs that too, for its slot
    /// and its indexes.
    pub(super) fn init(&self) {
        Relay::init_skipping_rows(&self.settings, &self.database.admin_url());
    }

    /// Commits one row for each of `numbers`, in one transaction. `key` and `payload` are SQL
    /// expressions of the row's number `n`.
    pub(super) async fn insert(&self, numbers: RangeInclusive<u64>, key: &str, payload: &str) {
        let (first, last) = numbers.into_inner();
        let insert = format!(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), 'bench', ({key})::text, 'Happened', {payload}
             FROM generate_series({first}, {last}) AS n"
        );
        // Ten million rows can take longer than `Sql::run` allows.
        self.database.sql().try_run(&insert).await.unwrap();
    }

    /// Starts the relay, and does not wait for it. Its standard output is discarded, because
    /// [`Relay`] would keep each event in memory, and a release build has no `null` sink.
    pub(super) fn start_relay(&self) -> Relay {
        let mut launcher = command("sh");
        launcher.args(["-c", r#"exec "$@" >/dev/null"#, "sh"]);
        Relay::start_with_launcher(&self.settings, launcher)
    }

    /// Starts the relay, and waits until it streams or polls.
    pub(super) async fn streaming_relay(&self) -> Relay {
        let mut relay = self.start_relay();
        relay.wait_state("streaming").await;
        relay
    }
}

/// Waits until the relay has delivered at least `events` events since its start.
pub(super) async fn wait_until_delivered(relay: &mut Relay, events: u64) {
    wait_until_metric(relay, "pgoutbox_events_delivered_total", |seen| seen >= events as f64).await;
}

/// Waits until the relay's `metric` meets a `condition`. The wait has no time limit while the
/// metric changes, because a large resend takes many minutes.
pub(super) async fn wait_until_metric(
    relay: &mut Relay,
    metric: &str,
    condition: impl Fn(f64) -> bool,
) {
    wait_while_progressing(metric, async || {
        assert!(relay.exit_status().is_none(), "the relay has exited");
        match relay.metric(metric, /* labels */ &[]).await {
            Some(seen) if condition(seen) => Ok(()),
            seen => Err(seen),
        }
    })
    .await;
}
