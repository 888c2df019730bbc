//! Records a schedule table's own columns, to notice when a migration drops one and thereby destroys its pending values.
//!
//! A *schedule table* holds events until they are due, when the *mover* task moves them to the outbox. A *loss* records that the
//! column with a given name was dropped or replaced, so that the pending rows may lack its values.
//!
//! A rename keeps a column's number, whereas a dropped and added column gets a new one. All shards share the history. It is JSON in
//! the column `polled` of `pgoutbox.relay`, in the row `<set>/<table>/schedule/state`, which earlier releases ignore. `<set>` is the
//! name of the set of shards, or else of the slot. Only `init` and the mover write it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::warn;

use super::observation::Observation;
use super::table::ScheduleTable;
use crate::config::PostgresConfig;
use crate::postgres::client::{HasSqlState as _, Limits, QuerySetting, SqlSession, SqlState};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

/// Selects an [`Observation`], if the table exists.
const OBSERVE: &str = include_str!("observe.sql");

/// Estimates the time of an unrecorded migration, as a [`LossTime`]. It selects no row if all pending rows are newer than the migration.
const LOSS_TIME: &str = include_str!("loss_time.sql");

/// Why a schedule table is observed. This decides how long [`LOSS_TIME`] may scan the table, and what a timeout means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ObservationPurpose {
    /// `init` or the mover records the history. No row moves without it, and every retry could time out too. After a timeout,
    /// all pending rows therefore count as older than the migration, so that none is sent with a lost value.
    Record,
    /// The monitor, `check` or `wait` reports on the table, and has only a few seconds. After a timeout, the loss is left out,
    /// because the mover's longer scan may still find that it affects no row.
    Report,
}

impl ObservationPurpose {
    fn scan_limits(self) -> Limits {
        let timeout = match self {
            Self::Record => Duration::from_secs(45),
            Self::Report => Duration::from_secs(1),
        };
        Limits::INHERITED
            .with(QuerySetting::NoRowSecurity)
            .with_statement(timeout)
            .with_lock(Duration::from_millis(100))
    }
}

#[derive(Deserialize)]
struct LossTime {
    micros: i64,
}

/// What the relay has observed of a schedule table. It is stored, and read by `layout.sql`, so the field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ScheduleHistory {
    /// The server's identifier and the table's OID. A restore changes them, and renumbers the columns.
    /// It is empty before the first observation.
    identity: String,
    /// The table's `relfilenode`, which a rewrite changes.
    file: i64,
    /// The existing columns, under their current and former names.
    columns: BTreeMap<String, RecordedColumn>,
    /// The server's time when the relay noticed that each name had lost its column, in microseconds since 1970.
    /// A loss from before the first observation has the time that [`LOSS_TIME`] estimates, or else the time of that observation.
    losses: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
struct RecordedColumn {
    number: i16,
    /// The value that `ADD COLUMN` has given to the older rows. PostgreSQL forgets it when the table is rewritten.
    initial_default: Option<String>,
    /// Whether that value is unknown, because the table was rewritten or restored before the relay first saw the column.
    /// Adding a column with a volatile default causes such a rewrite.
    is_unsure: bool,
}

impl RecordedColumn {
    /// Whether the rows that are older than the column got NULL in it.
    fn began_as_null(&self) -> bool {
        self.initial_default.is_none() && !self.is_unsure
    }
}

impl ScheduleHistory {
    /// Returns the history after an observation.
    fn observe(&self, current: &Observation) -> Self {
        let is_same_table = self.identity == current.identity;
        let mut next = Self {
            identity: current.identity.clone(),
            file: current.file,
            columns: BTreeMap::new(),
            losses: self.losses.clone(),
        };
        let new_numbers = self.new_numbers(current);
        let has_become =
            |old: &RecordedColumn, number: i16| new_numbers.get(&old.number) == Some(&number);

        for column in &current.columns {
            let name = &column.name;
            let may_have_forgotten_default = if is_same_table {
                self.file != current.file
            } else {
                column.has_default && current.was_added(column)
            };
            let mut recorded = RecordedColumn {
                number: column.number,
                initial_default: column.initial_default.clone(),
                is_unsure: may_have_forgotten_default && column.initial_default.is_none(),
            };
            for (old_name, old) in &self.columns {
                if !has_become(old, column.number) {
                    continue;
                }
                recorded = RecordedColumn { number: column.number, ..old.clone() };
                if old_name != name
                    && let Some(noticed) = self.losses.get(old_name)
                {
                    // The column was renamed, so a loss under its old name also applies to the new one.
                    let latest = next.losses.entry(name.clone()).or_default();
                    *latest = (*latest).max(*noticed);
                }
            }
            next.columns.insert(name.clone(), recorded);
        }

        for (name, old) in &self.columns {
            let survivor = current.columns.iter().find(|it| has_become(old, it.number));
            let is_kept = match (survivor, current.column(name)) {
                (None, _) => false,
                (Some(renamed), None) => {
                    let alias = RecordedColumn { number: renamed.number, ..old.clone() };
                    next.columns.insert(name.clone(), alias);
                    true
                }
                // The column is unchanged, or has swapped names with another.
                (Some(survivor), Some(owner)) => {
                    self.columns.get(&survivor.name).is_some_and(|it| has_become(it, owner.number))
                }
            };
            if !is_kept {
                next.losses.insert(name.clone(), current.now_micros);
            }
        }
        next
    }

    /// Maps the recorded number of each column that still exists to its current number.
    fn new_numbers(&self, current: &Observation) -> BTreeMap<i16, i16> {
        if self.identity == current.identity {
            return current.columns.iter().map(|it| (it.number, it.number)).collect();
        }
        let recorded: BTreeMap<&str, i16> =
            self.columns.iter().map(|(name, it)| (name.as_str(), it.number)).collect();
        current.numbers_after_restore(&recorded)
    }

    /// Returns the history as an SQL string literal.
    pub(super) fn sql(&self) -> String {
        literal(&serde_json::to_string(self).unwrap_or_default())
    }

    pub(super) fn has_losses(&self) -> bool {
        !self.losses.is_empty()
    }
}

impl ScheduleTable {
    /// Compares the table's columns with their history, and stores any change.
    pub async fn record_columns(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<(), Failure> {
        let write = self.observe_columns(session, source, ObservationPurpose::Record).await?;
        let Some(write) = write else { return Ok(()) };
        session.batch(&format!("recording the columns of `{}`", self.name), &write).await
    }

    /// Updates the history in memory. If the stored one is outdated, returns the statement that replaces it.
    pub(super) async fn observe_columns(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        purpose: ObservationPurpose,
    ) -> Result<Option<String>, Failure> {
        if self.history_row.is_none()
            && let Some(slot) = source.slot.as_ref().or(source.observed_slot.as_ref())
            && self.read_columns(session).await?.is_some_and(|it| it.has_state)
        {
            let set = source.sharding.set_name.as_ref().unwrap_or(slot);
            self.history_row = Some(literal(&format!("{set}/{}/schedule/state", self.name.table)));
        }

        // The history is read first, so that it is never newer than the observation.
        let mut stored = None;
        if let Some(row) = &self.history_row {
            let context = "reading a schedule's columns in `pgoutbox.relay`";
            let sql = format!("SELECT polled FROM pgoutbox.relay WHERE slot = {row}");
            let rows = session.query_text_rows(context, Limits::INHERITED, &sql).await?;
            stored = rows.first().and_then(|it| it.get(0)).map(str::to_owned);
            self.history = serde_json::from_str(stored.as_deref().unwrap_or("{}"))
                .map_err(|error| Failure::definite(context).cause(error))?;
        }
        let Some(current) = self.read_columns(session).await? else { return Ok(None) };
        self.observed_columns =
            current.columns.iter().map(|it| format!("{} {}", it.number, it.name)).collect();
        let mut next = self.history.observe(&current);
        if self.history.identity.is_empty() {
            let losses =
                Box::pin(self.unrecorded_losses(session, source, &current, &next, purpose)).await?;
            next.losses.extend(losses);
        }
        if next == self.history {
            return Ok(None);
        }
        self.history = next;

        // A concurrent change wins, and the next observation starts from it.
        let Some(row) = &self.history_row else { return Ok(None) };
        Ok(Some(format!(
            "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home, polled) VALUES ({row}, '', 0, '0/0', NULL, {})
             ON CONFLICT (slot) DO UPDATE SET polled = excluded.polled, updated_at = now() WHERE coalesce(relay.polled, '') = {}",
            self.history.sql(),
            literal(stored.as_deref().unwrap_or_default()),
        )))
    }

    /// Returns the names whose columns were dropped before the first observation, each with the estimated time of the drop.
    /// A name is omitted if all pending rows are newer than that migration. `purpose` decides what happens if the estimate times out.
    async fn unrecorded_losses(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
        current: &Observation,
        history: &ScheduleHistory,
        purpose: ObservationPurpose,
    ) -> Result<BTreeMap<String, i64>, Failure> {
        let mut losses = BTreeMap::new();
        let mut has_timed_out = false;
        for name in current.names_lost_since_creation() {
            if self.described_outbox().is_none() {
                self.describe_outbox(session, source).await?;
            }
            // The estimate takes an updated row for a new one, so it is not used where a lost value would reorder events.
            let column = history.columns.get(name).cloned().unwrap_or_default();
            let would_reorder = self.described_outbox().is_some_and(|outbox| {
                let is_key =
                    outbox.shape.column_index(name).is_some_and(|it| outbox.is_key_column(it));
                is_key || (column.began_as_null() && outbox.rejects_null(name))
            });
            if would_reorder {
                losses.insert(name.to_owned(), current.now_micros);
                continue;
            }

            // After one timeout, the scans for the other columns would only time out too.
            if !has_timed_out {
                match self.estimate_loss_time(session, current, name, purpose).await {
                    Ok(Some(micros)) => {
                        losses.insert(name.to_owned(), micros);
                    }
                    Ok(None) => {}
                    Err(failure) if failure.is(SqlState::QUERY_CANCELED) => has_timed_out = true,
                    Err(failure) => return Err(failure),
                }
            }
            if has_timed_out && purpose == ObservationPurpose::Record {
                warn!(
                    table = %self.name,
                    column = name,
                    "timed out estimating when a column was dropped, so all pending scheduled rows count as older than that migration"
                );
                losses.insert(name.to_owned(), current.now_micros);
            }
        }
        Ok(losses)
    }

    /// Estimates when the column `name` was dropped, in microseconds since 1970. Returns `None` if all pending rows are newer.
    async fn estimate_loss_time(
        &self,
        session: &SqlSession,
        current: &Observation,
        name: &str,
        purpose: ObservationPurpose,
    ) -> Result<Option<i64>, Failure> {
        let number =
            current.column(name).map_or_else(|| "NULL".to_owned(), |it| it.number.to_string());
        let sql = self.sql(&LOSS_TIME.replace("$column_number$", &number));
        let times: Vec<LossTime> =
            session.fetch(&self.error_context(), purpose.scan_limits(), &sql).await?;
        Ok(times.first().map(|time| time.micros))
    }

    async fn read_columns(&self, session: &SqlSession) -> Result<Option<Observation>, Failure> {
        let mut rows: Vec<Observation> =
            session.fetch(&self.error_context(), Limits::INHERITED, &self.sql(OBSERVE)).await?;
        Ok(rows.pop())
    }

    /// Returns the recorded names of the outbox's column `name`.
    fn recorded_names<'a>(&'a self, name: &'a str) -> Vec<&'a str> {
        let mut names = vec![name];
        let renamed = self.renamed_columns().into_iter();
        names.extend(renamed.filter(|(_, current)| *current == name).map(|(former, _)| former));
        let columns = &self.history.columns;
        let numbers: Vec<i16> =
            names.iter().filter_map(|it| Some(columns.get(*it)?.number)).collect();
        let aliases = columns.iter().filter(|(_, column)| numbers.contains(&column.number));
        names.extend(aliases.map(|(alias, _)| alias.as_str()));
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Whether the outbox's column `name` has lost values in the schedule table, and the new column's initial default is unknown.
    /// A value that someone has filled in then cannot be told from that default.
    pub(super) fn is_unsure(&self, name: &str) -> bool {
        let ScheduleHistory { columns, losses, .. } = &self.history;
        let names = self.recorded_names(name);
        names.iter().any(|it| losses.contains_key(*it))
            && names.iter().filter_map(|it| columns.get(*it)).any(|column| column.is_unsure)
    }

    /// Whether a row that has lost its value of the outbox's column `name` has NULL there, and not a default.
    pub(super) fn is_null_if_lost(&self, name: &str) -> bool {
        let names = self.recorded_names(name);
        names
            .iter()
            .filter_map(|it| self.history.columns.get(*it))
            .all(RecordedColumn::began_as_null)
    }
}
