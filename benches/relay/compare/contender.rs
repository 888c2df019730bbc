//! The programs that are compared, each started on a [`Job`].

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
    /// The usual polling loop.
    Loop,
    /// pgoutbox with the `null` sink: the limit that the walsender sets.
    NoBroker,
    Recvlogical,
    /// librdkafka with generated events: the limit that the client sets.
    Producers(usize),
}

/// Each with its name for `BENCH_CONTENDERS` and its title.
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

/// A contender at work.
pub(super) enum Running<'a> {
    Relay(Relay),
    Connector(&'a Debezium, String),
    Client(Client),
}

impl Contender {
    pub(super) fn chosen() -> impl Iterator<Item = Self> {
        let names = std::env::var("BENCH_CONTENDERS").ok();
        let chosen = ALL.into_iter().filter(move |(contender, name, _)| {
            let is_named = names.as_ref().is_none_or(|it| it.split(',').any(|it| it == *name));
            is_named && (*contender != Self::Old || old_build().is_some())
        });
        chosen.map(|(contender, ..)| contender)
    }

    /// Each round starts with another contender, because a run's cost depends on its position.
    pub(super) fn in_round(round: usize) -> impl Iterator<Item = Self> {
        let mut order: Vec<_> = Self::chosen().collect();
        let first = round % order.len();
        order.rotate_left(first);
        order.into_iter()
    }

    pub(super) fn publishes(self) -> bool {
        !matches!(self, Self::NoBroker | Self::Recvlogical)
    }

    /// Whether it runs under live traffic too, and not only on backlogs.
    pub(super) fn runs_live(self) -> bool {
        self.publishes() && !matches!(self, Self::SmallWindow | Self::Streaming)
    }

    pub(super) fn reads(self) -> bool {
        !matches!(self, Self::Producers(_))
    }

    /// Its name and its title.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        ALL.iter().find(|(it, ..)| *it == self).map(|(_, name, title)| (*name, *title)).unwrap()
    }

    /// Part of the command line of the PostgreSQL processes that serve it.
    pub(super) fn server_processes(self, stage: &Stage) -> String {
        let role = stage.bench.database.name();
        match self {
            Self::Loop => format!("postgres: {role} {role}"),
            _ => format!("postgres: walsender postgres {role}"),
        }
    }

    /// Does what an operator does once, before the first start.
    pub(super) fn prepare(self, stage: &Stage, job: &Job) {
        if matches!(
            self,
            Self::Pgoutbox
                | Self::OneProducer
                | Self::SmallWindow
                | Self::Streaming
                | Self::Old
                | Self::NoBroker
        ) {
            let arguments = ["--url", &stage.bench.database.admin_url(), "--existing", "skip"];
            let output = Relay::command(&self.settings(stage, job), "init", &arguments);
            assert!(output.status.success(), "{output:?}");
        }
    }

    pub(super) async fn start<'a>(self, stage: &'a Stage, job: &Job) -> Running<'a> {
        match self {
            Self::Debezium(tuning) => {
                let worker = stage.worker(tuning);
                worker.create(&tuning.connector(&stage.bench, job)).await;
                Running::Connector(worker, job.slot.clone())
            }
            Self::Loop => {
                let url = stage.bench.database.relay_url();
                Running::Client(Client::start(
                    "loop",
                    &[&url, &job.brokers, &job.topic(), &job.table],
                ))
            }
            Self::Producers(count) => Running::Client(producer::start(job, count)),
            Self::Recvlogical => unreachable!("it runs to its end by itself"),
            _ => Running::Relay(Relay::start(&self.settings(stage, job))),
        }
    }

    /// The defaults, with the same headers as Debezium's.
    fn settings(self, stage: &Stage, job: &Job) -> Settings {
        let sink = match self {
            Self::NoBroker => json!({"null": {}}),
            Self::OneProducer => json!({"kafka": {"brokers": job.brokers, "max_producers": 1}}),
            _ => json!({"kafka": {"brokers": job.brokers}}),
        };
        let mut settings = Settings::new(&stage.bench.database, &job.topics)
            .with("source.postgres.url", stage.database_url(job))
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

    pub(super) async fn stop(self) {
        match self {
            Self::Relay(mut relay) => {
                relay.terminate().await;
                relay
                    .whole_log()
                    .lines()
                    .filter(|it| it.contains("producer pool"))
                    .for_each(|it| println!("#   {it}"));
            }
            Self::Connector(worker, name) => worker.delete(&name).await,
            Self::Client(client) => drop(client.finish().await),
        }
    }
}
