//! Which table is relayed, and whether a guessed mapping may be used.

use postgres_protocol::escape::escape_identifier;

use super::sink::DirectSink;
use super::{Direct, mapping, say, user_agrees};
use crate::admin::discover::{Catalog, Guess, STANDARD, has_default_columns, large_object_payload};
use crate::outbox::Role;
use crate::postgres::replication::quote::TableName;
use crate::postgres::setup::discovery::FoundOutbox;
use crate::primitives::failure::Failure;

/// Polling treats a column of this name as the status column.
pub(super) const PROCESSED_AT: &str = "processed_at";

/// What is known of the table's columns.
#[derive(Debug)]
pub(super) enum Layout {
    /// There is no outbox table.
    Missing,
    /// `--table` is a pattern, or names a table that does not exist yet.
    Unknown,
    /// The default route needs no mapping.
    Standard {
        /// A column that looks like the event type, but does not have a default name.
        event_type: Option<String>,
    },
    Guessed(Guess),
    /// None looks like an ID, or none like a payload.
    Unmapped,
}

impl Direct {
    pub(super) async fn find_table(
        &mut self,
        catalog: &Catalog,
        creates_table: bool,
    ) -> Result<(), Failure> {
        if let Some(name) = self.options.table.clone() {
            match &catalog.named(&name).await?[..] {
                [table] => self.choose(table),
                _ => (self.table, self.layout) = (name, Layout::Unknown),
            }
            return Ok(());
        }
        let mut found = catalog.outboxes().await?;
        found.retain(|it| !creates_table || it.is_usual() || has_default_columns(it, &STANDARD));
        let outbox = match &found[..] {
            [] => return Ok(()),
            [outbox, others @ ..] if others.is_empty() || outbox.is_usual() => outbox,
            several => {
                let names: Vec<String> =
                    several.iter().map(|it| format!("`{}`", it.name)).collect();
                let message = format!("found several possible outbox tables: {}", names.join(", "));
                let table = several.first().map(|it| configured(&it.name)).unwrap_or_default();
                let fix = self.run_command(&["--table", &table]);
                return Err(Failure::configuration(message).fix(format!("choose one: `{fix}`")));
            }
        };
        if !outbox.is_usual() && has_default_columns(outbox, &STANDARD) {
            let name = &outbox.name;
            let columns = outbox.columns.join(", ");
            say("found", &format!("table {name}, detected from its columns: {columns}"));
        }
        if let Some(publication) = catalog.publication(&outbox.name).await? {
            self.publication = publication;
        }
        self.choose(outbox);
        Ok(())
    }

    fn choose(&mut self, table: &FoundOutbox) {
        self.table = configured(&table.name);
        self.columns = table.columns.clone();
        self.payload_warning = large_object_payload(table);
        // RabbitMQ's default route has no key.
        let is_needed = |role: &Role| {
            self.sink.as_ref().is_none_or(DirectSink::has_keys) || *role != Role::AggregateId
        };
        let needed: Vec<Role> = STANDARD.into_iter().filter(is_needed).collect();
        let is_enough = self.options.table.is_some() && has_default_columns(table, &needed);
        self.layout = match Guess::of(table) {
            guess if is_enough || has_default_columns(table, &STANDARD) => {
                let guess = guess.filter(|_| !has_default_columns(table, &[Role::EventType]));
                let event_type = guess.and_then(|it| it.column(Role::EventType).map(str::to_owned));
                if let Some(column) = &event_type {
                    say("guessed", &format!("table {}: event_type = {column}", table.name));
                }
                Layout::Standard { event_type }
            }
            Some(guess) => {
                say("guessed", &format!("table {}: {}", table.name, mapping::summary(&guess)));
                say("note", mapping::caveat(&guess));
                Layout::Guessed(guess)
            }
            None => Layout::Unmapped,
        };
    }

    /// Fails unless the table can be relayed without a configuration file. A guess needs the user's consent: an
    /// answer, or `--table`.
    pub(super) fn accept_table(&self, creates_table: bool) -> Result<(), Failure> {
        let table = &self.table;
        let file = self.example_command();
        // Any other trial previews a table that polling would update.
        let is_lasting = self.sink.is_some() || self.options.slot.is_some();
        let nonstandard = || {
            let columns = self.columns.join("`, `");
            Failure::fixable(format!(
                "table `{table}` does not have the standard outbox columns; it has `{columns}`"
            ))
        };
        match &self.layout {
            Layout::Unmapped => {
                Err(nonstandard().fix(format!("map the columns in a configuration file: `{file}`")))
            }
            Layout::Guessed(_) if self.would_mark() && is_lasting => Err(Failure::fixable(format!(
                "polling may update `{PROCESSED_AT}` in `{table}`, whose mapping is only a guess"
            ))
            .fix(format!("review the mapping in a configuration file: `{file}`"))),
            Layout::Guessed(_) if self.options.table.is_none() => {
                if user_agrees(&format!("Relay `{table}` with the guessed mapping?")) {
                    return Ok(());
                }
                let accept = self.run_command(&["--table", table]);
                Err(nonstandard().fix(format!(
                    "accept the guessed mapping with `{accept}`, or edit it in a configuration file: `{file}`"
                )))
            }
            Layout::Missing if !creates_table => {
                let message = format!("database `{}` has no outbox table", self.dbname);
                if user_agrees(&format!("{message}.\nCreate `{table}`?")) {
                    return Ok(());
                }
                let create = self.run_command(&["--create-table"]);
                Err(Failure::fixable(message).fix(format!(
                    "create one with `{create}`; for an existing table with another name, add \
                     `--table SCHEMA.TABLE`, or map its columns in a configuration file: `{file}`"
                )))
            }
            _ => Ok(()),
        }
    }

    pub(in crate::cli) fn lacks_table(&self) -> bool {
        matches!(self.layout, Layout::Missing)
    }

    /// Whether the relay may use a status column that nobody has named.
    pub(super) fn would_mark(&self) -> bool {
        self.options.poll && self.columns.iter().any(|it| it == PROCESSED_AT)
    }
}

/// The name as `tables` in a file has it.
fn configured(name: &TableName) -> String {
    let is_plain = |c: char| c == '_' || (c.is_alphanumeric() && !c.is_uppercase());
    let part = |part: &str| match part.chars().all(is_plain) {
        true => part.to_owned(),
        false => escape_identifier(part),
    };
    format!("{}.{}", part(&name.schema), part(&name.table))
}
