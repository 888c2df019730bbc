//! Implements `resend --incomplete`, which repairs incomplete keys by resending them, and `resend
//! --dismiss`, which removes them from the stored list without a resend.
//!
//! An *entry* of that list names one incomplete key. An entry without a key stands for a whole
//! table. `ResendJobs` gives access to that list and to the resend jobs in the database.

use pgoutbox_admin::resend::{ResendJobs, ResendOptions, ResendStore as _};
use pgoutbox_admin::table_filter::unknown_table_failure;
use pgoutbox_config::Config;
use pgoutbox_postgres_store::extra_row::incomplete::IncompleteEntry;
use pgoutbox_primitives::advice::{RESEND, require_reason};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::ResendArgs;
use crate::cli::output_failure;
use crate::cli::screen::{print_line, print_note};

impl ResendArgs {
    /// Resends the selected entries, and fails if any stay incomplete. A failed resend does not
    /// stop the others.
    ///
    /// `has_all_shards` is `false` if `--shard` limits the resends to one shard of a set.
    pub(super) async fn repair_incomplete_keys(
        &self,
        jobs: &ResendJobs,
        config: &Config,
        has_all_shards: bool,
    ) -> Result<(), Failure> {
        let entries = self.selected_entries(jobs).await?;
        if entries.is_empty() {
            self.require_configured_table(config)?;
            print_note("no incomplete keys are listed");
            return Ok(());
        }
        print_entries("incomplete", &entries)?;
        if entries.iter().any(IncompleteEntry::is_redirected_table) {
            print_note(
                "a whole table is not resent to another destination, because the original filter is unknown; repeat that resend instead",
            );
        }

        let mut first_failure = None;
        // Several entries can share a resend. Each item has the options of one resend, and the
        // entries that it should repair.
        for (options, mut covered_entries) in ResendOptions::plan_repairs(&entries) {
            let resend = async {
                // `jobs.plan` returns `None` for options that select nothing, because they have
                // neither a filter nor `all`. There is then nothing to resend.
                let Some(plan) = jobs.plan(&ResendOptions { rate: self.rate, ..options }).await?
                else {
                    return Ok(());
                };
                self.execute_plan(jobs, config, &plan).await
            };
            if let Err(failure) = resend.await {
                first_failure.get_or_insert(failure);
            } else if !self.dry_run {
                // The latest job is the resend that has just ended. If an operator has canceled it,
                // start no further ones.
                let job = jobs.latest().await?;
                if job.is_canceled {
                    break;
                }
                // Dismiss only the entries for a whole table, and only if all shards have resent
                // their part of it. The relay normally removes what it has repaired, but the shard
                // that recorded such an entry may no longer exist after a reshard.
                covered_entries.retain(|entry| entry.key.is_none() && has_all_shards);
                jobs.dismiss(covered_entries).await?;
            }
        }

        let remaining = self.selected_entries(jobs).await?.len();
        let fix = format!(
            "bring the consumers up to date, for example with a new event for each key, then `{}`",
            self.dismiss_command()
        );
        match first_failure {
            Some(failure) if failure.known_fix().is_some() => Err(failure),
            Some(failure) => Err(failure.fix(fix)),
            None if remaining == 0 || self.dry_run => Ok(()),
            None => Err(Failure::fixable(format!(
                "{} could not be repaired",
                counted(remaining as u64, "incomplete key")
            ))
            .fix(fix)),
        }
    }

    /// Returns the command that dismisses the selected entries, and no others.
    fn dismiss_command(&self) -> String {
        let mut arguments = vec!["--dismiss"];
        if let Some(table) = &self.table {
            arguments.extend(["--table", table.as_str()]);
        }
        if let Some(key) = &self.key {
            arguments.extend(["--key", key.as_str()]);
        }
        arguments.extend(["--reason", "WHY"]);
        RESEND.with_args(arguments)
    }

    /// Removes the selected entries from the list, and prints them with the operator's reason.
    pub(super) async fn dismiss_incomplete_keys(
        &self,
        jobs: &ResendJobs,
        config: &Config,
        reason: &str,
    ) -> Result<(), Failure> {
        require_reason(reason, "dismiss incomplete keys", "consumer rebuilt")?;

        let entries = self.selected_entries(jobs).await?;
        if entries.is_empty() {
            self.require_configured_table(config)?;
            print_note("no incomplete keys match");
            return Ok(());
        }
        jobs.dismiss(entries.clone()).await?;
        print_entries("dismissed", &entries)?;
        print_line(&format!("reason      {reason}")).map_err(output_failure)
    }

    /// Fails if `--table` names a table that is not configured. It is called only if no entry is
    /// selected, because the entries of a removed table must stay reachable.
    fn require_configured_table(&self, config: &Config) -> Result<(), Failure> {
        match &self.table {
            Some(name) if !config.source.has_table(name) => Err(unknown_table_failure(name)),
            _ => Ok(()),
        }
    }

    /// Reads the entries that `--table` and `--key` select.
    async fn selected_entries(&self, jobs: &ResendJobs) -> Result<Vec<IncompleteEntry>, Failure> {
        let mut entries = jobs.incomplete().await?;
        if let Some(name) = &self.table {
            // `--table` may omit the schema.
            entries.retain(|entry| *name == entry.table.table || *name == entry.table.to_string());
        }
        entries.retain(|entry| {
            // `--key` is the whole ordering key, or only its last part, which by default is the
            // aggregate ID.
            let last_part = entry.key.as_ref().and_then(|key| key.parts.last()?.clone());
            self.key.is_none() || self.key == entry.key_name() || self.key == last_part
        });
        Ok(entries)
    }
}

fn print_entries(label: &str, entries: &[IncompleteEntry]) -> Result<(), Failure> {
    for entry in entries {
        print_line(&format!("{label:<12}{}", entry.describe())).map_err(output_failure)?;
    }
    Ok(())
}
