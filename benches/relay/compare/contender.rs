//! Defines the *contenders*, which are the programs that `make compare` measures, and starts and stops them for its
//! scenarios. A [`Job`] names the table, slot and topics of one run.

use serde_json::json;

use super::debezium::{Debezium, Tuning};
use super::producer;
use super::stage::{Job, Stage};
use crate::child::Client;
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
    Streaming,
    /// The build that `BENCH_OLD` names.
    Old,
    Debezium(Tuning),
    /// A typical handwritten loop that selects, sends and marks rows.
    Loop,
    /// pgoutbox with the `null` sink, which shows how much the walsender can deliver.
    NoBroker,
    /// `pg_recvlogical`, which discards what it reads.
    Recvlogical,
    /// This many librdkafka producers that generate their events, which shows how much the Kafka client can deliver.
    Producers(usize),
}

/// Every contender, with its name for `BENCH_CONTENDERS` and its title in tables and charts.
const ALL: [(Contender, &str, &str); 12] = [
    (Contender::Pgoutbox, "pgoutbox", "pgoutbox"),
    (Contender::OneProducer, "single", "pgoutbox, `max_producers: 1`"),
    (Contender::SmallWindow, "small", "pgoutbox, small window"),
    (Contender::Streaming, "stream", "pgoutbox, `large_transactions: stream`"),
    (Contender::Old, "old", "pgoutbox, `BENCH_OLD`"),
    (Contender::Debezium(Tuning::Tuned), "tuned", "Debezium, tuned"),
    (Contender::Debezium(Tuning::Default), "default", "Debezium, default"),
    (Contender::Loop, "loop", "Polling loop"),
    (Contender::Producers(1), "producer", "librdkafka, no database"),
    (Contender::Producers(8), "producers", "librdkafka, 8 producers, no database"),
    (Contender::NoBroker, "null", "pgoutbox, no broker"),
    (Contender::Recvlogical, "pg_recvlogical", "`pg_recvlogical`"),
];

/// A contender that has been started.
pub(super) enum Running<'a> {
    Relay(Relay),
    /// A shared Kafka Connect worker, and the name of this run's connector in it.
    Connector(&'a Debezium, String),
    /// The polling loop or the bare producers.
    Client(Client),
}

impl Contender {
    /// Returns the contenders that `BENCH_CONTENDERS` names, by default all. The old build also needs `BENCH_OLD`.
    pub(super) fn chosen() -> impl Iterator<Item = Self> {
        let names = std::env::var("BENCH_CONTENDERS").ok();
        let chosen = ALL.into_iter().filter(move |(contender, name, _)| {
            let is_named =
                names.as_ref().is_none_or(|list| list.split(',').any(|listed| listed == *name));
            is_named && (*contender != Self::Old || old_build().is_some())
        });
        chosen.map(|(contender, ..)| contender)
    }

    /// Returns the selected contenders in their order for repetition number `round`. Each round starts with another one,
    /// because a run's cost depends on its position.
    pub(super) fn in_round(round: usize) -> impl Iterator<Item = Self> {
        let mut order: Vec<_> = Self::chosen().collect();
        let first = round % order.len();
        order.rotate_left(first);
        order.into_iter()
    }

    pub(super) fn publishes(self) -> bool {
        !matches!(self, Self::NoBroker | Self::Recvlogical)
    }

    /// Returns whether the contender takes part in the scenarios with a constant rate, and in those with a crash.
    pub(super) fn runs_live(self) -> bool {
        self.publishes() && !matches!(self, Self::SmallWindow | Self::Streaming)
    }

    pub(super) fn reads(self) -> bool {
        !matches!(self, Self::Producers(_))
    }

    pub(super) fn name(self) -> &'static str {
        let (name, _) = self.names();
        name
    }

    pub(super) fn title(self) -> &'static str {
        let (_, title) = self.names();
        title
    }

    fn names(self) -> (&'static str, &'static str) {
        ALL.iter().find(|(it, ..)| *it == self).map(|(_, name, title)| (*name, *title)).unwrap()
    }

    /// Returns a substring of the command lines of the PostgreSQL processes that serve this contender.
    pub(super) fn server_processes(self, fixture: &Stage) -> String {
        // A backend's title has its role and its database, and the relay's role is named after the database.
        let role = fixture.bench.database.name();
        match self {
            Self::Loop => format!("postgres: {role} {role}"),
            _ => format!("postgres: walsender postgres {role}"),
        }
    }

    /// Runs `pgoutbox init` if the contender is a variant of pgoutbox. The others need no preparation.
    pub(super) fn prepare(self, fixture: &Stage, job: &Job) {
        if matches!(
            self,
            Self::Pgoutbox
                | Self::OneProducer
                | Self::SmallWindow
                | Self::Streaming
                | Self::Old
                | Self::NoBroker
        ) {
            let arguments = ["--url", &fixture.bench.database.admin_url(), "--existing", "skip"];
            let output = Relay::command(&self.settings(fixture, job), "init", &arguments);
            assert!(output.status.success(), "{output:?}");
        }
    }

    /// Starts the contender on `job`. Panics for `pg_recvlogical`, which the backlog scenarios run to completion themselves.
    pub(super) async fn start<'a>(self, fixture: &'a Stage, job: &Job) -> Running<'a> {
        match self {
            Self::Debezium(tuning) => {
                let worker = fixture.worker(tuning);
                worker.create(&tuning.connector(&fixture.bench, job)).await;
                Running::Connector(worker, job.slot.clone())
            }
            Self::Loop => {
                let url = fixture.bench.database.relay_url();
                Running::Client(Client::start(
                    "loop",
                    &[&url, &job.brokers, &job.topic(), &job.table],
                ))
            }
            Self::Producers(count) => Running::Client(producer::start(job, count)),
            Self::Recvlogical => unreachable!("it runs to its end by itself"),
            _ => Running::Relay(Relay::start(&self.settings(fixture, job))),
        }
    }

    /// Returns the settings of this variant of pgoutbox. Its records have the same headers as Debezium's.
    fn settings(self, fixture: &Stage, job: &Job) -> Settings {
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
        } else if self == Self::Streaming {
            settings = settings.with("source.postgres.large_transactions", "stream");
        } else if self == Self::Old {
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
            Self::Client(client) => client.pid(),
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
            Self::Connector(worker, name) => worker.delete(&name).await,
            Self::Client(client) => drop(client.finish().await),
        }
    }
}
