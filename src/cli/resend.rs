//! `pgoutbox resend`: events that were delivered are sent again, while live ones flow.
//!
//! The command counts them, and leaves the request in the relay's row in `pgoutbox.relay`. The running relay does it, or the next
//! one that runs; the command only watches.

mod progress;

use std::process::ExitCode;
use std::sync::Arc;

use clap::{ArgGroup, Args};

use self::progress::follow;
use super::parked::RelayLine;
use super::screen::{note, print};
use super::{ConfigArgs, runtime, unwritable, with_file};
use crate::check::{compacted, destinations_of, with_file as fix_with_file};
use crate::config::{Config, SinkConfig, TargetConfig, is_topic};
use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::postgres::{Settings, SqlSession, connect};
use crate::relay::desk::ParkedRequest;
use crate::replication::marker::StateFormat;
use crate::replication::marker::wal_end;
use crate::resend::{self, ResendFilter, ResendJob, ResendProgress, ResendTable, ResendTotals};
use crate::routing::{Destination, ResendTarget, Router};
use crate::timestamp::Timestamp;
use crate::unit::{counted, parse_duration};

const EXAMPLES: &str = "\
For each ordering key, the first selected event and all later events are resent, so that the key's last record
is still its newest event. Resent records carry the `pgoutbox-resent` header. Live delivery continues.

Examples:
  pgoutbox resend -c orders.yaml --key ord-17 --dry-run       # count the events
  pgoutbox resend -c orders.yaml --key ord-17
  pgoutbox resend -c orders.yaml --aggregate-type order --since '2026-01-02 03:00' --rate 500
  pgoutbox resend -c orders.yaml --since 2h --topic rebuild   # resend to another topic
  pgoutbox resend -c orders.yaml                              # show the progress of the latest resend
  pgoutbox resend -c orders.yaml --cancel";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("wanted")
    .args(["id", "key", "event_type", "aggregate_type", "since", "until", "all"])
    .multiple(true))]
pub(super) struct ResendArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Select the event with this ID; can be repeated
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    id: Vec<String>,
    /// Select events with this aggregate ID or ordering key
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Select events of this type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Select events of this aggregate type
    #[arg(long, value_name = "TYPE")]
    aggregate_type: Option<String>,
    /// Select events written at or after this time: `2026-01-02 03:04` (UTC by default), or an age such as `2h`
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select events written before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["id", "key", "event_type", "aggregate_type", "since", "until"])]
    all: bool,
    /// Resend only the selected events, not later events with the same key; not allowed for compacted topics
    #[arg(long, requires = "wanted")]
    only: bool,
    /// Resend to this topic instead of the routed one
    #[arg(long, requires = "wanted", conflicts_with = "exchange")]
    topic: Option<String>,
    /// Resend to this exchange instead of the routed one
    #[arg(long, requires = "wanted")]
    exchange: Option<String>,
    /// Override each event's routing key
    #[arg(long, value_name = "KEY", requires = "exchange")]
    routing_key: Option<String>,
    /// Rate limit, in events per second
    #[arg(long, value_name = "NUMBER", requires = "wanted", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Count the events and keys without resending
    #[arg(long, requires = "wanted")]
    dry_run: bool,
    /// Return without waiting for the resend to finish
    #[arg(long)]
    no_wait: bool,
    /// Cancel the resend in progress after it completes the current key
    #[arg(long, conflicts_with = "wanted")]
    cancel: bool,
    /// URL of the relay's HTTP endpoint [default: from `http.listen`]
    #[arg(long, value_name = "URL")]
    url: Option<String>,
}

pub(super) fn run(arguments: ResendArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let done = runtime()?.block_on(arguments.resend(&config));
    done.map(|()| ExitCode::SUCCESS).map_err(|failure| with_file(failure, &config))
}

impl ResendArgs {
    async fn resend(&self, config: &Config) -> Result<(), Failure> {
        let slot =
            config.source.slot.as_deref().ok_or_else(|| {
                Failure::configuration("`resend` requires `source.postgres.slot`")
            })?;
        let session = connect(&Settings::of(config)?, "pgoutbox resend").await?;
        StateFormat::require_current(&session, slot).await?;
        if self.cancel {
            if !resend::cancel(&session, slot).await? {
                return Err(nothing());
            }
        } else if let Some(job) = self.wanted(config, &session).await? {
            if self.dry_run {
                return Ok(());
            }
            if !resend::ask(&session, slot, &job).await? {
                return Err(refused(&session, slot).await?);
            }
        }
        let heard = self.wake(config).await;
        if !self.no_wait {
            return follow(&session, config, slot, || self.wake(config)).await;
        }
        if let Err(failure) = heard {
            let fix = failure.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
            let fix = fix_with_file(&fix, config.file.as_deref());
            note(&format!("{failure}{fix}"));
        }
        Ok(())
    }

    /// What is asked for, after its size is shown; `None` if nothing is.
    async fn wanted(
        &self,
        config: &Config,
        session: &SqlSession,
    ) -> Result<Option<ResendJob>, Failure> {
        let filter = ResendFilter {
            ids: self.id.clone(),
            key: self.key.clone(),
            event_type: self.event_type.clone(),
            aggregate_type: self.aggregate_type.clone(),
            since: moment(session, self.since.as_deref()).await?,
            until: moment(session, self.until.as_deref()).await?,
        };
        if filter == ResendFilter::default() && !self.all {
            return Ok(None);
        }
        let to = self.target(config)?;
        let mut router = Router::new(config);
        let tables = ResendTable::all(session, config, &mut router, &filter, self.only).await?;
        let mut totals = ResendTotals::default();
        for table in &tables {
            let ResendTotals { events, keys } = table.count(session).await?;
            if events > 0 && !table.has_order && !self.only {
                return Err(unordered(&table.table.name.to_string(), &table.table.name.sql()));
            }
            totals = ResendTotals { events: totals.events + events, keys: totals.keys + keys };
        }
        let ResendTotals { events, keys } = totals;
        if events == 0 {
            return Err(none(&filter, &tables));
        }
        if self.only {
            refuse_compacted(config, session, &mut router, &tables, to.as_ref()).await?;
        }
        let line =
            format!("resend      {} of {}\n", counted(events, "event"), counted(keys, "key"));
        print(&line).map_err(unwritable)?;
        Ok(Some(ResendJob {
            filter,
            only: self.only,
            to,
            rate: self.rate.and_then(|rate| usize::try_from(rate).ok()),
            asked_at: Timestamp::now(),
            lsn: wal_end(session).await.unwrap_or(Lsn::ZERO),
            events,
            keys,
            is_canceled: false,
            progress: ResendProgress::default(),
        }))
    }

    fn target(&self, config: &Config) -> Result<Option<ResendTarget>, Failure> {
        let leads =
            |is_it: fn(&TargetConfig) -> bool| config.routes.iter().any(|it| is_it(&it.target));
        match (&self.topic, &self.exchange) {
            (Some(topic), _) if !is_topic(topic.as_bytes()) => {
                Err(Failure::configuration(format!("`{topic}` is not a valid topic name")))
            }
            (Some(_), _) if !leads(|it| matches!(it, TargetConfig::Topic { .. })) => {
                Err(Failure::configuration("no route sends to a topic").fix("use `--exchange`"))
            }
            (_, Some(_)) if !leads(|it| matches!(it, TargetConfig::Exchange { .. })) => {
                Err(Failure::configuration("no route sends to an exchange").fix("use `--topic`"))
            }
            (Some(topic), _) => Ok(Some(ResendTarget::Topic(topic.clone()))),
            (_, Some(exchange)) => {
                Ok(Some(ResendTarget::Exchange(exchange.clone(), self.routing_key.clone())))
            }
            (None, None) => Ok(None),
        }
    }

    /// Has the running relay look at once. Where there is none, what is asked for waits for the next one.
    async fn wake(&self, config: &Config) -> Result<(), Failure> {
        let asked = async {
            RelayLine::new(config, self.url.as_deref())?.ask(&ParkedRequest::Resend).await
        };
        let waits = "the request stays pending until a relay is started or reloaded";
        asked.await.map(drop).map_err(|failure| failure.while_doing(waits))
    }
}

/// A time as PostgreSQL reads it, or so long ago.
pub(super) async fn moment(
    session: &SqlSession,
    text: Option<&str>,
) -> Result<Option<Timestamp>, Failure> {
    let Some(text) = text else { return Ok(None) };
    if let Some(ago) = parse_duration(text) {
        let ago = i64::try_from(ago.as_micros()).unwrap_or(i64::MAX);
        return Ok(Some(Timestamp::from_micros(Timestamp::now().as_micros().saturating_sub(ago))));
    }
    let sql = "SELECT (extract(epoch FROM $1::text::timestamptz) * 1000000)::bigint";
    let read = session.query_one(&format!("parsing the time `{text}`"), sql, &[&text]).await;
    let read = read.map_err(|failure| {
        failure
            .fix("use a timestamp or an age, such as `--since '2026-01-02 03:04'` or `--since 2h`")
    })?;
    Ok(Some(Timestamp::from_micros(read.get(0))))
}

fn nothing() -> Failure {
    Failure::definite("no resend is in progress")
        .fix("select events to resend; see `pgoutbox resend --help`")
}

fn none(filter: &ResendFilter, tables: &[ResendTable]) -> Failure {
    let by_time = filter.since.is_some() || filter.until.is_some();
    match tables.iter().find(|table| by_time && !table.has_time) {
        Some(table) => Failure::definite(format!(
            "no events match: table `{}` has no creation time column",
            table.table.name
        ))
        .fix("select events with `--id`, `--key` or `--type`"),
        None => Failure::definite("no events in the outbox tables match"),
    }
}

/// Nothing says which event of a key is the newest.
fn unordered(name: &str, sql: &str) -> Failure {
    Failure::fixable(format!("table `{name}` has no column that records insertion order")).fix(
        format!(
            "`ALTER TABLE {sql} ADD COLUMN seq bigint GENERATED BY DEFAULT AS IDENTITY`, or use \
             `--only` to resend just the selected events"
        ),
    )
}

/// Why a request was not taken.
async fn refused(session: &SqlSession, slot: &str) -> Result<Failure, Failure> {
    Ok(match resend::read(session, slot).await? {
        Some(job) => Failure::definite(format!(
            "a resend is already in progress: {} of {}",
            job.progress.sent,
            counted(job.events, "event")
        ))
        .fix(
            "show its progress with `pgoutbox resend` or cancel it with `pgoutbox resend --cancel`",
        ),
        None => Failure::fixable(format!("`pgoutbox.relay` has no relay with slot `{slot}`"))
            .fix("`pgoutbox init`"),
    })
}

/// A compacted topic would keep the old event in place of the newest of its key.
async fn refuse_compacted(
    config: &Config,
    session: &SqlSession,
    router: &mut Router,
    tables: &[ResendTable],
    to: Option<&ResendTarget>,
) -> Result<(), Failure> {
    let mut destinations = Vec::new();
    for table in tables {
        let (shape, rest) = (Arc::clone(&table.table.shape), table.rest());
        destinations
            .extend(destinations_of(session, router, &shape, &table.table.name, &rest).await?);
    }
    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let SinkConfig::Kafka(kafka) = sink else { continue };
        let topic = |(sink, destination): &(usize, Destination)| match (destination, to) {
            (Destination::Topic(_), Some(ResendTarget::Topic(topic))) if *sink == index => {
                Some(topic.clone())
            }
            (Destination::Topic(topic), _) if *sink == index => Some(topic.to_string()),
            _ => None,
        };
        let mut topics: Vec<String> = destinations.iter().filter_map(topic).collect();
        topics.sort();
        topics.dedup();
        if let Some(topic) = compacted(kafka, &format!("pgoutbox-{name}"), topics).await?.first() {
            return Err(Failure::definite(format!(
                "topic `{topic}` is compacted (`cleanup.policy`): the resent event would replace \
                 the newest event for its key"
            ))
            .fix("omit `--only` to also resend the later events of each key"));
        }
    }
    Ok(())
}
