//! Compares the outbox tables with the Kafka topics that their events go to, for `pgoutbox verify`.
//! It only reads.
//!
//! It reads the relay's stored state first, then the rows, and the topics last. Every row that the
//! state counts as processed must therefore be in its topic by the time the topic is read. An
//! event's *current topic* is the one that the configured routes choose for it. If the event is not
//! there, its receipts are consulted, because an earlier configuration may have sent it elsewhere.
//! A receipt's *disposition* holds its outcome, sink, destination and cluster.
//!
//! A row and its record are matched by their *identity*, a hash of the sink, topic, key and event
//! ID. If the events do not fit in memory, the comparison takes several *passes*. Each reads all
//! rows and records, but compares only some keys. A record without a row is *unknown*. A key is
//! *stale* if its last record repeats an older event.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `encoding` | Removes the encodings of Kafka Connect's converters, so that a record can be compared with its row |
//! | `sinks` | Connects to the Kafka sinks |
//! | `compared` | Holds the events of one pass, matches records to them, and gives each event a verdict |
//! | `setup` | Recognizes the rows that a table had before the relay was set up |
//! | `selection` | Lets `--topic` leave out an unrelated table that is under a column hold |
//! | `rows` | Reads the outbox rows, each with its status according to the stored state |
//! | `partitions` | Gives each Kafka partition a *partition index* that is unique across topics and sinks, and tracks which of their records Kafka may have deleted |
//! | `categories` | Numbers the combinations of table and aggregate type |
//! | `resend_scope` | Builds the `resend` commands that the report suggests |
//! | `elsewhere` | Counts the events that an earlier configuration sent to another destination, or dropped |
//! | `report` | Collects the mismatches of each kind (`Deviation`), and the events that rightly have no record (`AbsentEvents`) |
//! | `records` | Reads a topic, and matches its records with the events |
//! | `whereabouts` | Determines from a receipt where an event went |
//! | `record_check` | Checks that a topic has the expected records at the offsets that receipts name |
//! | `receipts` | Looks up the receipts of the processed events that have no record |
//! | `migration` | Compares Debezium's records with those that the relay would send, for `verify --migration` |

mod encoding;
mod sinks;
mod compared;
mod setup;
mod selection;
mod rows;
mod partitions;
mod categories;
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

use pgoutbox_config::{Config, PostgresConfig, RouteConfig, TemplatePart, TimestampConfig};
use pgoutbox_net::registry;
use pgoutbox_outbox::Transaction;
use pgoutbox_postgres_client::functions::parse_time;
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;
use pgoutbox_routing::{
    Destination, Located, MessageLocation, ORIGINAL_TARGET_HEADER, RESENT_HEADER, Router,
};
use pgoutbox_sink::start::literal_destinations;
use pgoutbox_sink_kafka::log::{TopicLogs, TopicRecord, WantedHeaders};

use self::categories::EventCategories;
use self::compared::{ComparedEvent, ComparedEvents, MAX_EVENTS_IN_MEMORY, id_hash, identity};
pub use self::elsewhere::{EarlierDestination, ElsewhereResult, EventsElsewhere};
pub(super) use self::encoding::normalize_id_header;
use self::partitions::{ComparedTopic, PartitionTable};
pub use self::report::{AbsentEvents, Deviation, MissingCauses, VerifyExample, VerifyReport};
use self::rows::{ComparedRow, ComparedTable, RelayStateSnapshot};
use self::sinks::{KAFKA_CLIENT_ID, connect_topic_readers, kafka_sinks, literal_topic};
use super::check::compacted_topics;
use super::connection;

/// Selects the events to compare, by their creation time and topic. A field that is `None` does not
/// restrict them.
#[derive(Clone, Debug, Default)]
pub struct VerifyFilter {
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub topic: Option<String>,
}

/// The state of one run of `pgoutbox verify`.
struct Comparison<'a> {
    config: &'a Config<PostgresConfig>,
    session: &'a SqlSession,
    filter: &'a VerifyFilter,
    started_at: Timestamp,
    router: Router,
    relay_state: Arc<RelayStateSnapshot>,
    tables: Vec<ComparedTable>,
    /// The topic reader of each Kafka sink, by the sink's index.
    logs: HashMap<usize, TopicLogs>,
    /// The headers to extract from each record.
    headers: WantedHeaders,
    /// Whether Kafka's timestamps can be compared with the rows' creation times. They cannot if a
    /// route takes them from another column.
    has_comparable_timestamps: bool,
    partitions: PartitionTable,
    /// The events of the current pass.
    events: ComparedEvents,
    /// The event categories, by which a suggested resend selects events.
    categories: EventCategories,
    /// The records that matched no event, each with its topic and identity. Their event IDs have
    /// yet to be looked up in the tables.
    unmatched_records: Vec<(ComparedTopic, TopicRecord, u64)>,
    /// Whether this is the first pass. Rows and records that every pass sees are counted only in
    /// the first.
    is_first_pass: bool,
    /// The topics that cannot be verified, because one of their routes sets no event ID header.
    topics_without_ids: BTreeSet<Arc<str>>,
    report: VerifyReport,
}

/// An open SQL session, and the filter for the events to compare.
pub struct VerifyPlan {
    session: SqlSession,
    filter: VerifyFilter,
}

/// Connects and resolves the time range.
#[boxed]
pub async fn plan(
    config: &Config<PostgresConfig>,
    since: Option<&str>,
    until: Option<&str>,
    topic: Option<String>,
) -> Result<VerifyPlan, Failure> {
    let session =
        connection::open_for_state(config, &Settings::from_config(config)?, "pgoutbox verify")
            .await?;
    let since = parse_time(&session, since).await?;
    let until = parse_time(&session, until).await?;
    Ok(VerifyPlan { session, filter: VerifyFilter { since, until, topic } })
}

/// Runs the comparison. `on_progress` receives a description of the current step, and its completed
/// fraction.
pub async fn verify(
    config: &Config<PostgresConfig>,
    VerifyPlan { session, filter }: &VerifyPlan,
    on_progress: &mut dyn FnMut(&str, f64),
) -> Result<VerifyReport, Failure> {
    if config.source.slot.is_none() {
        return Err(Failure::configuration(
            "`verify` requires `source.postgres.slot` to determine which rows are processed",
        ));
    }

    let logs = connect_topic_readers(config).await?;
    // Records are matched by their encoded keys, so the routes need their schemas.
    let mut config_with_schemas = config.clone();
    Box::pin(registry::load(&mut config_with_schemas.routes, registry::LoadPurpose::Command))
        .await?;

    let started_at = Timestamp::now();
    let router = Router::new(&config_with_schemas);
    let relay_state = RelayStateSnapshot::read(session, config).await?;
    let time_range = (filter.since, filter.until);
    let topic = filter.topic.as_deref();
    let tables =
        ComparedTable::all(session, config, &router, &relay_state, time_range, topic).await?;
    let has_time_filter = filter.since.is_some() || filter.until.is_some();
    if has_time_filter && let Some(table) = tables.iter().find(|table| !table.has_creation_time) {
        let message = format!("table `{}` has no creation time column", table.name());
        return Err(Failure::fixable(message).fix("omit `--since` and `--until`"));
    }

    let id_headers: BTreeSet<_> = config.routes.iter().filter_map(RouteConfig::id_header).collect();
    let comparison = Comparison {
        config,
        session,
        filter,
        started_at,
        router,
        relay_state: Arc::new(relay_state),
        tables,
        logs,
        headers: WantedHeaders {
            ids: id_headers.into_iter().map(str::to_owned).collect(),
            // The first header identifies a resent record, and the second holds a dead letter's
            // original topic. The submodule `records` reads their values by position,
            // so the order matters.
            extra: vec![RESENT_HEADER, ORIGINAL_TARGET_HEADER],
        },
        has_comparable_timestamps: has_comparable_timestamps(config),
        partitions: PartitionTable::default(),
        events: ComparedEvents::new(MAX_EVENTS_IN_MEMORY),
        categories: EventCategories::default(),
        unmatched_records: Vec::new(),
        is_first_pass: true,
        topics_without_ids: BTreeSet::new(),
        report: VerifyReport::default(),
    };
    comparison.run(on_progress).await
}

/// Returns the identity of the record that the routes produce for an event.
fn identity_of(location: &MessageLocation) -> u64 {
    let MessageLocation { sink, destination, key, header_id, .. } = location;
    identity(
        usize::from(sink.0),
        &destination.name(),
        key.as_deref(),
        &encoding::normalize_id_header(header_id),
    )
}

/// Returns whether no record's timestamp can be much earlier than its row's creation time. That
/// holds unless a route takes the timestamp from a column other than `created_at`.
fn has_comparable_timestamps(config: &Config<PostgresConfig>) -> bool {
    config.routes.iter().all(|route| match &route.message.timestamp {
        TimestampConfig::Auto | TimestampConfig::Commit | TimestampConfig::Broker => true,
        TimestampConfig::Column { column, .. } => {
            matches!(&*column.parts, [TemplatePart::Placeholder(name, _)] if name == "created_at")
        }
    })
}

impl Comparison<'_> {
    async fn run(
        mut self,
        on_progress: &mut dyn FnMut(&str, f64),
    ) -> Result<VerifyReport, Failure> {
        self.add_named_topics()?;
        loop {
            self.read_rows(on_progress).await?;
            self.events.finish_adding();
            if self.is_first_pass {
                self.detect_compacted_topics().await?;
            }

            let topics_without_ids = &self.topics_without_ids;
            let mut topics = self.partitions.topics();
            topics.retain(|topic| !topics_without_ids.contains(&topic.name));
            for topic in topics {
                self.read_topic(&topic, on_progress).await?;
            }
            Box::pin(self.consult_receipts(on_progress)).await?;

            let report = &mut self.report;
            let partitions = &self.partitions;
            let needs_another_pass =
                self.events.finish_pass(&partitions.retentions, |event, verdict| {
                    report.add_verdict(event, verdict, partitions);
                });
            self.is_first_pass = false;
            if !needs_another_pass {
                break;
            }
        }

        self.resolve_event_ids(on_progress).await?;
        let mut table_names: Vec<_> = self.tables.iter().map(ComparedTable::name).collect();
        // A suggested resend must not select a table under a column hold. `finish` omits `--table`
        // if the list has only one name, so those tables are listed too.
        table_names.extend(self.relay_state.held_table_names());
        self.report.finish(&self.categories, &table_names);
        self.add_notes();
        Ok(self.report)
    }

    /// Adds the existing topics that the routes name literally, so that they are read even if no
    /// row maps to them. With `--topic`, it adds only that topic and the dead-letter topics,
    /// and fails if that topic does not exist.
    fn add_named_topics(&mut self) -> Result<(), Failure> {
        let routes = self.config.routes.iter();
        let dead_letters: Vec<String> =
            routes.filter_map(|it| literal_topic(it.dead_letter()?)).collect();
        for (sink, logs) in &self.logs {
            let mut names = literal_destinations(&self.config.to_generic(), *sink);
            if let Some(wanted) = &self.filter.topic {
                names.retain(|name| dead_letters.contains(name));
                names.push(wanted.clone());
            }
            for name in names.into_iter().filter(|name| logs.partitions(name) > 0) {
                let topic = ComparedTopic { sink: *sink, name: name.into() };
                // Asking for the index of one partition registers the whole topic.
                self.partitions.index_of(&topic, 0, logs);
            }
        }

        match &self.filter.topic {
            Some(topic) if self.logs.values().all(|logs| logs.partitions(topic) == 0) => {
                Err(Failure::fixable(format!(
                    "topic `{topic}` does not exist or access to it is denied"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Asks the brokers which of the compared topics are compacted, and records that in
    /// `partitions`.
    async fn detect_compacted_topics(&mut self) -> Result<(), Failure> {
        for (sink, kafka) in kafka_sinks(self.config) {
            let topics = self.partitions.topics().into_iter().filter(|topic| topic.sink == sink);
            let names = topics.map(|topic| topic.name.to_string()).collect();
            for name in compacted_topics(kafka, KAFKA_CLIENT_ID, names).await? {
                self.partitions.set_compacted(&ComparedTopic { sink, name: name.into() });
            }
        }
        Ok(())
    }

    /// Scans all tables, and collects the events of the current pass.
    async fn read_rows(&mut self, on_progress: &mut dyn FnMut(&str, f64)) -> Result<(), Failure> {
        // The tables are moved out and put back, because the callback borrows all of `self`.
        for (index, table) in std::mem::take(&mut self.tables).into_iter().enumerate() {
            let activity = format!("reading `{}`", table.name());
            let session = self.session;
            let relay_state = Arc::clone(&self.relay_state);
            // The callback returns `true` to continue the scan.
            let on_row = |row| self.add_row(index, &row).map(|()| true);
            table
                .scan_rows(session, &relay_state, &mut |done| on_progress(&activity, done), on_row)
                .await?;
            self.tables.push(table);
        }
        Ok(())
    }

    /// Routes a row and adds its event to the comparison. A row that has no record to look for is
    /// at most counted.
    fn add_row(&mut self, table_index: usize, row: &ComparedRow) -> Result<(), Failure> {
        // A scanned row has no commit details, so an empty transaction stands in for them.
        let located = self.router.locate(&row.event, &Transaction::default());
        let (location, topic) = match located {
            Located::At(location) => match self.topic_to_compare(&location) {
                Some(topic) => (location, topic),
                None => return Ok(()),
            },
            Located::Dropped => {
                if self.is_first_pass {
                    self.report.absent.dropped += 1;
                }
                return Ok(());
            }
            // The event cannot be routed, so it has no record. Count it under the row's status,
            // such as parked or unprocessed.
            Located::Undeliverable => {
                if self.is_first_pass {
                    self.report.absent.add(row.status, 1);
                }
                return Ok(());
            }
        };

        let Some(logs) = self.logs.get(&topic.sink) else { return Ok(()) };
        let identity = identity_of(&location);
        let MessageLocation { id, header_id, key, partition, ordering_key, .. } = location;
        // Unless the route sets the partition, the key's hash selects it. An event without a key is
        // hashed by its ID.
        let partition_of_key = || logs.partition_of(&topic.name, key.as_ref().unwrap_or(&id));
        let partition_index =
            self.partitions.index_of(&topic, partition.unwrap_or_else(partition_of_key), logs);

        // A receipt is identified by the event's ID and creation time. If the scan selected no
        // time, take it from the event's columns.
        let created =
            row.created_micros.map(Timestamp::from_micros).or_else(|| row.event.receipt_time());
        let event = ComparedEvent {
            insert_order: row.insert_order,
            created_micros: row.created_micros.unwrap_or(compared::UNKNOWN_TIME),
            status: row.status,
            has_null_payload: row.has_null_payload,
            receipt: ReceiptKey::new(&id, created),
            id_hash: id_hash(&normalize_id_header(&header_id)),
            category: self.categories.get_or_insert(table_index, &row.event),
            // This says whether the row existed before the relay was set up.
            evidence: row.evidence,
            ..ComparedEvent::new(identity, ordering_key, partition_index)
        };

        // When memory is full, `add` leaves some keys for a later pass. It returns `false` only if
        // the keys cannot be divided further.
        let has_room = self.events.add(event);
        if has_room {
            return Ok(());
        }
        let key = String::from_utf8_lossy(key.as_deref().unwrap_or_default()).into_owned();
        Err(Failure::definite(format!(
            "too many events to compare for key `{key}` and keys with a similar hash"
        ))
        .fix("use a shorter time range, such as `--since 2h`"))
    }

    /// Returns the event's topic, or `None` if the event is not compared. It also records, for the
    /// report, the events of sinks other than Kafka, and the topics without an ID header.
    fn topic_to_compare(&mut self, location: &MessageLocation) -> Option<ComparedTopic> {
        let sink = usize::from(location.sink.0);
        let is_kafka_sink = self.logs.contains_key(&sink);
        // NATS subjects and HTTP paths are `Destination::Topic` too, so the kind of destination
        // does not identify the sink.
        let kafka_topic = match &location.destination {
            Destination::Topic(name) if is_kafka_sink => Some(name),
            _ => None,
        };
        let Some(name) = kafka_topic else {
            let name = self.config.sinks.get(sink).map(|(name, _)| name.clone())?;
            let unread_events = self.report.not_read.entry(name).or_default();
            if self.is_first_pass {
                *unread_events += 1;
            }
            return None;
        };
        let is_filtered_out = self.filter.topic.as_ref().is_some_and(|wanted| **wanted != **name);
        if is_filtered_out {
            return None;
        }
        let route = self.config.routes.get(usize::from(location.route.0))?;
        if route.id_header().is_none() {
            self.topics_without_ids.insert(Arc::clone(name));
            return None;
        }
        Some(ComparedTopic { sink, name: Arc::clone(name) })
    }

    /// Scans the tables again to find the IDs and keys of the reported events, of which only the
    /// identity was kept.
    async fn resolve_event_ids(
        &mut self,
        on_progress: &mut dyn FnMut(&str, f64),
    ) -> Result<(), Failure> {
        let Self { report, router, tables, relay_state, session, .. } = self;
        let mut unresolved = report.unresolved_identities();
        for table in tables {
            if unresolved.is_empty() {
                break;
            }
            let activity = format!("looking up event IDs in `{}`", table.name());
            // The callback returns whether to continue the scan.
            let on_row = |row: ComparedRow| {
                let Located::At(location) = router.locate(&row.event, &Transaction::default())
                else {
                    return Ok(true);
                };
                let identity = identity_of(&location);
                if unresolved.remove(&identity) {
                    report.resolve_identity(identity, &location);
                }
                Ok(!unresolved.is_empty())
            };
            table
                .scan_rows(session, relay_state, &mut |done| on_progress(&activity, done), on_row)
                .await?;
        }
        Ok(())
    }

    /// Adds the compared topics to the report, and a note for each topic or table that could not be
    /// fully verified.
    fn add_notes(&mut self) {
        let topics = self.partitions.topics().into_iter();
        self.report.topics = topics.map(|topic| topic.name.to_string()).collect();
        let exists = |topic: &ComparedTopic| {
            self.logs.get(&topic.sink).is_some_and(|logs| logs.partitions(&topic.name) > 0)
        };
        let absent = self.partitions.topics().into_iter().filter(|topic| !exists(topic));
        let absent = absent
            .map(|it| format!("topic `{}` does not exist or access to it is denied", it.name));
        let without_ids = self.topics_without_ids.iter().map(|topic| {
            format!(
                "topic `{topic}` was not verified: its records have no event ID header; add one \
                 to its route: `headers: {{id: '${{id}}'}}`"
            )
        });
        let unordered = self.tables.iter().filter(|table| !table.has_insert_order).map(|table| {
            format!(
                "event order was not verified for `{}`: no column records insertion order",
                table.name()
            )
        });
        self.report.notes = absent.chain(without_ids).chain(unordered).collect();
    }
}
