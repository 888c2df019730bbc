//! Tests the rules for replaced columns on random sequences of migrations, with a table whose rows
//! know their *true values*, which are those that the application wrote. The relay must never send
//! a blank in place of a true value that a migration has lost.
//!
//! The key, `order_id`, and the payload are the vital fields that migrations change here. Whenever
//! a column is replaced by one with another name, the simulated operator puts the new name in the
//! configuration, and declares its predecessor in `former_columns`.

use std::collections::BTreeMap;

use pgoutbox_outbox::{Tuple, Value};
use pgoutbox_primitives::failure::Failure;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{FIELDS, Model, SEED_COUNT, UNUSED};
use crate::ColumnHistory;

const KEY: &str = "order_id";
const VITAL_FIELDS: [&str; 2] = [KEY, "payload"];
const KEY_DEFAULT: &str = "unset";
const STEP_COUNT: usize = 25;

#[derive(Default)]
struct StoredRow {
    /// The value that the application wrote for each field, unless it was NULL.
    true_values: BTreeMap<&'static str, String>,
    /// The value in each column, by its name, unless it is NULL.
    values: BTreeMap<String, String>,
    is_processed: bool,
}

/// A table with its rows, and a relay that polls it.
struct Outbox {
    model: Model,
    random: StdRng,
    rows: Vec<StoredRow>,
    /// The entries of `former_columns`, as YAML.
    entries: Vec<String>,
    /// Whether the application writes NULL, and migrations leave values uncopied.
    has_blanks: bool,
    has_status_column: bool,
    /// Every row that was committed before this transaction ID is processed, so an earlier
    /// migration cannot have lost a value that the next poll needs.
    caught_up_xid: u64,
}

impl Outbox {
    fn new(seed: u64, has_blanks: bool) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            model: Model::new(),
            has_status_column: random.random(),
            random,
            rows: Vec::new(),
            entries: Vec::new(),
            has_blanks,
            caught_up_xid: 0,
        }
    }

    /// Returns an error if the random step is a read whose rows must wait.
    fn step(&mut self) -> Result<(), Failure> {
        match self.random.random_range(0..12) {
            0..=2 => self.insert(),
            3..=5 => self.migrate(),
            6 => self.restore(),
            7 => self.fill_in(),
            8 => drop(self.model.observe()),
            // Read all rows, including the processed ones, as a resend does.
            9 => return self.read(|_| true, /* caught_up_xid */ 0),
            _ => return self.poll(),
        }
        Ok(())
    }

    fn column_of(&self, field: &str) -> String {
        self.model.columns.values().find(|cell| cell.value == field).unwrap().name.clone()
    }

    fn insert(&mut self) {
        self.model.log.push("insert".to_owned());
        self.model.next_xid += 1;
        let mut true_values = BTreeMap::new();
        for field in FIELDS {
            if !(self.has_blanks && self.random.random_bool(0.1)) {
                true_values.insert(field, format!("{field} {}", self.rows.len()));
            }
        }
        let values = true_values.iter().map(|(field, it)| (self.column_of(field), it.clone()));
        let values = values.collect();
        self.rows.push(StoredRow { true_values, values, is_processed: false });
    }

    fn migrate(&mut self) {
        self.model.next_xid += 1;
        let field = *VITAL_FIELDS.choose(&mut self.random).unwrap();
        let old = self.column_of(field);
        let new = format!("column_{}", self.model.log.len());
        match self.random.random_range(0..5) {
            0 => {
                // Let the relay see the column first, because it cannot follow the rename of one
                // that it has never seen.
                self.model.observe();
                self.model.rename(&old, &new);
                for row in &mut self.rows {
                    let value = row.values.remove(&old);
                    row.values.extend(value.map(|value| (new.clone(), value)));
                }
            }
            1 => {
                self.model.drop_column(&old);
                self.add_copy(field, &old, &old);
            }
            2 => {
                self.model.drop_column(&old);
                self.add_copy(field, &old, &new);
            }
            3 => {
                // The old key column stays, and the relay sees the table before and after the
                // switch.
                let old = self.column_of(KEY);
                self.model.observe();
                let number = self.model.number_of(&old);
                self.model.columns.get_mut(&number).unwrap().value = UNUSED;
                self.add_copy(KEY, &old, &new);
                self.model.observe();
            }
            _ => self.drop_unused_columns(),
        }
    }

    /// Adds the column `new` for `field`, and copies all, some or none of the values from `old`.
    fn add_copy(&mut self, field: &'static str, old: &str, new: &str) {
        self.model.add(new, field);
        // A new key column may get a constant default, which fills the rows that get no copy.
        let default = (field == KEY && self.random.random()).then(|| KEY_DEFAULT.to_owned());
        let numbered = default.clone().map(|default| (self.model.last_number, default));
        self.model.fast_defaults.extend(numbered.clone());
        self.model.constant_defaults.extend(numbered);

        let shares: &[f64] = if self.has_blanks { &[0.0, 0.5, 1.0] } else { &[1.0] };
        let copied_share = *shares.choose(&mut self.random).unwrap();
        for row in &mut self.rows {
            let copy = row.values.get(old).filter(|value| *value != KEY_DEFAULT).cloned();
            let copy = copy.filter(|_| self.random.random_bool(copied_share));
            row.values.remove(new);
            row.values.extend(copy.or(default.clone()).map(|value| (new.to_owned(), value)));
        }

        if old != new {
            self.entries.push(format!("{new}: {old}"));
            self.model.former_columns = format!("former_columns: {{{}}}", self.entries.join(", "));
        }
        self.model.update_configuration();
    }

    fn drop_unused_columns(&mut self) {
        self.model.log.push("drop the unused columns".to_owned());
        self.model.columns.retain(|_, cell| cell.value != UNUSED);
    }

    /// Restores the table into a server with lower transaction IDs. The rows stay processed only if
    /// the table has a status column.
    fn restore(&mut self) {
        self.model.observe();
        // Any value below the model's initial `next_xid` would do.
        self.model.next_xid = 10;
        self.model.restore();
        self.model.observe();
        self.caught_up_xid = 0;
        for row in &mut self.rows {
            row.is_processed = row.is_processed && self.has_status_column;
        }
    }

    /// Writes the true values into the vital columns, as an operator would to repair the blanks.
    fn fill_in(&mut self) {
        self.model.log.push("fill in".to_owned());
        for field in VITAL_FIELDS {
            let column = self.column_of(field);
            for row in &mut self.rows {
                row.values
                    .extend(row.true_values.get(field).map(|it| (column.clone(), it.clone())));
            }
        }
    }

    /// Runs one poll, whose snapshot precedes the relay's observation of the table.
    fn poll(&mut self) -> Result<(), Failure> {
        self.model.next_xid += 1;
        let snapshot_xmax = self.model.next_xid;
        self.read(|row| !row.is_processed, self.caught_up_xid)?;
        for row in &mut self.rows {
            row.is_processed = true;
        }

        // Advance `caught_up_xid` as the real poller does. Without a status column, every poll
        // advances it. With a status column, only a poll that moves past the latest replacement of
        // a column does.
        let replaced_at = self.model.history.last_replacement_xid();
        let closes =
            replaced_at.is_some_and(|it| (self.caught_up_xid..snapshot_xmax).contains(&it));
        if closes || !self.has_status_column {
            self.caught_up_xid = snapshot_xmax;
        }
        Ok(())
    }

    /// Reads the rows that `selects` accepts, and asserts that their true values are sent. If the
    /// rows must wait instead, it asserts that the printed fix would release them, and returns the
    /// failure.
    fn read(&mut self, selects: fn(&StoredRow) -> bool, caught_up_xid: u64) -> Result<(), Failure> {
        self.model.log.push(format!("read from {caught_up_xid}"));
        let rows: Vec<&StoredRow> = self.rows.iter().filter(|row| selects(row)).collect();
        match send(&mut self.model, &rows, caught_up_xid) {
            Ok(sent) => {
                for (row, values) in rows.iter().zip(sent) {
                    for (field, value) in FIELDS.into_iter().zip(values) {
                        if let Some(true_value) = row.true_values.get(field) {
                            assert_eq!(value.as_ref(), Some(true_value), "{:?}", self.model.log);
                        }
                    }
                }
                Ok(())
            }
            Err(failure) => {
                let mut fixed = self.model.clone();
                fixed.apply_fix(failure.known_fix().unwrap());
                assert!(send(&mut fixed, &rows, caught_up_xid).is_ok(), "{:?}", fixed.log);
                Err(failure)
            }
        }
    }
}

/// Observes the table, and returns the values that the relay sends for [`FIELDS`] in each row.
fn send(
    model: &mut Model,
    rows: &[&StoredRow],
    caught_up_xid: u64,
) -> Result<Vec<[Option<String>; 4]>, Failure> {
    let resolver = model.observe();
    let shape = resolver.current_shape();
    assert_eq!(shape.bindings.hold, None, "{:?}", model.log);

    let mut tuples = Vec::new();
    let mut sent = Vec::new();
    for row in rows {
        let values: Vec<_> = shape.columns.iter().map(|it| row.values.get(&it.name)).collect();
        tuples.push(Tuple::from_values(
            values.iter().map(|value| value.map_or(Value::Null, |it| Value::Text(it.as_bytes()))),
        ));
        let names = model.configured_names.each_ref();
        sent.push(names.map(|name| values[shape.column_index(name).unwrap()].cloned()));
    }
    resolver.check_table_rows(tuples.iter(), caught_up_xid)?;
    Ok(sent)
}

#[test]
fn no_lost_value_is_sent_and_one_printed_fix_releases_every_hold() {
    let mut hold_count = 0;
    for seed in 0..SEED_COUNT * 3 {
        let mut outbox = Outbox::new(seed, /* has_blanks */ true);
        for _ in 0..STEP_COUNT {
            hold_count += u64::from(outbox.step().is_err());
        }
    }
    // The test proves little unless the random steps often make rows wait.
    assert!(hold_count > SEED_COUNT, "{hold_count}");
}

/// No row has to wait if the application writes no NULL, and migrations copy every value.
#[test]
fn renames_and_complete_copies_hold_no_row_without_blanks() {
    for seed in 0..SEED_COUNT {
        let mut outbox = Outbox::new(seed, /* has_blanks */ false);
        for _ in 0..STEP_COUNT {
            assert!(outbox.step().is_ok(), "{:?}", outbox.model.log);
        }
    }
}

#[test]
fn blanks_no_longer_wait_once_the_relay_has_caught_up_and_the_old_columns_are_gone() {
    for seed in 0..SEED_COUNT {
        let mut outbox = Outbox::new(seed, /* has_blanks */ false);
        for _ in 0..STEP_COUNT {
            outbox.step().unwrap();
        }
        outbox.drop_unused_columns();
        // The first poll notices the last migration, and the second begins after that.
        outbox.poll().unwrap();
        outbox.poll().unwrap();

        // This row has NULL in every column.
        outbox.rows.push(StoredRow::default());
        assert!(outbox.poll().is_ok(), "{:?}", outbox.model.log);
    }
}

/// A new tenant's empty table goes through all past migrations while the relay is running.
#[test]
fn a_tenant_that_replays_its_migrations_while_empty_sends_its_true_values() {
    for seed in 0..SEED_COUNT {
        let mut outbox = Outbox::new(seed, /* has_blanks */ false);
        // The table starts with a column for the event type, which `drop_unused_columns` removes.
        outbox.model.add("event_type", UNUSED);
        let mut stages = vec![outbox.model.clone()];
        for _ in 0..STEP_COUNT / 3 {
            outbox.migrate();
            stages.push(outbox.model.clone());
        }
        outbox.drop_unused_columns();

        // The configuration already has the final names, and no entries in `former_columns`.
        outbox.model.update_configuration();
        outbox.model.former_columns = "former_columns: {}".to_owned();
        outbox.model.history = ColumnHistory::default();
        // The relay observes a random subset of the stages, and keeps one history across them.
        for mut stage in stages {
            if outbox.random.random() {
                stage.configured_names.clone_from(&outbox.model.configured_names);
                stage.former_columns.clone_from(&outbox.model.former_columns);
                stage.history.clone_from(&outbox.model.history);
                stage.observe();
                outbox.model.history = stage.history;
            }
        }

        outbox.insert();
        assert!(outbox.poll().is_ok(), "{:?}", outbox.model.log);
        let streamed = outbox.model.write_row();
        assert_eq!(outbox.model.read(&streamed), Ok(FIELDS), "{:?}", outbox.model.log);
    }
}
