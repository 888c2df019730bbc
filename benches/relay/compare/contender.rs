//! Defines the contenders, and starts and stops them for the scenarios of `make compare`.

use serde_json::json;

use super::debezium::{Debezium, Tuning};
use super::producer;
use super::stage::{Fixture, Job};
use crate::child::ChildProcess;
use crate::run::old_build;
use crate::support::{Relay, Settings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contender {
    Pgoutbox,
    /// pgoutbox with `max_producers: 1`.
    OneProducer,
    /// pgoutbox with a third of the default window.
    SmallWindow,
    /// pgoutbox with `large_transactions: stream`.
    StreamsLargeTransactions,
    /// pgoutbox with `prevent_duplicates: false`.
    AllowsDuplicates,
    /// The older pgoutbox executable that the variable `BENCH_OLD` names.
    OldBuild,
    /// Debezium, with its default settings, with settings for throughput and latency, or in its
    /// exactly-once mode.
    Debezium(Tuning),
    /// A typical handwritten loop that selects, sends and marks rows.
    PollingLoop,
    /// pgoutbox with the `null` sink, which shows how much the walsender can deliver.
    NoBroker,
    /// `pg_recvlogical`, which discards what it reads.
    Recvlogical,
    /// This many librdkafka producers that generate their events, which shows how much the Kafka
    /// client can deliver.
    BareProducers(usize),
}

/// The contenders of the general scenarios, with their names for `BENCH_CONTENDERS` and their
/// titles in tables and charts.
const SELECTABLE: [(Contender, &str, &str); 12] = [
    (Contender::Pgoutbox, "pgoutbox", "pgoutbox"),
    (Contender::OneProducer, "single", "pgoutbox, `max_producers: 1`"),
    (Contender::SmallWindow, "small", "pgoutbox, small window"),
    (Contender::StreamsLargeTransactions, "stream", "pgoutbox, `large_transactions: stream`"),
    (Contender::OldBuild, "old", "pgoutbox, `BENCH_OLD`"),
    (Contender::Debezium(Tuning::Tuned), "tuned", "Debezium, tuned"),
    (Contender::Debezium(Tuning::Default), "default", "Debezium, default"),
    (Contender::PollingLoop, "loop", "Polling loop"),
    (Contender::BareProducers(1), "producer", "librdkafka, no database"),
    (Contender::BareProducers(8), "producers", "librdkafka, 8 producers, no database"),
    (Contender::NoBroker, "null", "pgoutbox, no broker"),
    (Contender::Recvlogical, "pg_recvlogical", "`pg_recvlogical`"),
];

/// The names and titles of the contenders that take part only in a scenario of their own.
const SPECIAL: [(Contender, &str, &str); 2] = [
    (Contender::AllowsDuplicates, "repeating", "pgoutbox, `prevent_duplicates: false`"),
    (Contender::Debezium(Tuning::ExactlyOnce), "exactly-once", "Debezium, tuned, exactly-once"),
];

/// A contender that has been started.
pub(super) enum Running<'a> {
    Relay(Relay),
    /// A shared Kafka Connect worker, and the name of this run's connector in it.
    Connector(&'a Debezium, String),
    /// The polling loop or the bare producers.
    Child(ChildProcess),
}

impl Contender {
    /// Returns the contenders that `BENCH_CONTENDERS` names, by default all. The old build also
    /// needs `BENCH_OLD`.
    pub(super) fn selected() -> impl Iterator<Item = Self> {
        let names = std::env::var("BENCH_CONTENDERS").ok();
        let chosen = SELECTABLE.into_iter().filter(move |(contender, name, _)| {
            let is_named =
                names.as_ref().is_none_or(|list| list.split(',').any(|listed| listed == *name));
            is_named && (*contender != Self::OldBuild || old_build().is_some())
        });
        chosen.map(|(contender, ..)| contender)
    }

    /// Returns the selected contenders in their order for repetition number `round`. Each round
    /// starts with a different contender, because a contender's results depend on whether it
    /// runs early or late in a round.
    pub(super) fn ordered_for_round(round: usize) -> impl Iterator<Item = Self> {
        let mut order: Vec<_> = Self::selected().collect();
        let first = round % order.len();
        order.rotate_left(first);
        order.into_iter()
    }

    pub(super) fn sends_to_kafka(self) -> bool {
        !matches!(self, Self::NoBroker | Self::Recvlogical)
    }

    /// Returns whether the contender takes part in the scenarios with a constant rate, and in those
    /// with a crash.
    pub(super) fn runs_with_live_traffic(self) -> bool {
        self.sends_to_kafka() && !matches!(self, Self::SmallWindow | Self::StreamsLargeTransactions)
    }

    pub(super) fn reads_database(self) -> bool {
        !matches!(self, Self::BareProducers(_))
    }

    pub(super) fn name(self) -> &'static str {
        let (name, _) = self.name_and_title();
        name
    }

    pub(super) fn title(self) -> &'static str {
        let (_, title) = self.name_and_title();
        title
    }

    fn name_and_title(self) -> (&'static str, &'static str) {
        let mut all = SELECTABLE.into_iter().chain(SPECIAL);
        let (_, name, title) = all.find(|(it, ..)| *it == self).unwrap();
        (name, title)
    }

    /// Returns a substring of the command lines of the PostgreSQL processes that serve this
    /// contender.
    pub(super) fn server_process_pattern(self, fixture: &Fixture) -> String {
        // A backend's process title is `postgres: [walsender] ROLE DATABASE`. The polling loop logs
        // in with a role that is named after the database, and the other contenders log in
        // as `postgres`.
        let database = fixture.bench.database.name();
        match self {
            Self::PollingLoop => format!("postgres: {database} {database}"),
            _ => format!("postgres: walsender postgres {database}"),
        }
    }

    /// Runs `pgoutbox init` if the contender is a variant of pgoutbox. The others need no
    /// preparation.
    pub(super) fn prepare(self, fixture: &Fixture, job: &Job) {
        if matches!(
            self,
            Self::Pgoutbox
                | Self::OneProducer
                | Self::SmallWindow
                | Self::StreamsLargeTransactions
                | Self::AllowsDuplicates
                | Self::OldBuild
                | Self::NoBroker
        ) {
            let arguments = ["--url", &fixture.bench.database.admin_url(), "--existing", "skip"];
            let output = Relay::command(&self.settings(fixture, job), "init", &arguments);
            assert!(output.status.success(), "{output:?}");
        }
    }

    /// Starts the contender on `job`. Panics for `pg_recvlogical`, which the backlog scenarios run
    /// to completion themselves.
    pub(super) async fn start<'a>(self, fixture: &'a Fixture, job: &Job) -> Running<'a> {
        match self {
            Self::Debezium(tuning) => {
                let worker = fixture.worker(tuning).await;
                worker.create_connector(&tuning.connector_config(&fixture.bench, job)).await;
                // The connector is named after the job's slot.
                Running::Connector(worker, job.slot.clone())
            }
            Self::PollingLoop => {
                let url = fixture.bench.database.relay_url();
                Running::Child(ChildProcess::start(
                    "loop",
                    &[&url, &job.brokers, &job.topic(), &job.table],
                ))
            }
            Self::BareProducers(count) => Running::Child(producer::start(job, count)),
            Self::Recvlogical => unreachable!("it runs to its end by itself"),
            _ => Running::Relay(Relay::start(&self.settings(fixture, job))),
        }
    }

    /// Returns the settings of this variant of pgoutbox. Its records have the same headers as
    /// Debezium's.
    fn settings(self, fixture: &Fixture, job: &Job) -> Settings {
        let sink = match self {
            Self::NoBroker => json!({"null": {}}),
            Self::OneProducer => json!({"kafka": {"brokers": job.brokers, "max_producers": 1}}),
            _ => json!({"kafka": {"brokers": job.brokers}}),
        };
        let mut settings = Settings::new(&fixture.bench.database, &job.topics)
            .with("source.postgres.url", fixture.database_url(job))
            .with("source.postgres.slot", job.slot.as_str())
            .with("source.postgres.publication", job.table.as_str())
            .with("source.postgres.tables", json!([format!("public.{}", job.table)]))
            .with("sinks.events", sink);
        if self == Self::SmallWindow {
            let window = json!({"events": 5000, "bytes": "5MiB"});
            settings = settings.with("source.postgres.window", window);
        } else if self == Self::StreamsLargeTransactions {
            settings = settings.with("source.postgres.large_transactions", "stream");
        } else if self == Self::AllowsDuplicates {
            settings = settings.with("sinks.events.kafka.prevent_duplicates", false);
        } else if self == Self::OldBuild {
            settings.program = old_build().unwrap();
        }
        settings
    }
}

impl Running<'_> {
    pub(super) fn pid(&self) -> u32 {
        match self {
            Self::Relay(relay) => relay.pid(),
            Self::Connector(worker, _) => worker.pid(),
            Self::Child(client) => client.pid(),
        }
    }

    /// Stops the contender. For pgoutbox, it also prints what the log says about the producer pool.
    pub(super) async fn stop(self) {
        match self {
            Self::Relay(mut relay) => {
                relay.terminate().await;
                for line in relay.whole_log().lines() {
                    if line.contains("producer pool") {
                        println!("#   {line}");
                    }
                }
            }
            Self::Connector(worker, name) => worker.delete_connector(&name).await,
            Self::Child(client) => drop(client.finish().await),
        }
    }
}
