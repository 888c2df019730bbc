//! Compares the outbox tables with the topics that their events go to (`pgoutbox verify`). It only reads.
//!
//! First comes what the relay says of itself, then the rows, and the topics last: so whatever counted as published by then has to
//! be there. Where a row belongs is asked of the relay's own routes. An event that is not there is judged by its receipts,
//! because an earlier configuration may have sent it elsewhere.

mod encoding;
mod sinks;
mod compared;
mod setup;
mod rows;
mod lanes;
mod groups;
mod resend_scope;
mod elsewhere;
mod report;
mod records;
mod whereabouts;
mod record_check;
mod receipts;
pub mod migration;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use self::compared::{ComparedEvent, ComparedEvents, MOST, id_hash, identity};
pub use self::elsewhere::{EarlierDestination, ElsewhereResult, EventsElsewhere};
pub(super) use self::encoding::bare_id;
use self::groups::EventGroups;
use self::lanes::{ComparedTopic, PartitionTable};
pub use self::report::{AbsentEvents, Deviation, MissingCauses, VerifyExample, VerifyReport};
use self::rows::{ComparedRow, ComparedTable, RelayNotes};
use self::sinks::{CLIENT, kafka_sinks, literal_topic, topic_logs};
use super::check::compacted;
use super::connection;
use crate::config::{Config, PostgresConfig, RouteConfig, TemplatePart, TimestampConfig};
use crate::net::registry;
use crate::outbox::Transaction;
use crate::postgres::client::functions::parse_time;
use crate::postgres::client::{Settings, SqlSession};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;
use crate::routing::{Destination, EventPlace, Placed, RESENT, Router, TARGET};
use crate::sink::kafka::log::{TopicLogs, TopicRecord, WantedHeaders};
use crate::sink::start::literal_destinations;

/// What is compared: events that were written in this time, of one topic or of all.
#[derive(Clone, Debug, Default)]
pub struct VerifyWish {
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub topic: Option<String>,
}

struct Comparison<'a> {
    config: &'a Config<PostgresConfig>,
    session: &'a SqlSession,
    wish: &'a VerifyWish,
    began: Timestamp,
    router: Router,
    notes: Arc<RelayNotes>,
    tables: Vec<ComparedTable>,
    /// By the index of their sink.
    logs: HashMap<usize, TopicLogs>,
    headers: WantedHeaders,
    has_row_times: bool,
    partitions: PartitionTable,
    events: ComparedEvents,
    groups: EventGroups,
    /// Records of which no row is known yet.
    strange: Vec<(ComparedTopic, TopicRecord, u64)>,
    /// Everything is read once more for each further share of the events.
    is_first: bool,
    /// Topics whose records do not say which event they are.
    nameless: BTreeSet<Arc<str>>,
    report: VerifyReport,
}

/// An open session and the events to compare.
pub struct VerifyPlan {
    session: SqlSession,
    wish: VerifyWish,
}

/// Connects and resolves the time range.
pub async fn plan(
    config: &Config<PostgresConfig>,
    since: Option<&str>,
    until: Option<&str>,
    topic: Option<String>,
) -> Result<VerifyPlan, Failure> {
    let session = connection::to_state(config, &Settings::of(config)?, "pgoutbox verify").await?;
    let since = parse_time(&session, since).await?;
    let until = parse_time(&session, until).await?;
    Ok(VerifyPlan { session, wish: VerifyWish { since, until, topic } })
}

/// Compares; `tell` hears what it does, and how much of that is done.
pub async fn verify(
    config: &Config<PostgresConfig>,
    VerifyPlan { session, wish }: &VerifyPlan,
    tell: &mut dyn FnMut(&str, f64),
) -> Result<VerifyReport, Failure> {
    config.source.slot.as_deref().ok_or_else(|| {
        Failure::configuration(
            "`verify` requires `source.postgres.slot` to determine which events are published",
        )
    })?;
    let logs = topic_logs(config).await?;
    // Records are matched by their encoded keys.
    let mut encoding = config.clone();
    Box::pin(registry::load(&mut encoding.routes, registry::LoadPurpose::Command)).await?;
    let began = Timestamp::now();
    let router = Router::new(&encoding);
    let notes = RelayNotes::read(session, config).await?;
    let span = (wish.since, wish.until);
    let tables = ComparedTable::all(session, config, &router, &notes, span).await?;
    if let Some(table) = tables.iter().find(|it| !it.has_time && span != (None, None)) {
        let message = format!("table `{}` has no creation time column", table.name());
        return Err(Failure::fixable(message).fix("omit `--since` and `--until`"));
    }
    let ids: BTreeSet<_> = config.routes.iter().filter_map(RouteConfig::id_header).collect();
    let comparison = Comparison {
        config,
        session,
        wish,
        began,
        router,
        notes: Arc::new(notes),
        tables,
        logs,
        headers: WantedHeaders {
            ids: ids.into_iter().map(str::to_owned).collect(),
            marks: vec![RESENT, TARGET],
        },
        has_row_times: has_row_times(config),
        partitions: PartitionTable::default(),
        events: ComparedEvents::new(MOST),
        groups: EventGroups::default(),
        strange: Vec::new(),
        is_first: true,
        nameless: BTreeSet::new(),
        report: VerifyReport::default(),
    };
    comparison.run(tell).await
}

fn identity_of(place: &EventPlace) -> u64 {
    let EventPlace { sink, destination, key, header_id, .. } = place;
    identity(
        usize::from(sink.0),
        &destination.name(),
        key.as_deref(),
        &encoding::bare_id(header_id),
    )
}

/// Whether a record is never much older than its row.
fn has_row_times(config: &Config<PostgresConfig>) -> bool {
    config.routes.iter().all(|route| match &route.message.timestamp {
        TimestampConfig::Commit | TimestampConfig::Broker => true,
        TimestampConfig::Column { column, .. } => {
            matches!(&*column.parts, [TemplatePart::Placeholder(name, _)] if name == "created_at")
        }
    })
}

impl Comparison<'_> {
    async fn run(mut self, tell: &mut dyn FnMut(&str, f64)) -> Result<VerifyReport, Failure> {
        self.add_named_topics()?;
        loop {
            self.read_rows(tell).await?;
            self.events.complete();
            if self.is_first {
                self.find_compacted().await?;
            }
            let nameless = &self.nameless;
            let mut topics = self.partitions.topics();
            topics.retain(|topic| !nameless.contains(&topic.name));
            for topic in topics {
                self.read_topic(&topic, tell).await?;
            }
            Box::pin(self.consult_receipts(tell)).await?;
            let report = &mut self.report;
            let partitions = &self.partitions;
            let is_more = self.events.judge(&partitions.kept, |event, verdict| {
                report.take(event, verdict, partitions);
            });
            self.is_first = false;
            if !is_more {
                break;
            }
        }
        self.name_examples(tell).await?;
        let table_names: Vec<_> = self.tables.iter().map(ComparedTable::name).collect();
        self.report.finish(&self.groups, &table_names);
        self.add_notes();
        Ok(self.report)
    }

    /// Those that are there whether or not a row goes there, and those of dead letters, whichever topic they were for.
    fn add_named_topics(&mut self) -> Result<(), Failure> {
        let routes = self.config.routes.iter();
        let dead_letters: Vec<String> =
            routes.filter_map(|it| literal_topic(it.dead_letter()?)).collect();
        for (sink, logs) in &self.logs {
            let mut names = literal_destinations(&self.config.generic(), *sink);
            if let Some(wanted) = &self.wish.topic {
                names.retain(|name| dead_letters.contains(name));
                names.push(wanted.clone());
            }
            for name in names.into_iter().filter(|name| logs.partitions(name) > 0) {
                let topic = ComparedTopic { sink: *sink, name: name.into() };
                self.partitions.lane(&topic, 0, logs);
            }
        }
        match &self.wish.topic {
            Some(topic) if self.logs.values().all(|logs| logs.partitions(topic) == 0) => {
                Err(Failure::fixable(format!(
                    "topic `{topic}` does not exist or access to it is denied"
                )))
            }
            _ => Ok(()),
        }
    }

    async fn find_compacted(&mut self) -> Result<(), Failure> {
        for (sink, kafka) in kafka_sinks(self.config) {
            let topics = self.partitions.topics().into_iter().filter(|topic| topic.sink == sink);
            let names = topics.map(|topic| topic.name.to_string()).collect();
            for name in compacted(kafka, CLIENT, names).await? {
                self.partitions.compact(&ComparedTopic { sink, name: name.into() });
            }
        }
        Ok(())
    }

    async fn read_rows(&mut self, tell: &mut dyn FnMut(&str, f64)) -> Result<(), Failure> {
        for (index, table) in std::mem::take(&mut self.tables).into_iter().enumerate() {
            let what = format!("reading `{}`", table.name());
            let session = self.session;
            let notes = Arc::clone(&self.notes);
            let take = |row| self.take_row(index, &row).map(|()| true);
            table.each(session, &notes, &mut |done| tell(&what, done), take).await?;
            self.tables.push(table);
        }
        Ok(())
    }

    fn take_row(&mut self, table: usize, row: &ComparedRow) -> Result<(), Failure> {
        let placed = self.router.place(&row.event, &Transaction::default());
        let (place, topic) = match placed {
            Placed::At(place) => match self.topic(&place) {
                Some(topic) => (place, topic),
                None => return Ok(()),
            },
            Placed::Dropped => {
                self.report.absent.dropped += u64::from(self.is_first);
                return Ok(());
            }
            Placed::Nowhere => {
                self.report.absent.add(row.doing, u64::from(self.is_first));
                return Ok(());
            }
        };
        let Some(logs) = self.logs.get(&topic.sink) else { return Ok(()) };
        let identity = identity_of(&place);
        let EventPlace { id, header_id, key, partition, ordering_key, .. } = place;
        let of_key = || logs.partition_of(&topic.name, key.as_ref().unwrap_or(&id));
        let lane = self.partitions.lane(&topic, partition.unwrap_or_else(of_key), logs);
        let created = row.written.map(Timestamp::from_micros).or_else(|| row.event.receipt_time());
        let event = ComparedEvent {
            place: row.place,
            written: row.written.unwrap_or(i64::MIN),
            doing: row.doing,
            is_blank: row.is_blank,
            receipt: ReceiptKey::new(&id, created),
            id_hash: id_hash(&bare_id(&header_id)),
            group: self.groups.add(table, &row.event),
            evidence: row.evidence,
            ..ComparedEvent::new(identity, ordering_key, lane)
        };
        if self.events.add(event) {
            return Ok(());
        }
        let key = String::from_utf8_lossy(key.as_deref().unwrap_or_default()).into_owned();
        Err(Failure::definite(format!(
            "too many events to compare for key `{key}` and keys with a similar hash"
        ))
        .fix("use a shorter time range, such as `--since 2h`"))
    }

    /// The event's topic, if it is to be compared.
    fn topic(&mut self, place: &EventPlace) -> Option<ComparedTopic> {
        let sink = usize::from(place.sink.0);
        let Destination::Topic(name) = &place.destination else {
            let name = self.config.sinks.get(sink).map(|(name, _)| name.clone())?;
            *self.report.not_read.entry(name).or_default() += u64::from(self.is_first);
            return None;
        };
        if !self.logs.contains_key(&sink)
            || self.wish.topic.as_ref().is_some_and(|it| **it != **name)
        {
            return None;
        }
        let route = self.config.routes.get(usize::from(place.route.0))?;
        if route.id_header().is_none() {
            self.nameless.insert(Arc::clone(name));
            return None;
        }
        Some(ComparedTopic { sink, name: Arc::clone(name) })
    }

    /// Reads the tables once more for what is only known by a hash.
    async fn name_examples(&mut self, tell: &mut dyn FnMut(&str, f64)) -> Result<(), Failure> {
        let Self { report, router, tables, notes, session, .. } = self;
        let mut unnamed = report.unnamed();
        for table in tables {
            if unnamed.is_empty() {
                break;
            }
            let what = format!("looking up event IDs in `{}`", table.name());
            let take = |row: ComparedRow| {
                let Placed::At(place) = router.place(&row.event, &Transaction::default()) else {
                    return Ok(true);
                };
                let identity = identity_of(&place);
                if unnamed.remove(&identity) {
                    report.name(identity, &place);
                }
                Ok(!unnamed.is_empty())
            };
            table.each(session, notes, &mut |done| tell(&what, done), take).await?;
        }
        Ok(())
    }

    fn add_notes(&mut self) {
        let topics = self.partitions.topics().into_iter();
        self.report.topics = topics.map(|topic| topic.name.to_string()).collect();
        let exists = |topic: &ComparedTopic| {
            self.logs.get(&topic.sink).is_some_and(|logs| logs.partitions(&topic.name) > 0)
        };
        let absent = self.partitions.topics().into_iter().filter(|topic| !exists(topic));
        let absent = absent
            .map(|it| format!("topic `{}` does not exist or access to it is denied", it.name));
        let nameless = self.nameless.iter().map(|topic| {
            format!(
                "topic `{topic}` was not verified: its records have no event ID header; add one \
                 to its route: `headers: {{id: '${{id}}'}}`"
            )
        });
        let unordered = self.tables.iter().filter(|table| !table.has_order).map(|table| {
            format!(
                "event order was not verified for `{}`: no column records insertion order",
                table.name()
            )
        });
        self.report.notes = absent.chain(nameless).chain(unordered).collect();
    }
}
