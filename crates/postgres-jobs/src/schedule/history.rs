//! Records a schedule table's own columns, to notice when a migration drops one and thereby
//! destroys its pending values.
//!
//! A *loss* records that the column with a given name was dropped or replaced, so that the pending
//! rows may lack its values. A migration from before the first record goes unnoticed.
//!
//! A column is recognized by its number (`attnum`), which a rename keeps. All shards share the
//! history. It is JSON in the column `polled` of `pgoutbox.relay`, in the row
//! `<set>/<table>/schedule/state`. `<set>` is the name of the set of shards, or else of the slot.
//! Only `init` and the mover write it.

use std::collections::BTreeMap;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use serde::{Deserialize, Serialize};

use super::observation::Observation;
use super::table::ScheduleTable;

/// Selects an [`Observation`], if the table exists.
const OBSERVE: &str = include_str!("observe.sql");

/// What the relay has observed of a schedule table. It is stored, and read by `layout.sql`, so the
/// field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct ScheduleHistory {
    /// The server's identifier and the table's OID. A restore changes them, and renumbers the
    /// columns. It is empty before the first observation.
    identity: String,
    /// The existing columns, under their current and former names.
    columns: BTreeMap<String, RecordedColumn>,
    /// The server's time when the relay noticed that each name had lost its column, in
    /// microseconds since 1970.
    losses: BTreeMap<String, i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
struct RecordedColumn {
    number: i16,
    /// The constant default in the rows that are older than the column, as first observed.
    initial_default: Option<String>,
}

impl ScheduleHistory {
    /// Returns the history after an observation of the `current` columns. It follows renames, and
    /// records a loss for each name whose column was dropped or replaced.
    fn observe(&self, current: &Observation) -> Self {
        let mut next = Self {
            identity: current.identity.clone(),
            columns: BTreeMap::new(),
            losses: self.losses.clone(),
        };
        let new_numbers = self.new_numbers(current);
        let has_become =
            |old: &RecordedColumn, number: i16| new_numbers.get(&old.number) == Some(&number);

        for column in &current.columns {
            let name = &column.name;
            let mut recorded = RecordedColumn {
                number: column.number,
                initial_default: column.initial_default.clone(),
            };
            for (old_name, old) in &self.columns {
                if !has_become(old, column.number) {
                    continue;
                }
                recorded = RecordedColumn { number: column.number, ..old.clone() };
                if old_name != name
                    && let Some(noticed) = self.losses.get(old_name)
                {
                    // The column was renamed, so a loss under its old name also applies to the new
                    // one.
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
                // The column was renamed, and no other has taken its name, which stays as an alias.
                (Some(renamed), None) => {
                    let alias = RecordedColumn { number: renamed.number, ..old.clone() };
                    next.columns.insert(name.clone(), alias);
                    true
                }
                // The old column still exists as `survivor`, and `owner` has the name. No values
                // are lost if they are the same column, or have swapped names.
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

pub(super) struct HistoryChange {
    /// The statement that stores the new history.
    write: String,
    /// The names that have just lost their columns.
    lost_names: Vec<String>,
}

impl ScheduleTable {
    /// Compares the table's columns with their history, and stores any change.
    #[boxed]
    pub async fn record_columns(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<(), Failure> {
        let Some(change) = self.observe_columns(session, source).await? else { return Ok(()) };
        session.batch(&format!("recording the columns of `{}`", self.name), &change.write).await?;

        if !change.lost_names.is_empty() {
            self.describe_outbox(session, source).await?;
        }
        let is_lost = |name: &String| change.lost_names.contains(name);
        let columns = self.event_columns.iter();
        for column in
            columns.filter(|it| is_lost(&it.name) || it.replaced_names.iter().any(is_lost))
        {
            warn!(
                table = %self.name,
                column = column.name,
                fix = "make sure that the migration has copied the values",
                "a column of a schedule table was dropped or replaced, so the pending rows may lack its values"
            );
        }
        Ok(())
    }

    /// Updates the history in memory. If the stored one is outdated, returns the change that
    /// replaces it.
    pub(super) async fn observe_columns(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<Option<HistoryChange>, Failure> {
        // Determine the history's row in `pgoutbox.relay`, once that table is usable (`has_state`).
        // A reader that does not use its configured slot, such as `tail`, has the slot's name in
        // `observed_slot`.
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
        let next = self.history.observe(&current);
        if next == self.history {
            return Ok(None);
        }
        let new_losses =
            next.losses.iter().filter(|(name, time)| self.history.losses.get(*name) != Some(*time));
        let lost_names = new_losses.map(|(name, _)| name.clone()).collect();
        self.history = next;

        // The statement overwrites only the history that was read above. If another process has
        // changed it since, that change stays, and the next observation starts from it. Only
        // `slot` and `polled` matter in this row, so the other columns get placeholders.
        let Some(row) = &self.history_row else { return Ok(None) };
        let write = format!(
            "INSERT INTO pgoutbox.relay (slot, system_identifier, timeline, created_lsn, home, polled) VALUES ({row}, '', 0, '0/0', NULL, {})
             ON CONFLICT (slot) DO UPDATE SET polled = excluded.polled, updated_at = now() WHERE coalesce(relay.polled, '') = {}",
            self.history.sql(),
            literal(stored.as_deref().unwrap_or_default()),
        );
        Ok(Some(HistoryChange { write, lost_names }))
    }

    async fn read_columns(&self, session: &SqlSession) -> Result<Option<Observation>, Failure> {
        let mut rows: Vec<Observation> =
            session.fetch(&self.error_context(), Limits::INHERITED, &self.sql(OBSERVE)).await?;
        Ok(rows.pop())
    }

    /// Returns every name under which the history may list the outbox's column `name`: that name,
    /// its former names in the outbox, and the other names that those columns have had in the
    /// schedule table.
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

    /// Whether a row that has lost its value of the outbox's column `name` has NULL there, and not
    /// a default.
    pub(super) fn is_null_if_lost(&self, name: &str) -> bool {
        let names = self.recorded_names(name);
        names
            .iter()
            .filter_map(|it| self.history.columns.get(*it))
            .all(|column| column.initial_default.is_none())
    }
}
