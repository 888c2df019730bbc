//! Parses `source.postgres`, the settings of the PostgreSQL backend, and rejects combinations that
//! cannot work. It also looks up the settings that apply to an outbox table or to the prefix of a
//! logical message.

use std::sync::Arc;
use std::time::Duration;

use super::field::{EIB, Field, Fields, MIB, PIB, parse_boolean};
use super::password::parse_password_or_iam;
use super::previous_slot::parse_previous_slot;
use super::{
    ConfigError, LogicalConfig, PasswordSource, PreviousSlot, RouteConfig, Secret, Sharding,
    SizeLimits, TableConfig, TablePattern, TrialSource, logical, shard, table,
};

/// The upper limit of the setting `gather`, which is how long the WAL reader pauses to let a batch
/// of events accumulate. The pause must be short, because the reader does no other work for the
/// slot during it.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(100);
/// The WAL reader's batching delay with `gather: auto`.
const AUTO_BATCH_DELAY: Duration = Duration::from_millis(8);

/// The lower limit of `poll_interval`. With a shorter interval, polling would keep a CPU busy.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

const KEYS: [&str; 23] = [
    "url",
    "password",
    "password_command",
    "aws_iam",
    "mode",
    "poll_interval",
    "slot",
    "publication",
    "previous_slot",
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
    /// The connection string, as a URL or as `key=value` pairs.
    pub url: Secret,
    /// The password that overrides the one in `url`.
    pub password: Option<PasswordSource>,
    pub mode: SourceMode,
    /// The longest time between two polls of an idle table, in polling mode.
    pub poll_interval: Duration,
    /// The name of the persistent slot, or `None` for a temporary slot. In polling mode, there is
    /// no slot, and the name only identifies the relay's state in `pgoutbox.relay`.
    pub slot: Option<String>,
    pub publication: String,
    pub previous_slot: Option<PreviousSlot>,
    /// The shard that this process relays. `slot` and `publication` already have this shard's
    /// names.
    pub sharding: Sharding,
    pub origin: Origin,
    /// Whether PostgreSQL streams large transactions while they run, instead of spilling them to
    /// disk until they commit.
    pub streams_large_transactions: bool,
    pub wal_budget: WalBudget,
    /// Whether the relay replaces a lost slot and backfills the gap automatically, instead of
    /// halting.
    pub recovers_lost_slot: bool,
    /// The outbox tables that are listed by their exact names.
    pub tables: Vec<TableConfig>,
    /// The entries of the setting `tables` that have wildcards. Only the server knows which tables
    /// match them.
    pub patterns: Vec<TablePattern>,
    /// The prefixes of the logical messages that are events, with their settings.
    pub messages: Vec<LogicalConfig>,
    /// The limits on the window and on the size of an event.
    pub limits: SizeLimits,
    /// How long the reader lets frequent events accumulate, to pass them on as one batch. This is
    /// the setting `gather`.
    pub batch_delay: Duration,
    /// Whether Kafka sinks may add their own batching delay, which they do with `gather: auto` in
    /// WAL mode.
    pub batches_adaptively: bool,
    /// The `wal_sender_timeout` of the relay's replication connection. `None` keeps a value that
    /// is set in PostgreSQL, and otherwise selects the relay's default.
    pub wal_sender_timeout: Option<Duration>,
    pub receipts: ReceiptMode,
    /// The minimum time for which receipts are kept.
    pub receipt_retention: Duration,
    /// The table data that the background audit may read, in bytes per hour.
    pub audit_budget: usize,
    /// Whether the relay must also look up each column's full type declaration in PostgreSQL's
    /// catalog. Routes that imitate Kafka Connect's converters need it to choose the column's
    /// encoding.
    pub needs_declarations: bool,
    /// A copy of the routes, from which the backend learns which columns it must follow through
    /// migrations.
    pub routes: Arc<[RouteConfig]>,
    /// How a trial or `pgoutbox tail` reads the source. It is `None` for an ordinary relay.
    pub trial: Option<TrialSource>,
    /// The configured slot name, if `slot` was cleared for a command such as `pgoutbox tail`,
    /// which reads without the relay's slot. That command still needs the column history that
    /// is stored under that name.
    pub observed_slot: Option<String>,
}

/// How the relay reads events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceMode {
    /// It streams them from the WAL, through a replication slot.
    Wal,
    /// It polls the outbox tables with queries.
    Table,
}

/// The slot lag above which the relay parks events during an outage, so that PostgreSQL can recycle
/// the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WalBudget {
    /// Lag never causes events to be parked.
    #[default]
    Off,
    /// The relay chooses a budget well below `max_slot_wal_keep_size` and the size of the WAL
    /// volume.
    Auto,
    Bytes(u64),
}

/// Whether the relay stores a receipt for each event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptMode {
    /// Receipts are stored if `pgoutbox init` has created their tables. It does so unless another
    /// application's publication would include the tables, because unexpected tables could
    /// break that publication's subscribers.
    Auto,
    On,
    Off,
}

/// Which changes the relay reads, by their replication origin. This is pgoutput's option `origin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It reads all changes.
    Any,
    /// It reads only changes that were written on this server, and not those that logical
    /// replication applied.
    None,
}

fn parse_wal_sender_timeout(field: &Field<'_>) -> Result<Duration, ConfigError> {
    // PostgreSQL keeps the milliseconds in an `i32`, which overflows during the 25th day.
    let max = Duration::from_secs(24 * 24 * 60 * 60);
    field.duration_between(Duration::from_secs(1), max)
}

pub(super) fn parse_postgres(field: &Field<'_>) -> Result<PostgresConfig, ConfigError> {
    let fields = field.map_with_keys(&KEYS)?;
    let messages = fields.read("messages", logical::parse_messages)?.unwrap_or_default();
    let allows_no_tables = !messages.is_empty();
    let (tables, patterns) = fields.read_or("tables", "[public.outbox]", |field| {
        table::parse_tables(field, allows_no_tables)
    })?;
    let limits = SizeLimits::read(&fields)?;
    let modes = [("wal", SourceMode::Wal), ("table", SourceMode::Table)];
    let mode = fields.read_or("mode", "wal", |field| field.choice(&modes))?;
    // If an inspection treated an invalid `slot` as absent, it would also reject every setting that
    // needs a slot. `require` gives it a substitute instead.
    let slot = match fields.get("slot") {
        Some(_) => Some(fields.require("slot", "unset", parse_slot_name)?),
        None => None,
    };

    let has_slot = slot.is_some();
    if let Some(reason) = super::schedule::find_conflict(&tables, &patterns, has_slot) {
        return Err(fields.need("tables")?.invalid(&reason));
    }
    if mode == SourceMode::Table {
        validate_polling_mode(&fields, slot.as_deref(), &messages)?;
    }
    let pattern_settings = patterns.iter().map(|pattern| &pattern.settings);
    let has_retention =
        tables.iter().chain(pattern_settings).any(|table| table.retention.is_some());
    if slot.is_none() && has_retention {
        let location = fields.get("tables").map_or_default(|it| it.key_location);
        let message = "`retention` requires `slot` to determine which rows are processed";
        return Err(ConfigError::invalid(location, message));
    }

    let publication = fields.read_or("publication", "pgoutbox", parse_publication_name)?;
    let sharding = shard::parse_for_postgres(&fields)?;
    let fixed_batch_delay = fields.read_or("gather", "auto", parse_batch_delay)?;
    let source = PostgresConfig {
        // `config::root` sets these two once it has parsed the routes.
        needs_declarations: false,
        routes: Arc::default(),
        trial: None,
        observed_slot: None,
        // Keep the configured names here, because `for_shard` replaces `slot` and `publication`
        // with the names that it derives from them.
        sharding: Sharding { set_name: slot.clone(), publication: publication.clone(), ..sharding },
        url: fields
            .require("url", "postgres://unset@unset/unset", Field::non_empty_text)
            .map(Secret::new)?,
        password: parse_password_or_iam(&fields)?,
        mode,
        poll_interval: fields
            .read_or("poll_interval", "1s", |field| field.duration_at_least(MIN_POLL_INTERVAL))?,
        slot,
        publication,
        previous_slot: fields.read("previous_slot", parse_previous_slot)?,
        origin: fields.read_or("origin", "any", |field| {
            field.choice(&[("any", Origin::Any), ("none", Origin::None)])
        })?,
        streams_large_transactions: fields.read_or("large_transactions", "spill", |field| {
            field.choice(&[("spill", false), ("stream", true)])
        })?,
        wal_budget: fields.read_or("wal_budget", "auto", parse_wal_budget)?,
        recovers_lost_slot: fields.read_or("on_slot_lost", "halt", |field| {
            field.choice(&[("halt", false), ("recover", true)])
        })?,
        tables,
        patterns,
        messages,
        limits,
        batch_delay: fixed_batch_delay.unwrap_or(AUTO_BATCH_DELAY),
        // In polling mode, each query already yields a batch of events, so the sink need not wait
        // to form one.
        batches_adaptively: fixed_batch_delay.is_none() && mode == SourceMode::Wal,
        wal_sender_timeout: fields.read("wal_sender_timeout", parse_wal_sender_timeout)?,
        receipts: fields.read_or("receipts", "auto", |field| {
            field.choice(&[
                ("auto", ReceiptMode::Auto),
                ("on", ReceiptMode::On),
                ("off", ReceiptMode::Off),
            ])
        })?,
        receipt_retention: fields.read_or("receipt_retention", "1d", |field| {
            field.duration_at_least(Duration::from_secs(1))
        })?,
        audit_budget: fields
            .read_or("audit_budget", "12GiB", |field| field.bytes_between(MIB, PIB))?,
    };

    if let Some(obstacle) = source.sharding_conflict()
        && source.sharding.has_multiple_shards()
    {
        let location = fields.get("shard").unwrap_or(field).key_location;
        return Err(ConfigError::invalid(location, obstacle));
    }
    if source.recovers_lost_slot && (!source.messages.is_empty() || source.origin == Origin::None) {
        return Err(fields.need("on_slot_lost")?.invalid(
            "must be `halt` with `messages` or `origin: none`: a backfill has no logical messages, and cannot tell a row's origin",
        ));
    }
    if let Some(requirement) = previous_slot_conflict(&source) {
        return Err(fields.need("previous_slot")?.invalid(requirement));
    }

    Ok(source.for_shard(source.sharding.own_shard))
}

/// Returns the requirement of the setting `previous_slot` that `source` violates, if any.
fn previous_slot_conflict(source: &PostgresConfig) -> Option<&'static str> {
    let previous = source.previous_slot.as_ref()?;
    match &source.slot {
        None => Some("requires `slot`"),
        Some(slot) if *slot == previous.name => {
            Some("must name another slot than `slot`: remove it to adopt that slot")
        }
        Some(_) if source.mode == SourceMode::Table => Some(
            "requires `mode: wal`: finish the migration in that mode, and remove it before you switch",
        ),
        Some(_) => None,
    }
}

fn validate_polling_mode(
    fields: &Fields<'_>,
    slot: Option<&str>,
    messages: &[LogicalConfig],
) -> Result<(), ConfigError> {
    let reject = |key: &str, message: &str| {
        let location = fields.get(key).map_or_default(|field| field.key_location);
        Err(ConfigError::invalid(location, message))
    };
    if slot.is_none() {
        let message = "`mode: table` requires `slot`: no replication slot is created, but the name \
             identifies the relay's position in `pgoutbox.relay`";
        return reject("mode", message);
    }
    if !messages.is_empty() {
        return reject(
            "messages",
            "`messages` cannot be combined with `mode: table`: logical messages exist only in \
             the WAL",
        );
    }
    Ok(())
}

fn parse_wal_budget(field: &Field<'_>) -> Result<WalBudget, ConfigError> {
    Ok(match field.text()? {
        text if text == "auto" => WalBudget::Auto,
        text if parse_boolean(&text) == Some(false) => WalBudget::Off,
        _ => WalBudget::Bytes(field.bytes_between(MIB, EIB)? as u64),
    })
}

/// Parses the setting `gather` as a fixed delay. Returns `None` for `auto`.
fn parse_batch_delay(field: &Field<'_>) -> Result<Option<Duration>, ConfigError> {
    if field.text()? == "auto" {
        return Ok(None);
    }
    field.duration_between(Duration::ZERO, MAX_BATCH_DELAY).map(Some)
}

impl PostgresConfig {
    /// Returns a copy that reads the same tables in the way that `trial` says, without the relay's
    /// slot or stored state.
    #[must_use]
    pub fn without_stored_state(&self, trial: TrialSource) -> Self {
        let mut source = self.clone();
        source.mode = match trial {
            // A preview only queries the tables. The other sources stream from a temporary slot.
            TrialSource::Preview(_) => SourceMode::Table,
            TrialSource::Ordinary | TrialSource::CopyOfSlot(_) => SourceMode::Wal,
        };
        source.observed_slot = source.slot.take().or(source.observed_slot);
        source.sharding.set_name = None;
        source.trial = Some(trial);
        source
    }

    /// Whether the source is a [`TrialSource::Preview`].
    pub fn is_preview(&self) -> bool {
        matches!(self.trial, Some(TrialSource::Preview(_)))
    }

    /// Returns the settings of this outbox table, with its own name even if it only matches a
    /// pattern. Returns `None` if it is not an outbox table.
    pub fn table(&self, schema: &str, table: &str) -> Option<TableConfig> {
        let settings = self.table_config(schema, table)?.clone();
        Some(TableConfig { schema: schema.to_owned(), table: table.to_owned(), ..settings })
    }

    /// Returns the configured entry that applies to this table. An exact name takes precedence over
    /// a pattern. For a logical message, `schema` is empty and `table` is its prefix.
    pub fn table_config(&self, schema: &str, table: &str) -> Option<&TableConfig> {
        let messages = self.messages.iter().map(|messages| &messages.table);
        let mut named = self.tables.iter().chain(messages);
        if let Some(exact) = named.find(|entry| entry.schema == schema && entry.table == table) {
            return Some(exact);
        }

        // A pattern never applies to a schedule table, whose rows are future events that must not
        // be sent yet.
        let pattern = self.patterns.iter().find(|pattern| {
            pattern.matches(schema, table) && !super::is_schedule_table(schema, table)
        })?;
        Some(&pattern.settings)
    }

    /// Returns the settings of every named table, table pattern and logical message prefix.
    pub fn table_configs(&self) -> impl Iterator<Item = &TableConfig> {
        let patterns = self.patterns.iter().map(|pattern| &pattern.settings);
        let messages = self.messages.iter().map(|messages| &messages.table);
        self.tables.iter().chain(patterns).chain(messages)
    }
}

/// Parses a slot name, with the restrictions from "Replication Slots" in the PostgreSQL manual.
pub(super) fn parse_slot_name(field: &Field<'_>) -> Result<String, ConfigError> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let requirement = "must be 1 to 63 lower-case letters, digits and `_`";
    field.valid_text(requirement, |slot| {
        (1..=63).contains(&slot.len()) && slot.chars().all(is_allowed)
    })
}

fn parse_publication_name(field: &Field<'_>) -> Result<String, ConfigError> {
    field.valid_text("must be 1 to 63 bytes", |name| (1..=63).contains(&name.len()))
}
