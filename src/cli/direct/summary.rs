//! Composes the messages that `pgoutbox run --url` prints when its trial starts to read, and when
//! it ends.
//!
//! They explain which events the trial can miss, what it leaves in the database and the broker, and
//! how to remove that. That depends on the plan's [`TrialEffect`], which says what the trial does
//! to the database.

use pgoutbox_admin::trial::{TrialEffect, TrialPlan};
use pgoutbox_config::{PostgresConfig, PreviewStart, SourceMode, TrialSource};
use pgoutbox_primitives::shell;
use pgoutbox_primitives::terminal::escape;

use super::DiscoveredSetup;
use super::sink::CommandLineSink;

impl DiscoveredSetup {
    /// Returns the lines that say how the trial reads, what it can miss, and where its web UI is,
    /// if it has one.
    pub(in crate::cli) fn startup_summary(
        &self,
        plan: &TrialPlan,
        web_ui_link: Option<String>,
    ) -> String {
        let mut lines =
            vec![format!("{} {}", self.table, describe_read_method(&plan.config.source))];
        if let TrialEffect::ReadOnly(reason) = &plan.effect {
            lines.push(format!("why: {reason}"));
            lines.extend(reason.known_fix().map(|fix| format!("fix: {fix}")));
            if self.sink.is_some() {
                lines.push("only new rows are sent, and none that are written after exit".into());
            }
        }
        lines.extend(web_ui_link.map(|link| format!("web UI: {link}")));
        // The trial has created the missing table, which is still empty.
        if self.lacks_table() {
            lines.push(format!(
                "to try it: INSERT INTO {} (aggregate_type, aggregate_id, event_type, payload) \
                 VALUES ('order', 'ord-17', 'OrderPaid', '{{\"cents\": 4200}}')",
                self.table
            ));
        }
        // The caller prints a label that is 8 characters wide before the first line, so indent the
        // others to match.
        let lines = Vec::from_iter(lines.iter().map(|line| escape(line)));
        lines.join(&format!("\n{:8} ", ""))
    }

    /// Suggests the commands that a user is likely to want after a trial.
    pub(in crate::cli) fn next_steps(&self) -> String {
        let mut text = String::new();
        if self.sink.is_none() {
            let kafka = self.run_command(&["--kafka", "localhost:9092"]);
            let rabbitmq = self.run_command(&["--rabbitmq", "amqp://localhost"]);
            text = format!("\nTo send the events to a broker:\n  {kafka}\n  {rabbitmq}\n");
        }
        text + &format!("\nTo generate a configuration file:\n  {}\n", self.example_command())
    }

    /// Explains how to remove the publication or relay that a failed trial may have created.
    /// Returns `None` if it needed neither.
    pub(in crate::cli) fn leftovers_after_failure(&self, plan: &TrialPlan) -> Option<String> {
        let command = match &plan.effect {
            TrialEffect::TemporarySlotAndPublication => self.drop_command(/* relay */ None),
            TrialEffect::OwnRelay(name) => self.drop_command(Some(name)),
            _ => return None,
        };
        Some(format!("To remove anything that this trial has created:\n  {command}\n\n"))
    }

    /// Describes what the trial leaves behind, and the command that removes it.
    pub(in crate::cli) fn leftovers(&self, plan: &TrialPlan) -> String {
        let source = &plan.config.source;
        let mut text = match &plan.effect {
            TrialEffect::ReadOnly(_) | TrialEffect::TemporarySlot => {
                "\nThis trial leaves no slot, publication or stored position behind.\n".to_owned()
            }
            TrialEffect::TemporarySlotAndPublication => format!(
                "\nThis trial leaves publication {} in the database. To remove it:\n  {}\n",
                source.publication,
                self.drop_command(/* relay */ None)
            ),
            TrialEffect::OwnRelay(name) => {
                let cost = match source.mode {
                    SourceMode::Wal => "The server retains WAL for its slot",
                    // A polling relay has no slot, so it retains no WAL. But other relays may not
                    // delete the rows that it has not read.
                    SourceMode::Table => "No other relay's retention deletes its unread rows",
                };
                format!(
                    "\nThis trial leaves relay {name} in the database, so that it can continue. \
                     {cost}.\nTo remove it, with everything that was created for it:\n  {}\n",
                    self.drop_command(Some(name))
                )
            }
            TrialEffect::ExistingRelay => format!(
                "\nRelay {} existed before this command, and stays in the database.\n",
                source.slot.as_deref().unwrap_or_default()
            ),
        };

        // The trial has created the table that was missing.
        if self.lacks_table() {
            text += &format!("Table {} stays until you drop it.\n", self.table);
        }
        if let Some(objects) = self.sink.as_ref().and_then(CommandLineSink::created_objects) {
            text += &format!("Any {objects} that it created stay in the broker.\n");
        }
        text
    }

    /// Returns the command that cleans up after a trial. `relay` is the name of the trial's stored
    /// relay, or `None` if the slot was temporary.
    fn drop_command(&self, relay: Option<&str>) -> String {
        let mut words = vec!["pgoutbox", "drop", "--trial", "--url", &self.database.url];
        if let Some(name) = relay {
            words.extend(["--slot", name]);
        }
        // If the URL had a password, the command begins with the placeholder `PGPASSWORD=… `.
        self.database.password_assignment() + &shell::command(words)
    }
}

/// Describes how the trial reads, as a phrase that follows the table's name.
fn describe_read_method(source: &PostgresConfig) -> String {
    const PREVIEW: &str =
        "as a read-only preview: it changes nothing, and can miss rows that are deleted quickly";
    match (&source.trial, &source.slot, source.mode) {
        (Some(TrialSource::Preview(PreviewStart::PositionOfRelay(name))), ..) => {
            format!("from the position of relay {name}, {PREVIEW}")
        }
        (Some(TrialSource::Preview(_)), ..) => PREVIEW.to_owned(),
        (Some(TrialSource::CopyOfSlot(slot)), ..) => {
            format!("through a temporary copy of slot {slot}, which itself does not advance")
        }
        (_, None, _) => {
            "through a temporary slot: events written after exit are not captured".into()
        }
        (_, Some(slot), SourceMode::Wal) => format!(
            "through persistent slot {slot}: events written after exit are retained for the next start"
        ),
        (_, Some(_), SourceMode::Table) => {
            "by polling: events written after exit are read at the next start".to_owned()
        }
    }
}
