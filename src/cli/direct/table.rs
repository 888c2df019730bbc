//! Chooses the outbox table for a trial or `init --example`, and works out the roles of its
//! columns.
//!
//! A *standard* table has a column with a default name for each of the [`STANDARD_ROLES`]: ID,
//! aggregate type, aggregate ID and payload. For any other table, the roles are guessed from the
//! column names. A trial uses such a guess, or creates a missing table, only with the user's
//! consent.
//!
//! The configuration is generated from the results in [`DiscoveredSetup`].

use pgoutbox_admin::discover::{
    Catalog, Guess, RabbitMqColumns, STANDARD_ROLES, has_default_columns, large_object_payload,
};
use pgoutbox_outbox::Role;
use pgoutbox_postgres::setup::discovery::FoundOutbox;
use pgoutbox_primitives::failure::Failure;

use super::sink::CommandLineSink;
use super::{DiscoveredSetup, Purpose, mapping, print_step, user_agrees};

/// Polling treats a column of this name as the status column.
pub(super) const PROCESSED_AT: &str = "processed_at";

/// Whether the table was found, and how its columns map to roles.
#[derive(Debug)]
pub(super) enum TableLayout {
    /// There is no outbox table.
    Missing,
    /// `--table` is a pattern, or names a table that does not exist yet.
    Unknown,
    /// The columns that the default route needs have their default names.
    Standard {
        /// A column that looks like the event type, but does not have a default name.
        event_type: Option<String>,
    },
    /// The roles were guessed from the columns' names.
    Guessed(Guess),
    /// The guess is partial, because no column looks like an ID, or none like a payload.
    Partial(Guess),
}

impl DiscoveredSetup {
    /// Selects the table that `--table` names, or else searches for one. Fails if the search is
    /// ambiguous. `creates_table` is the option `--create-table`.
    pub(super) async fn find_table(
        &mut self,
        catalog: &Catalog,
        creates_table: bool,
    ) -> Result<(), Failure> {
        if let Some(name) = self.options.table.clone() {
            match &catalog.tables_named(&name).await?[..] {
                [table] => self.adopt_table(table),
                _ => {
                    self.table = name;
                    self.layout = TableLayout::Unknown;
                }
            }
            return Ok(());
        }

        let mut found = catalog.outboxes().await?;
        if creates_table {
            // `--create-table` asks for a standard table. Ignore the nonstandard candidates, so
            // that one is created despite them. The default table, `public.outbox`,
            // stays a candidate, because the new table would have its name.
            found.retain(|table| {
                table.is_default_table() || has_default_columns(table, &STANDARD_ROLES)
            });
        }
        let outbox = match &found[..] {
            [] => return Ok(()),
            // Choose the only candidate, or else the default table, which the catalog lists first.
            [outbox, others @ ..] if others.is_empty() || outbox.is_default_table() => outbox,
            several => {
                let names: Vec<String> =
                    several.iter().map(|it| format!("`{}`", it.name)).collect();
                let message = format!("found several possible outbox tables: {}", names.join(", "));
                let table = several.first().map_or_default(|it| it.name.for_config());
                let fix = match self.purpose {
                    Purpose::Trial => self.run_command(&["--table", &table]),
                    Purpose::ExampleFile => self.example_command_with(&["--table", &table]),
                };
                return Err(Failure::configuration(message).fix(format!("choose one: `{fix}`")));
            }
        };

        if !outbox.is_default_table() && has_default_columns(outbox, &STANDARD_ROLES) {
            let name = &outbox.name;
            let columns = outbox.columns.join(", ");
            print_step("found", &format!("table {name}, detected from its columns: {columns}"));
        }
        // Reuse an existing publication if the table can be read through it as it is.
        if let Some(publication) = catalog.publication(&outbox.name).await? {
            self.publication = publication;
        }
        self.adopt_table(outbox);
        Ok(())
    }

    /// Adopts `table` as the outbox, determines its layout, and prints anything that had to be
    /// guessed.
    fn adopt_table(&mut self, table: &FoundOutbox) {
        self.table = table.name.for_config();
        self.columns = table.columns.clone();
        // A payload column of type `oid` gets a warning, because it only refers to a large object.
        self.payload_warning = large_object_payload(table);

        let is_rabbitmq = self.sink.as_ref().is_some_and(CommandLineSink::is_rabbitmq);
        if is_rabbitmq && self.purpose == Purpose::ExampleFile {
            self.rabbitmq_columns = RabbitMqColumns::of(table);
        }
        let mut guess = Guess::of(table);
        if let Some(exchange) = &self.rabbitmq_columns.exchange {
            guess.topic.clone_from(exchange);
        }

        // A sink without message keys, such as RabbitMQ, needs no aggregate ID, because the default
        // route uses it only as the key. A table without one counts as standard only if the user
        // has chosen it with `--table`.
        let is_needed = |role: &Role| {
            self.sink.as_ref().is_none_or(CommandLineSink::has_message_keys)
                || *role != Role::AggregateId
        };
        let needed: Vec<Role> = STANDARD_ROLES.into_iter().filter(is_needed).collect();
        let is_named_and_sufficient =
            self.options.table.is_some() && has_default_columns(table, &needed);

        let is_standard = is_named_and_sufficient || has_default_columns(table, &STANDARD_ROLES);
        if is_standard {
            // The event type is not a standard role, so its column may still have to be guessed.
            let has_default_type = has_default_columns(table, &[Role::EventType]);
            let event_type = if has_default_type { None } else { guess.column(Role::EventType) };
            if let Some(column) = event_type {
                print_step("guessed", &format!("table {}: event_type = {column}", table.name));
            }
            self.layout = TableLayout::Standard { event_type: event_type.map(str::to_owned) };
            return;
        }

        print_step("guessed", &format!("table {}: {}", table.name, mapping::summary(&guess)));
        print_step("note", mapping::caveat(&guess));
        self.layout = if guess.missing_roles().is_empty() {
            TableLayout::Guessed(guess)
        } else {
            TableLayout::Partial(guess)
        };
    }

    /// Fails unless the table can be relayed without a configuration file. A guessed mapping or a
    /// new table needs the user's consent, which is given at a prompt, or with `--table` or
    /// `--create-table`.
    pub(super) fn confirm_table(&self, creates_table: bool) -> Result<(), Failure> {
        let table = &self.table;
        let example_command = self.example_command();
        // A polling trial sets the status column only if it has a sink or `--slot`. Otherwise it
        // falls back to read-only queries.
        let may_update_rows = self.sink.is_some() || self.options.slot.is_some();
        let nonstandard = || {
            let columns = self.columns.join("`, `");
            Failure::fixable(format!(
                "table `{table}` does not have the standard outbox columns; it has `{columns}`"
            ))
        };

        match &self.layout {
            TableLayout::Partial(_) => {
                Err(nonstandard().fix(format!("map the columns in a configuration file: `{example_command}`")))
            }
            TableLayout::Guessed(_) if self.may_set_status_column() && may_update_rows => Err(Failure::fixable(format!(
                "polling may update `{PROCESSED_AT}` in `{table}`, whose mapping is only a guess"
            ))
            .fix(format!("review the mapping in a configuration file: `{example_command}`"))),
            TableLayout::Guessed(_) if self.options.table.is_none() => {
                if user_agrees(&format!("Relay `{table}` with the guessed mapping?")) {
                    return Ok(());
                }
                let accept = self.run_command(&["--table", table]);
                Err(nonstandard().fix(format!(
                    "accept the guessed mapping with `{accept}`, or edit it in a configuration file: `{example_command}`"
                )))
            }
            TableLayout::Missing if !creates_table => {
                let message = format!("database `{}` has no outbox table", self.dbname);
                if user_agrees(&format!("{message}.\nCreate `{table}`?")) {
                    return Ok(());
                }
                let create = self.run_command(&["--create-table"]);
                Err(Failure::fixable(message).fix(format!(
                    "create one with `{create}`; for an existing table with another name, add \
                     `--table SCHEMA.TABLE`, or map its columns in a configuration file: `{example_command}`"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the search found no outbox table. This stays true after the trial has
    /// created one.
    pub(in crate::cli) fn lacks_table(&self) -> bool {
        matches!(self.layout, TableLayout::Missing)
    }

    /// Returns whether polling may set the table's `processed_at` column, although the user has not
    /// asked for that.
    pub(super) fn may_set_status_column(&self) -> bool {
        self.options.poll && self.columns.iter().any(|it| it == PROCESSED_AT)
    }
}
