//! `source.postgres`.

use std::time::Duration;

use super::field::{Field, Fields, switch};
use super::password::password_or_iam;
use super::{
    ConfigError, LogicalConfig, PasswordSource, Secret, Sharding, SizeLimits, TableConfig,
    TablePattern, TrialSource, logical, shard, table,
};

/// While events gather nothing else of the slot is looked after.
const LONGEST_GATHER: Duration = Duration::from_millis(100);
/// The reader's part of `gather: auto`.
const AUTO_GATHER: Duration = Duration::from_millis(8);

/// With a shorter one, polling would keep a processor busy.
pub(super) const LEAST_POLL: Duration = Duration::from_millis(10);

const KEYS: [&str; 22] = [
    "url",
    "password",
    "password_command",
    "aws_iam",
    "mode",
    "poll_interval",
    "slot",
    "publication",
    "shard",
    "origin",
    "large_transactions",
    "wal_budget",
    "on_slot_lost",
    "tables",
    "messages",
    "window",
    "max_event_size",
    "gather",
    "wal_sender_timeout",
    "receipts",
    "receipt_retention",
    "audit_budget",
];

#[derive(Clone, Debug)]
pub struct PostgresConfig {
    /// URL or key=value string, without its password if `password` is given.
    pub url: Secret,
    /// Replaces the URL's password.
    pub password: Option<PasswordSource>,
    pub mode: SourceMode,
    /// The longest pause between two looks at an idle table, where it is polled.
    pub poll_interval: Duration,
    /// The persistent slot; `None` is a temporary one. Where the tables are polled it is only a name: that of the
    /// relay in `pgoutbox.relay`.
    pub slot: Option<String>,
    pub publication: String,
    /// `slot` and `publication` are already those of this shard.
    pub sharding: Sharding,
    pub origin: Origin,
    /// `large_transactions: stream`.
    pub streams_large_transactions: bool,
    pub wal_budget: WalBudget,
    /// `on_slot_lost: recover`.
    pub recovers_lost_slot: bool,
    /// The outbox tables that are named.
    pub tables: Vec<TableConfig>,
    /// Others, by their names. Which there are, only the server knows.
    pub patterns: Vec<TablePattern>,
    /// Logical messages that are events.
    pub messages: Vec<LogicalConfig>,
    pub limits: SizeLimits,
    /// How long events that come often gather, to go on together.
    pub gather: Duration,
    /// `gather: auto`: Kafka sinks may add to it.
    pub batches_adaptively: bool,
    /// `wal_sender_timeout` for our own session; `None` leaves the server's.
    pub wal_sender_timeout: Option<Duration>,
    pub receipts: ReceiptMode,
    /// How long receipts are kept at least.
    pub receipt_retention: Duration,
    /// The table data that the background audit may read, in bytes per hour.
    pub audit_budget: usize,
    /// A route has converters, so shapes must carry their column declarations.
    pub needs_declarations: bool,
    /// `None` for a relay with a configuration file.
    pub trial: Option<TrialSource>,
}

/// Where events are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceMode {
    /// In the write-ahead log, through a replication slot.
    Wal,
    /// In the tables themselves, by queries.
    Table,
}

/// The confirmed lag above which an outage parks events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WalBudget {
    #[default]
    Off,
    Auto,
    Bytes(u64),
}

/// Whether the relay stores a receipt for each event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptMode {
    /// `init` creates the tables unless they could stop a subscriber.
    Auto,
    On,
    Off,
}

/// Which changes are read, by where they were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// All of them.
    Any,
    /// Those written here, and not what replication brought.
    None,
}

pub(super) fn postgres(field: &Field<'_>) -> Result<PostgresConfig, ConfigError> {
    let fields = field.fields(&KEYS)?;
    let least_timeout = Duration::from_secs(1);
    let messages = fields.read("messages", logical::messages)?.unwrap_or_default();
    let may_have_none = !messages.is_empty();
    let (tables, patterns) =
        fields.read_or("tables", "[public.outbox]", |field| table::tables(field, may_have_none))?;
    let limits = SizeLimits::read(&fields)?;
    let modes = [("wal", SourceMode::Wal), ("table", SourceMode::Table)];
    let mode = fields.read_or("mode", "wal", |field| field.choice(&modes))?;
    let slot = fields.get("slot").map(|_| fields.require("slot", "unset", slot)).transpose()?;
    if let Some(must) = super::schedule::conflict(&tables, &patterns, slot.is_some()) {
        return Err(fields.need("tables")?.invalid(&must));
    }
    if mode == SourceMode::Table {
        polled(&fields, slot.as_deref(), &messages)?;
    }
    let patterns_alike = patterns.iter().map(|pattern| &pattern.like);
    if slot.is_none() && tables.iter().chain(patterns_alike).any(|it| it.retention.is_some()) {
        let location = fields.get("tables").map(|it| it.key_location).unwrap_or_default();
        let message = "`retention` requires `slot` to determine which rows are published";
        return Err(ConfigError::invalid(location, message));
    }
    let publication = fields.read_or("publication", "pgoutbox", publication)?;
    let sharding = shard::of_postgres(&fields)?;
    let gather = fields.read_or("gather", "auto", gather)?;
    let source = PostgresConfig {
        needs_declarations: false,
        trial: None,
        sharding: Sharding { set: slot.clone(), publication: publication.clone(), ..sharding },
        url: fields
            .require("url", "postgres://unset@unset/unset", Field::filled_text)
            .map(Secret::new)?,
        password: password_or_iam(&fields)?,
        mode,
        poll_interval: fields.read_or("poll_interval", "1s", |f| f.duration(LEAST_POLL))?,
        slot,
        publication,
        origin: fields.read_or("origin", "any", |field| {
            field.choice(&[("any", Origin::Any), ("none", Origin::None)])
        })?,
        streams_large_transactions: fields.read_or("large_transactions", "spill", |field| {
            field.choice(&[("spill", false), ("stream", true)])
        })?,
        wal_budget: fields.read_or("wal_budget", "auto", wal_budget)?,
        recovers_lost_slot: fields.read_or("on_slot_lost", "halt", |field| {
            field.choice(&[("halt", false), ("recover", true)])
        })?,
        tables,
        patterns,
        messages,
        limits,
        gather: gather.unwrap_or(AUTO_GATHER),
        // Each poll is a batch already.
        batches_adaptively: gather.is_none() && mode == SourceMode::Wal,
        wal_sender_timeout: fields.read("wal_sender_timeout", |f| f.duration(least_timeout))?,
        receipts: fields.read_or("receipts", "auto", |field| {
            field.choice(&[
                ("auto", ReceiptMode::Auto),
                ("on", ReceiptMode::On),
                ("off", ReceiptMode::Off),
            ])
        })?,
        receipt_retention: fields
            .read_or("receipt_retention", "1d", |f| f.duration(Duration::from_secs(1)))?,
        audit_budget: fields.read_or("audit_budget", "12GiB", |f| f.size(1 << 20, 1 << 50))?,
    };
    if let Some(obstacle) = source.obstacle_to_shards().filter(|_| source.sharding.is_split()) {
        let location = fields.get("shard").unwrap_or(field).key_location;
        return Err(ConfigError::invalid(location, obstacle));
    }
    if source.recovers_lost_slot && (!source.messages.is_empty() || source.origin == Origin::None) {
        return Err(fields.need("on_slot_lost")?.invalid(
            "must be `halt` with `messages` or `origin: none`: a backfill has no logical messages, and cannot tell a row's origin",
        ));
    }
    Ok(source.for_shard(source.sharding.own))
}

/// What polling cannot do without, and what it cannot do.
fn polled(
    fields: &Fields<'_>,
    slot: Option<&str>,
    messages: &[LogicalConfig],
) -> Result<(), ConfigError> {
    let refuse = |key: &str, message: &str| {
        let location = fields.get(key).map(|field| field.key_location).unwrap_or_default();
        Err(ConfigError::invalid(location, message))
    };
    if slot.is_none() {
        let message = "`mode: table` requires `slot`: no replication slot is created, but the name \
             identifies the relay's position in `pgoutbox.relay`";
        return refuse("mode", message);
    }
    if !messages.is_empty() {
        return refuse(
            "messages",
            "`messages` cannot be combined with `mode: table`: logical messages exist only in \
             the WAL",
        );
    }
    Ok(())
}

fn wal_budget(field: &Field<'_>) -> Result<WalBudget, ConfigError> {
    Ok(match field.text()? {
        text if text == "auto" => WalBudget::Auto,
        text if switch(&text) == Some(false) => WalBudget::Off,
        _ => WalBudget::Bytes(field.size(1 << 20, 1 << 60)? as u64),
    })
}

/// `None` is `auto`.
fn gather(field: &Field<'_>) -> Result<Option<Duration>, ConfigError> {
    if field.text()? == "auto" {
        return Ok(None);
    }
    let gather = field.duration(Duration::ZERO)?;
    let is_short = gather <= LONGEST_GATHER;
    is_short.then_some(Some(gather)).ok_or_else(|| field.invalid("must be at most 100ms"))
}

impl PostgresConfig {
    /// The same tables, read through `trial` without the relay's slot or stored state.
    #[must_use]
    pub fn without_position(&self, trial: TrialSource) -> Self {
        let mut source = self.clone();
        source.mode = match trial {
            TrialSource::Preview(_) => SourceMode::Table,
            TrialSource::Ordinary | TrialSource::CopyOfSlot(_) => SourceMode::Wal,
        };
        source.slot = None;
        source.sharding.set = None;
        source.trial = Some(trial);
        source
    }

    /// Whether the tables are read by the read-only preview.
    pub fn is_preview(&self) -> bool {
        matches!(self.trial, Some(TrialSource::Preview(_)))
    }

    /// The configuration of this table, if it is one of the outbox tables.
    pub fn table(&self, schema: &str, table: &str) -> Option<TableConfig> {
        let like = self.kind(schema, table)?.clone();
        Some(TableConfig { schema: schema.to_owned(), table: table.to_owned(), ..like })
    }

    /// What the events of this table look like, or those of this prefix if there is no schema.
    pub fn kind(&self, schema: &str, table: &str) -> Option<&TableConfig> {
        let messages = self.messages.iter().map(|messages| &messages.table);
        let mut named = self.tables.iter().chain(messages);
        let pattern = || {
            self.patterns.iter().find(|pattern| {
                pattern.fits(schema, table) && !super::is_schedule_table(schema, table)
            })
        };
        named
            .find(|it| it.schema == schema && it.table == table)
            .or_else(|| pattern().map(|pattern| &pattern.like))
    }

    /// What each kind of event looks like: a table's rows, those of tables that are alike, and the messages of a
    /// prefix.
    pub fn kinds(&self) -> impl Iterator<Item = &TableConfig> {
        let patterns = self.patterns.iter().map(|pattern| &pattern.like);
        let messages = self.messages.iter().map(|messages| &messages.table);
        self.tables.iter().chain(patterns).chain(messages)
    }
}

/// PostgreSQL manual, "Replication Slots": lower-case letters, digits and underscores.
fn slot(field: &Field<'_>) -> Result<String, ConfigError> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let must = "must be 1 to 63 lower-case letters, digits and `_`";
    field.valid_text(must, |slot| (1..=63).contains(&slot.len()) && slot.chars().all(plain))
}

fn publication(field: &Field<'_>) -> Result<String, ConfigError> {
    field.valid_text("must be 1 to 63 bytes", |name| (1..=63).contains(&name.len()))
}
