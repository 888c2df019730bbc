//! Tests the column history against a model of a table, with chosen and with random migrations.
//!
//! The application writes four *fields*, which are named after their original columns. A column's
//! value is the name of the field that was written to it, so a row is resolved correctly if each
//! configured name yields its own field.
//!
//! The relay *observes* the table when it reads the current columns and updates its history. It
//! does not see a migration until then.

mod true_values;

use std::collections::BTreeMap;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_outbox::{Column, ColumnHold, Role, RoleSource, Tuple, Value, types};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{ColumnHistory, ColumnResolver, CurrentColumns};

const FIELDS: [&str; 4] = ["id", "order_id", "payload", "tenant"];
/// The value of a column to which the application writes no field.
const UNUSED: &str = "unused";
/// What a configured name yields if the row has no column for it.
const NULL: &str = "NULL";

const SEED_COUNT: u64 = 100;
const MAX_MIGRATIONS: usize = 6;

#[derive(Clone, Debug)]
struct Cell {
    name: String,
    value: &'static str,
}

type Row = Vec<Cell>;

/// A table, and the configuration and stored history of its relay.
#[derive(Clone)]
struct Model {
    columns: BTreeMap<i16, Cell>,
    last_number: i16,
    next_xid: u64,
    /// The numbers of the `NOT NULL` columns without a default.
    always_written: Vec<i16>,
    /// The value that `ADD COLUMN … DEFAULT` has given to the older rows, by column number.
    fast_defaults: BTreeMap<i16, String>,
    /// Each current default that is a literal, by column number.
    constant_defaults: BTreeMap<i16, String>,
    /// The name that the configuration has for each of [`FIELDS`]. Index 1 is the aggregate ID,
    /// and thus the ordering key.
    configured_names: [String; 4],
    /// The setting `former_columns` as YAML, including its key.
    former_columns: String,
    history: ColumnHistory,
    /// The steps so far, for the message of a failed assertion.
    log: Vec<String>,
}

impl Model {
    /// Creates the table, and records it as `pgoutbox init` does.
    fn new() -> Self {
        let mut model = Self {
            columns: BTreeMap::new(),
            last_number: 0,
            next_xid: 100,
            always_written: Vec::new(),
            fast_defaults: BTreeMap::new(),
            constant_defaults: BTreeMap::new(),
            configured_names: FIELDS.map(str::to_owned),
            former_columns: "former_columns: {}".to_owned(),
            history: ColumnHistory::default(),
            log: Vec::new(),
        };
        // Dropping this first column makes a restore renumber all the others.
        model.add("note", UNUSED);
        for field in FIELDS {
            model.add(field, field);
        }
        model.observe();
        model.log.clear();
        model
    }

    fn add(&mut self, name: &str, value: &'static str) {
        self.log.push(format!("add {name} for {value}"));
        self.last_number += 1;
        self.columns.insert(self.last_number, Cell { name: name.to_owned(), value });
    }

    fn drop_column(&mut self, name: &str) {
        self.log.push(format!("drop {name}"));
        self.columns.retain(|_, cell| cell.name != name);
    }

    fn rename(&mut self, old: &str, new: &str) {
        self.log.push(format!("rename {old} to {new}"));
        let number = self.number_of(old);
        self.columns.get_mut(&number).unwrap().name = new.to_owned();
    }

    fn replace(&mut self, old: &str, new: &str) {
        let value = self.columns[&self.number_of(old)].value;
        self.drop_column(old);
        self.add(new, value);
    }

    /// Swaps the names of two columns. The application's inserts do not change, so the two fields
    /// change columns too.
    fn swap(&mut self, first: &str, second: &str) {
        self.log.push(format!("swap {first} and {second}"));
        let [first, second] = [first, second].map(|name| self.number_of(name));
        let before = self.columns.clone();
        self.columns.insert(first, before[&second].clone());
        self.columns.insert(second, before[&first].clone());
    }

    fn number_of(&self, name: &str) -> i16 {
        self.current_columns().number_of(name).unwrap()
    }

    fn write_row(&self) -> Row {
        self.columns.values().cloned().collect()
    }

    /// Returns a row of the table with these pairs of a column and its value. The other columns are
    /// NULL.
    fn tuple(&self, values: &[(&str, &'static str)]) -> Tuple {
        Tuple::from_values(self.columns.values().map(|cell| {
            let pair = values.iter().find(|(name, _)| *name == cell.name);
            pair.map_or(Value::Null, |(_, value)| Value::Text(value.as_bytes()))
        }))
    }

    /// Observes the table, and returns the fix if a resend refuses a row with these values. The
    /// other columns are NULL, and the row may be older than every migration.
    fn fix_for_old_row(&mut self, values: &[(&str, &'static str)]) -> Option<String> {
        let tuple = self.tuple(values);
        let resolver = self.observe();
        let failure =
            resolver.check_table_rows([&tuple].into_iter(), /* caught_up_xid */ 0).err()?;
        Some(failure.known_fix().unwrap().to_owned())
    }

    /// Renumbers the columns as a dump and a restore do, and transfers the history.
    fn restore(&mut self) {
        self.log.push("restore".to_owned());
        let new_numbers = self.columns.keys().zip(1..);
        self.constant_defaults = new_numbers
            .filter_map(|(old, new)| Some((new, self.constant_defaults.get(old)?.clone())))
            .collect();
        self.fast_defaults.clear();
        self.columns = (1..).zip(self.write_row()).collect();
        self.last_number = *self.columns.keys().next_back().unwrap();
        self.history =
            self.history.renumbered(&self.current_columns(), /* is_restored */ true);
    }

    /// Configures the current name of each field's column.
    fn update_configuration(&mut self) {
        self.log.push("update the configuration".to_owned());
        for (field, name) in FIELDS.into_iter().zip(&mut self.configured_names) {
            if let Some(cell) = self.columns.values().find(|cell| cell.value == field) {
                name.clone_from(&cell.name);
            }
        }
    }

    /// Pastes the first `former_columns` setting in `fix` into the configuration.
    fn apply_fix(&mut self, fix: &str) {
        let setting = fix.split('`').find(|span| span.starts_with("former_columns: {")).unwrap();
        self.log.push(format!("set {setting}"));
        self.former_columns = setting.to_owned();
    }

    fn observe(&mut self) -> ColumnResolver {
        self.log.push("observe".to_owned());
        self.next_xid += 1;
        let source = self.source();
        let table = source.tables[0].clone();
        let resolver = ColumnResolver::new(&source, table, self.current_columns(), &self.history);
        self.history = ColumnHistory::clone(resolver.history());
        resolver
    }

    /// Observes the table, and returns the value of each configured name in `row`.
    fn read(&mut self, row: &[Cell]) -> Result<[&'static str; 4], ColumnHold> {
        let resolver = self.observe();
        self.read_with(&resolver, row)
    }

    fn read_with(
        &self,
        resolver: &ColumnResolver,
        row: &[Cell],
    ) -> Result<[&'static str; 4], ColumnHold> {
        let shape = resolver.shape_of(&columns_of(row));
        if let Some(hold) = shape.bindings.hold {
            return Err(hold);
        }
        let value_of =
            |name: &String| shape.column_index(name).map_or(NULL, |index| row[index].value);
        Ok(self.configured_names.each_ref().map(value_of))
    }

    /// Asserts that `row` is held with a fix that proposes `setting`, and applies that fix.
    #[track_caller]
    fn release(&mut self, row: &[Cell], setting: &str) {
        let hold = self.read(row).unwrap_err();
        self.apply_fix(&hold.fix);
        assert_eq!(self.former_columns, setting);
    }

    /// Asserts that each row yields the right values, and that neither observing the table again
    /// nor parking the row changes that.
    #[track_caller]
    fn assert_all_resolved(&mut self, rows: &[Row]) {
        let first = self.observe();
        let second = self.observe();
        assert_eq!(first.history(), second.history(), "{:?}", self.log);
        for row in rows {
            let context = format!("{row:?} after {:?}", self.log);
            assert_eq!(self.read_with(&first, row), Ok(FIELDS), "{context}");
            let parked = as_parked(&first, row);
            assert_eq!(self.read_with(&second, &parked), Ok(FIELDS), "{context}");
            assert_eq!(columns_of(&as_parked(&second, &parked)), columns_of(&parked), "{context}");
        }
    }

    fn current_columns(&self) -> CurrentColumns {
        CurrentColumns {
            by_number: self.columns.keys().copied().zip(columns_of(&self.write_row())).collect(),
            last_number: self.last_number,
            next_xid: self.next_xid,
            always_written: self.always_written.clone(),
            fast_defaults: self.fast_defaults.clone(),
            constant_defaults: self.constant_defaults.clone(),
            ..CurrentColumns::default()
        }
    }

    fn source(&self) -> PostgresConfig {
        let [id, order_id, payload, tenant] = &self.configured_names;
        let former_columns = &self.former_columns;
        let yaml = format!(
            "
source:
  postgres:
    url: x
    tables:
      - table: public.outbox
        columns: {{id: {id}, aggregate_id: {order_id}, payload: {payload}}}
        {former_columns}
routes:
  - headers: {{tenant: '${{{tenant}}}'}}
"
        );
        Config::parse(&yaml, /* path */ None, &|_variable| None).unwrap().postgres().unwrap().source
    }
}

fn columns_of(row: &[Cell]) -> Vec<Column> {
    row.iter().map(|cell| Column { name: cell.name.clone(), type_oid: types::TEXT }).collect()
}

/// Returns `row` with the names under which the relay would park it.
fn as_parked(resolver: &ColumnResolver, row: &[Cell]) -> Row {
    let columns = resolver.shape_of(&columns_of(row)).columns;
    row.iter()
        .zip(columns)
        .map(|(cell, column)| Cell { name: column.name, value: cell.value })
        .collect()
}

#[test]
fn a_rename_is_followed_with_a_warning_until_the_configuration_has_the_new_name() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.rename("order_id", "job_id");
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert_eq!(model.read(&model.write_row()), Ok(FIELDS));
    let warnings = model.observe().outdated_names();
    assert!(warnings[0].known_fix().unwrap().contains("`aggregate_id: job_id`"));

    model.update_configuration();
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert!(model.observe().outdated_names().is_empty());
}

#[test]
fn a_name_that_was_never_observed_is_identified_by_its_position() {
    let mut model = Model::new();
    model.rename("order_id", "draft");
    let row = model.write_row();
    model.rename("draft", "job_id");
    assert_eq!(model.read(&row), Ok(FIELDS));
}

#[test]
fn a_column_that_is_replaced_under_its_own_name_needs_no_decision() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.add("big_id", UNUSED);
    let row_with_both = model.write_row();
    model.observe();
    model.drop_column("id");
    model.rename("big_id", "id");
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert_eq!(model.read(&row_with_both), Ok(FIELDS));
}

#[test]
fn a_replacement_holds_the_rows_that_lack_the_configured_column() {
    for has_new_name in [false, true] {
        let mut model = Model::new();
        let old_row = model.write_row();
        model.replace("order_id", "job_id");
        let new_row = model.write_row();
        if has_new_name {
            model.update_configuration();
        }

        let held_row = if has_new_name { &old_row } else { &new_row };
        model.release(held_row, "former_columns: {job_id: order_id}");
        assert_eq!(model.read(&old_row), Ok(FIELDS));
        assert_eq!(model.read(&new_row), Ok(FIELDS));
    }
}

#[test]
fn a_dropped_header_column_holds_new_rows_until_null_is_accepted() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.drop_column("tenant");
    let new_row = model.write_row();
    model.release(&new_row, "former_columns: {tenant: null}");
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert_eq!(model.read(&new_row), Ok(["id", "order_id", "payload", NULL]));
}

#[test]
fn each_swap_of_two_names_needs_its_own_decision() {
    let mut model = Model::new();
    // Entries such as `tenant: tenant` say that the column now called `tenant` replaces the one
    // that had this name. Only a changed entry is a new decision, so the second fix removes them.
    for setting in ["former_columns: {order_id: order_id, tenant: tenant}", "former_columns: {}"] {
        let old_row = model.write_row();
        model.swap("order_id", "tenant");
        model.release(&old_row, setting);
        assert_eq!(model.read(&old_row), Ok(FIELDS));
        assert_eq!(model.read(&model.write_row()), Ok(FIELDS));
    }
}

#[test]
fn one_fix_keeps_swapped_names_apart_after_one_of_them_is_renamed() {
    for is_swap_observed in [false, true] {
        let mut model = Model::new();
        let mut rows = vec![model.write_row()];
        model.swap("order_id", "tenant");
        rows.push(model.write_row());
        if is_swap_observed {
            model.observe();
        }
        model.rename("tenant", "zone");
        rows.push(model.write_row());

        model.release(&rows[2], "former_columns: {order_id: order_id, zone: tenant}");
        model.assert_all_resolved(&rows);
        model.update_configuration();
        model.assert_all_resolved(&rows);
    }
}

#[test]
fn dropping_one_of_two_swapped_columns_does_not_bind_both_names_to_the_other() {
    let mut model = Model::new();
    model.swap("order_id", "tenant");
    model.observe();
    model.drop_column("tenant");
    let row = model.write_row();
    model.release(&row, "former_columns: {tenant: null}");
}

#[test]
fn a_row_from_before_a_decided_swap_survives_a_later_rename() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.swap("order_id", "tenant");
    model.release(&old_row, "former_columns: {order_id: order_id, tenant: tenant}");
    // The history records the decision before the rename.
    model.observe();
    model.rename("tenant", "zone");
    model.update_configuration();
    assert_eq!(model.read(&old_row), Ok(FIELDS));
}

#[test]
fn a_name_becomes_ambiguous_when_a_new_column_takes_it() {
    for is_rename_observed in [false, true] {
        let mut model = Model::new();
        model.rename("order_id", "job_id");
        if is_rename_observed {
            model.observe();
        }
        model.add("order_id", UNUSED);
        let row = model.write_row();
        assert!(model.read(&row).unwrap_err().message.contains("ambiguous"));

        model.update_configuration();
        assert_eq!(model.read(&row), Ok(FIELDS));
    }
}

#[test]
fn a_replaced_id_warns_until_the_old_column_is_dropped() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.rename("id", "old_id");
    model.add("id", "id");
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert_eq!(model.read(&model.write_row()), Ok(FIELDS));
    assert_eq!(model.observe().outdated_names().len(), 1);

    model.drop_column("old_id");
    assert!(model.observe().outdated_names().is_empty());
}

/// The new key column has a value in every row, so no row is held. The warning lasts until the
/// operator applies its fix.
#[test]
fn a_filled_replacement_warns_until_it_is_confirmed() {
    let mut model = Model::new();
    model.rename("order_id", "old_order_id");
    model.add("order_id", "order_id");
    model.always_written.push(model.last_number);
    assert_eq!(model.read(&model.write_row()), Ok(FIELDS));

    let warnings = model.observe().outdated_names();
    model.apply_fix(warnings[0].known_fix().unwrap());
    assert!(model.observe().outdated_names().is_empty());
}

/// The placeholder is the default `none`, which `ADD COLUMN` has given to the older rows.
#[test]
fn a_placeholder_in_a_new_key_column_is_compared_with_the_old_column() {
    let mut model = Model::new();
    model.add("job_id", "order_id");
    model.fast_defaults.insert(model.last_number, "none".to_owned());
    model.configured_names[1] = "job_id".to_owned();
    // A row passes if both columns agree, and waits if only the old column has its key.
    assert_eq!(model.fix_for_old_row(&[]), None);
    assert_eq!(model.fix_for_old_row(&[("order_id", "a"), ("job_id", "a")]), None);
    assert_eq!(model.fix_for_old_row(&[("order_id", "none"), ("job_id", "none")]), None);
    assert!(model.fix_for_old_row(&[("order_id", "a")]).is_some());
    assert!(model.fix_for_old_row(&[("order_id", "a"), ("job_id", "none")]).is_some());

    // Without the old column, a row with the placeholder waits until the fix is applied.
    model.drop_column("order_id");
    let fix = model.fix_for_old_row(&[("job_id", "none")]).unwrap();
    model.apply_fix(&fix);
    assert_eq!(model.fix_for_old_row(&[("job_id", "none")]), None);
}

#[test]
fn a_row_with_another_key_in_the_old_column_waits_for_a_null_entry() {
    let mut model = Model::new();
    model.add("job_id", "order_id");
    model.configured_names[1] = "job_id".to_owned();
    let row = [("order_id", "a"), ("job_id", "b")];
    let fix = model.fix_for_old_row(&row).unwrap();
    model.apply_fix(&fix);
    assert_eq!(model.former_columns, "former_columns: {job_id: null}");
    assert_eq!(model.fix_for_old_row(&row), None);
}

#[test]
fn a_null_in_a_replaced_header_is_sent_with_one_warning() {
    let mut model = Model::new();
    let before = model.history.clone();
    model.replace("tenant", "tenant");
    assert_eq!(model.fix_for_old_row(&[]), None);

    let resolver = model.observe();
    assert_eq!(resolver.migrations_since(&before).len(), 1);
    assert!(resolver.migrations_since(&model.history).is_empty());
}

#[test]
fn the_warning_about_a_replaced_payload_gives_the_entry_that_accepts_null() {
    let mut model = Model::new();
    let before = model.history.clone();
    model.replace("payload", "payload");
    assert!(model.fix_for_old_row(&[]).is_some());

    let notes = model.observe().migrations_since(&before);
    model.apply_fix(notes[0].warning.known_fix().unwrap());
    assert_eq!(model.fix_for_old_row(&[]), None);
}

#[test]
fn a_dropped_optional_column_holds_nothing_and_can_still_get_a_successor() {
    let mut model = Model::new();
    // A column of this name supplies the event type, although the configuration does not name it.
    model.add("type", UNUSED);
    model.observe();
    let before = model.history.clone();
    model.replace("type", "kind");
    model.assert_all_resolved(&[model.write_row()]);
    assert_eq!(model.observe().migrations_since(&before).len(), 1);

    model.former_columns = "former_columns: {kind: type}".to_owned();
    let shape = model.observe().current_shape();
    let successor = RoleSource::Column(shape.column_index("kind").unwrap());
    assert_eq!(*shape.role(Role::EventType), successor);
}

/// A row whose key column contains a former default must wait, because its real key may be lost.
#[test]
fn a_default_that_was_set_and_dropped_again_is_no_key() {
    let mut model = Model::new();
    model.add("job_id", "order_id");
    let new_column = *model.columns.keys().next_back().unwrap();
    model.constant_defaults.insert(new_column, "unset".to_owned());
    model.observe();
    model.constant_defaults.clear();
    model.drop_column("order_id");
    model.update_configuration();
    assert_eq!(model.fix_for_old_row(&[("job_id", "a")]), None);
    assert!(model.fix_for_old_row(&[("job_id", "unset")]).is_some());
}

/// The relay refuses to shard by a new key column while the old column exists. A row may still have
/// its key there, and would then go to the wrong shard.
#[test]
fn a_new_key_column_selects_no_shard_beside_the_old_one() {
    let mut model = Model::new();
    model.add("job_id", "order_id");
    model.configured_names[1] = "job_id".to_owned();
    let failure = model.observe().check_shard_column("job_id").unwrap_err();
    model.apply_fix(failure.known_fix().unwrap());
    assert!(model.observe().check_shard_column("job_id").is_ok());
}

#[test]
fn a_rename_is_still_followed_after_a_restore_has_renumbered_the_columns() {
    let mut model = Model::new();
    let old_row = model.write_row();
    model.drop_column("note");
    model.observe();
    model.rename("order_id", "job_id");

    model.restore();
    assert_eq!(model.read(&old_row), Ok(FIELDS));
    assert_eq!(model.read(&model.write_row()), Ok(FIELDS));
}

#[test]
fn random_renames_never_hold_a_row() {
    let kinds =
        [Migration::Rename, Migration::RenameBack, Migration::AddUnused, Migration::DropUnused];
    for seed in 0..SEED_COUNT {
        let (mut model, rows) = migrate_randomly(seed, &kinds);
        model.assert_all_resolved(&rows);
    }
}

#[test]
fn one_printed_fix_releases_a_row_after_random_swaps_or_replacements_under_the_same_name() {
    for kind in [Migration::Swap, Migration::ReplaceUnderSameName] {
        for seed in 0..SEED_COUNT {
            let (mut model, rows) =
                migrate_randomly(seed, &[kind, Migration::AddUnused, Migration::DropUnused]);
            let mut resolver = model.observe();
            for row in &rows {
                if let Err(hold) = model.read_with(&resolver, row) {
                    model.apply_fix(&hold.fix);
                    resolver = model.observe();
                }
                assert_eq!(
                    model.read_with(&resolver, row),
                    Ok(FIELDS),
                    "{row:?} after {:?}",
                    model.log
                );
            }
            model.assert_all_resolved(&rows);
        }
    }
}

/// The printed fix is not applied, because it can only guess which of several new columns replaces
/// which old one.
#[test]
fn a_row_is_held_or_correct_after_random_replacements_under_new_names() {
    let kinds = [
        Migration::ReplaceUnderNewName,
        Migration::Rename,
        Migration::AddUnused,
        Migration::DropUnused,
    ];
    for seed in 0..SEED_COUNT {
        let (mut model, rows) = migrate_randomly(seed, &kinds);
        let resolver = model.observe();
        for row in &rows {
            if let Ok(values) = model.read_with(&resolver, row) {
                assert_eq!(values, FIELDS, "{row:?} after {:?}", model.log);
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Migration {
    Rename,
    /// Gives a field's column its original name again.
    RenameBack,
    AddUnused,
    DropUnused,
    ReplaceUnderSameName,
    ReplaceUnderNewName,
    Swap,
}

/// Applies random migrations of these `kinds`, of which the relay observes only some. Returns a row
/// from each state of the table. Some of the rows have been parked on the way.
fn migrate_randomly(seed: u64, kinds: &[Migration]) -> (Model, Vec<Row>) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = Model::new();
    let mut rows = vec![model.write_row()];
    for step in 0..random.random_range(1..=MAX_MIGRATIONS) {
        let (unused, used): (Row, Row) =
            model.write_row().into_iter().partition(|cell| cell.value == UNUSED);
        let Cell { name, value: field } = used.choose(&mut random).unwrap();
        let new_name = format!("column_{step}");
        match kinds.choose(&mut random).unwrap() {
            Migration::Rename => model.rename(name, &new_name),
            Migration::RenameBack => model.rename(name, field),
            Migration::AddUnused => model.add(&new_name, UNUSED),
            Migration::DropUnused => {
                if let Some(cell) = unused.choose(&mut random) {
                    model.drop_column(&cell.name);
                }
            }
            Migration::ReplaceUnderSameName => model.replace(name, name),
            Migration::ReplaceUnderNewName => model.replace(name, &new_name),
            Migration::Swap => model.swap(name, &used.choose(&mut random).unwrap().name),
        }
        rows.push(model.write_row());

        if random.random_bool(0.5) {
            if random.random_bool(0.5) {
                model.update_configuration();
            }
            let resolver = model.observe();
            let parked = as_parked(&resolver, rows.choose(&mut random).unwrap());
            rows.push(parked);
        }
    }
    (model, rows)
}

/// A tenant is a table that matches a pattern, here `*.outbox`. It is unrelated to the field
/// `tenant`.
#[test]
fn a_tenant_that_has_not_got_the_new_key_column_yet_is_held_until_former_columns_names_the_old_one()
{
    let resolver = |settings: &str, history: &ColumnHistory| {
        let yaml = format!(
            "source: {{postgres: {{url: x, tables: [{{table: '*.outbox', {settings}}}]}}}}"
        );
        let config = Config::parse(&yaml, /* file */ None, &|_: &str| None).unwrap();
        let source = config.source.postgres().unwrap();
        let columns = ["id", "order_id", "payload"]
            .map(|name| Column { name: name.to_owned(), type_oid: types::TEXT });
        let current = CurrentColumns {
            by_number: (1..).zip(columns).collect(),
            last_number: 3,
            ..CurrentColumns::default()
        };
        ColumnResolver::new(source, source.table("tenant", "outbox").unwrap(), current, history)
    };
    let before = resolver("columns: {aggregate_id: order_id}", &ColumnHistory::default());

    let updated_too_early = resolver("columns: {aggregate_id: job_id}", before.history());
    let hold = updated_too_early.current_shape().bindings.hold.unwrap();
    assert!(hold.fix.contains("the `tables` entry for `*.outbox`"), "{}", hold.fix);
    let setting = hold.fix.split('`').find(|span| span.starts_with("former_columns")).unwrap();

    let fixed = resolver(
        &format!("columns: {{aggregate_id: job_id}}, {setting}"),
        updated_too_early.history(),
    );
    let shape = fixed.current_shape();
    assert_eq!(shape.bindings.hold, None);
    assert_eq!(shape.column_index("job_id"), Some(1));
}

#[test]
fn a_tenant_that_has_never_had_a_payload_is_held_until_former_columns_names_its_column() {
    let resolver = |entry: &str| {
        let yaml = format!("source: {{postgres: {{url: x, tables: [{{{entry}}}]}}}}");
        let config = Config::parse(&yaml, /* file */ None, &|_: &str| None).unwrap();
        let source = config.source.postgres().unwrap();
        let columns = ["id", "aggregate_type", "aggregate_id", "body"]
            .map(|name| Column { name: name.to_owned(), type_oid: types::TEXT });
        let current = CurrentColumns {
            by_number: (1..).zip(columns).collect(),
            last_number: 4,
            ..CurrentColumns::default()
        };
        let table = source.table("tenant", "outbox").unwrap();
        ColumnResolver::new(source, table, current, &ColumnHistory::default())
    };

    let tenant = resolver("table: '*.outbox'");
    assert!(tenant.lacks_required_column());
    let hold = tenant.current_shape().bindings.hold.unwrap();
    assert!(hold.fix.contains("add `payload: OLD`"), "{}", hold.fix);
    assert_eq!(hold.code, "incomplete_row");
    assert!(hold.fix.contains("with `origin: none`"), "{}", hold.fix);

    // The former name of another column is no name of the payload.
    let renamed = resolver("table: '*.outbox', former_columns: {id: event_id, payload: body}");
    let payload_names: Vec<&str> = renamed.payload_names().collect();
    assert!(payload_names.contains(&"body"), "{payload_names:?}");
    assert!(!payload_names.contains(&"event_id"), "{payload_names:?}");

    let fixed = resolver("table: '*.outbox', former_columns: {payload: body}");
    assert!(!fixed.lacks_required_column());
    assert_eq!(fixed.current_shape().bindings.hold, None);

    // For a table that is configured by name, the missing column is a mistake in the configuration.
    assert!(!resolver("table: tenant.outbox").lacks_required_column());
}
