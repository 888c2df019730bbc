//! `resend --incomplete` and `resend --dismiss`.

use super::ResendArgs;
use crate::admin::resend::{ResendJobs, ResendOptions, ResendStore as _};
use crate::cli::screen::{note, print};
use crate::cli::unwritable;
use crate::config::Config;
use crate::postgres::store::incomplete::IncompleteEntry;
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::escape;
use crate::primitives::unit::counted;

impl ResendArgs {
    /// `has_all_shards` unless `--shard` limits the resends.
    pub(super) async fn repair(
        &self,
        jobs: &ResendJobs,
        config: &Config,
        has_all_shards: bool,
    ) -> Result<(), Failure> {
        let entries = self.select(jobs).await?;
        if entries.is_empty() {
            note("no incomplete keys are listed");
            return Ok(());
        }
        list("incomplete", &entries)?;
        let mut error = None;
        for (options, mut covered) in ResendOptions::repairs(&entries) {
            let resend = async {
                let Some(plan) = jobs.plan(&ResendOptions { rate: self.rate, ..options }).await?
                else {
                    return Ok(());
                };
                self.execute(jobs, config, &plan).await
            };
            if let Err(failure) = resend.await {
                error.get_or_insert(failure);
            } else if !self.dry_run {
                let job = jobs.latest().await?;
                if job.is_canceled {
                    break;
                }
                // The shard that recorded a table may no longer exist.
                covered.retain(|it| it.key.is_none() && has_all_shards);
                jobs.dismiss(covered).await?;
            }
        }
        let remaining = self.select(jobs).await?.len();
        let fix = format!(
            "bring the consumers up to date, for example with a new event for each key, then `{RESEND} --dismiss --reason WHY`"
        );
        match error {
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

    pub(super) async fn dismiss(&self, jobs: &ResendJobs, reason: &str) -> Result<(), Failure> {
        // The printed fix has `WHY` where the reason belongs.
        if matches!(reason.trim(), "" | "WHY") {
            return Err(Failure::configuration("a reason is required to dismiss incomplete keys")
                .fix("give a reason, such as `--reason 'consumer rebuilt'`"));
        }
        let entries = self.select(jobs).await?;
        if entries.is_empty() {
            note("no incomplete keys match");
            return Ok(());
        }
        jobs.dismiss(entries.clone()).await?;
        list("dismissed", &entries)?;
        print(&format!("reason      {}\n", escape(reason))).map_err(unwritable)
    }

    /// The entries that `--table` and `--key` select.
    async fn select(&self, jobs: &ResendJobs) -> Result<Vec<IncompleteEntry>, Failure> {
        let mut entries = jobs.incomplete().await?;
        entries.retain(|entry| {
            let last_part = entry.key.as_ref().and_then(|it| it.parts.last()?.clone());
            self.table
                .as_ref()
                .is_none_or(|it| *it == entry.table.table || *it == entry.table.to_string())
                && (self.key.is_none() || self.key == entry.key_name() || self.key == last_part)
        });
        Ok(entries)
    }
}

fn list(label: &str, entries: &[IncompleteEntry]) -> Result<(), Failure> {
    entries
        .iter()
        .try_for_each(|it| print(&format!("{label:<12}{}\n", it.describe())).map_err(unwritable))
}
