//! `pgoutbox audit` for Cassandra.

use super::{AuditArgs, SHOWN};
use crate::admin::cassandra::GroupAudit;
use crate::cli::resend::ResendArgs;
use crate::cli::screen::{Screen, StatusLine, Tone, note, print_json};
use crate::cli::unwritable;
use crate::config::{CassandraConfig, Config};
use crate::primitives::advice::AUDIT;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

impl AuditArgs {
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
        let mut audit = GroupAudit::run(config, source).await?;
        self.show_buckets(&audit)?;
        if self.accept {
            let line = StatusLine::new("accepted", counted(audit.accept().await?, "row"));
            Screen::new(false).show(&[line]).map_err(unwritable)?;
        }
        let resend = ResendArgs::new(Vec::new(), self.only, self.url.clone());
        while self.resend
            && let Some(plan) = audit.plan(self.only).await?
        {
            resend.execute(&audit.resends, config, &plan).await?;
            audit.confirm(&plan.request).await?;
        }
        let remaining = audit.lines();
        let fix = match remaining.iter().any(|it| it.rows > 0) {
            _ if remaining.is_empty() => return Ok(()),
            true if self.resend => {
                format!(
                    "once all relays of the group have passed their offsets: `{AUDIT} --resend`"
                )
            }
            true => format!("`{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`"),
            false => {
                "insert the rows again with version 1 UUIDs, and delete the originals".to_owned()
            }
        };
        Err(Failure::fixable(format!(
            "the relay does not read the rows in {}",
            counted(remaining.len() as u64, "bucket")
        ))
        .fix(fix))
    }

    fn show_buckets(&self, audit: &GroupAudit) -> Result<(), Failure> {
        let buckets = audit.lines();
        if self.json {
            return print_json(&serde_json::json!({"unread": buckets}));
        }
        let mut lines =
            vec![StatusLine::new("unread", counted(buckets.iter().map(|it| it.rows).sum(), "row"))];
        lines.extend(buckets.iter().take(SHOWN).map(|it| {
            let rows = it.oldest.map(|at| format!("{} since {at}", counted(it.rows, "row")));
            let invalid =
                it.has_invalid_offsets.then(|| "rows whose UUID is not time-based".to_owned());
            let parts: Vec<_> = rows.into_iter().chain(invalid).collect();
            StatusLine::new("bucket", format!("{}: {}", it.bucket, parts.join(", and ")))
                .tone(Tone::Bad)
        }));
        if buckets.len() > SHOWN {
            note(&format!("--json lists all {} buckets", buckets.len()));
        }
        Screen::new(false).show(&lines).map_err(unwritable)
    }
}
