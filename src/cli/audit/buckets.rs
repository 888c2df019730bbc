//! Implements `pgoutbox audit` for Cassandra, where it finds the rows that the relay never reads.
//!
//! A row is *unread* if it is in another bucket than the configuration expects, or if its offset is
//! not a time UUID.

use pgoutbox_admin::cassandra::GroupAudit;
use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_primitives::advice::AUDIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::{AuditArgs, MAX_PRINTED_ENTRIES};
use crate::cli::output_failure;
use crate::cli::resend::ResendArgs;
use crate::cli::screen::{Screen, StatusLine, Tone, print_json, print_note};

impl AuditArgs {
    /// Lists the unread rows, and on request resends them or *accepts* that they are not sent.
    /// Fails if any remain.
    pub(super) async fn audit_buckets(
        &self,
        config: &Config,
        source: &CassandraConfig,
    ) -> Result<(), Failure> {
        if !self.id.is_empty() {
            return Err(Failure::configuration("`--id` needs PostgreSQL"));
        }
        if self.table.is_some() {
            return Err(Failure::configuration("`--table` needs PostgreSQL"));
        }

        // The audit covers a consumer group with all its shards. It keeps a list of the unread rows
        // that it finds.
        let mut audit = GroupAudit::run(config, source).await?;
        self.show_buckets(&audit)?;
        if self.accept {
            let line = StatusLine::new("accepted", counted(audit.accept().await?, "row"));
            Screen::scrolling().show(&[line]).map_err(output_failure)?;
        }

        // With `self.only`, a resend omits the later events of the rows' keys.
        let no_id_filter = Vec::new();
        let resend = ResendArgs::for_audit(no_id_filter, self.only, self.url.clone());
        // The size of one request is limited, so it can take several resends to cover all rows.
        while self.resend
            && let Some(plan) = audit.plan(self.only).await?
        {
            // `execute_plan` writes the request to `audit.resends`, where the running relay finds
            // it, and waits for the resend to end. `resolve_resent_rows` then takes the
            // rows off the audit's list.
            resend.execute_plan(&audit.resends, config, &plan).await?;
            audit.resolve_resent_rows(&plan.request).await?;
        }

        let remaining = audit.unread_buckets();
        if remaining.is_empty() {
            return Ok(());
        }
        // `bucket.rows` counts only the rows with a time-based offset. The others can be neither
        // resent nor accepted.
        let has_resendable_rows = remaining.iter().any(|bucket| bucket.rows > 0);
        let fix = if has_resendable_rows && self.resend {
            // A row can be resent only after the cursor of every shard has moved past its offset,
            // so these rows are too new.
            format!("once all relays of the group have passed their offsets: `{AUDIT} --resend`")
        } else if has_resendable_rows {
            format!("`{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`")
        } else {
            "insert the rows again with version 1 UUIDs, and delete the originals".to_owned()
        };
        Err(Failure::fixable(format!(
            "the relay does not read the rows in {}",
            counted(remaining.len() as u64, "bucket")
        ))
        .fix(fix))
    }

    fn show_buckets(&self, audit: &GroupAudit) -> Result<(), Failure> {
        let buckets = audit.unread_buckets();
        if self.json {
            return print_json(&serde_json::json!({"unread": buckets}));
        }

        let mut lines =
            vec![StatusLine::new("unread", counted(buckets.iter().map(|it| it.rows).sum(), "row"))];
        lines.extend(buckets.iter().take(MAX_PRINTED_ENTRIES).map(|unread| {
            let rows =
                unread.oldest.map(|at| format!("{} since {at}", counted(unread.rows, "row")));
            let invalid =
                unread.has_invalid_offsets.then(|| "rows whose UUID is not time-based".to_owned());
            let parts: Vec<_> = rows.into_iter().chain(invalid).collect();
            StatusLine::new("bucket", format!("{}: {}", unread.bucket, parts.join(", and ")))
                .with_tone(Tone::Bad)
        }));
        if buckets.len() > MAX_PRINTED_ENTRIES {
            print_note(&format!("--json lists all {} buckets", buckets.len()));
        }
        Screen::scrolling().show(&lines).map_err(output_failure)
    }
}
