//! Implements `pgoutbox audit`, which finds *unaccounted* rows: processed rows that have no
//! receipt.
//!
//! An audit adds such rows to a list in the database. `--resend` sends the listed rows, and
//! `--accept` records that they need not be sent. The command fails while any row stays listed. The
//! Cassandra form of the command is in `buckets`.

#[cfg(feature = "cassandra")]
mod buckets;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use pgoutbox_admin::audit;
use pgoutbox_config::{Config, PostgresConfig, SourceConfig};
use pgoutbox_postgres_jobs::audit::Audit;
use pgoutbox_postgres_store::receipts::{MAX_UNACCOUNTED, UnaccountedRow};
use pgoutbox_primitives::advice::{AUDIT, require_reason};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use tokio::time::sleep;

use super::parked::current_user_name;
use super::prompt::print_warning;
use super::resend::ResendArgs;
use super::screen::{Screen, StatusLine, Tone, print_json, print_note};
use super::{ConfigArgs, endpoint, output_failure, runtime};

/// How many rows or buckets are printed as text. `--json` lists all of them.
const MAX_PRINTED_ENTRIES: usize = 100;
/// How many times to check for the receipts of resent rows, which the relay stores shortly after
/// their delivery.
const MAX_RECEIPT_CHECKS: u32 = 20;
const RECEIPT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

const EXAMPLES: &str = "\
A row that counts as processed but has no receipt may never have been sent. Retention keeps it until it is resent or
accepted. A running relay audits new rows automatically; this command scans every table in full.

With Cassandra, it finds the rows in partitions and buckets that the relay does not read. --resend and --accept then apply
to all rows that it finds.

Exit codes: 0 if no such row remains, 1 otherwise.

Examples:
  pgoutbox audit -c orders.yaml                # list unaccounted rows
  pgoutbox audit -c orders.yaml --resend       # send the listed rows, and the later events of their keys
  pgoutbox audit -c orders.yaml --accept --reason 'imported history'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("action").args(["resend", "accept"]))]
pub(super) struct AuditArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Resend the rows that earlier audits have listed; requires a running relay
    #[arg(long)]
    resend: bool,
    /// With --resend: omit the later events of each key; not allowed for compacted topics
    #[arg(long, requires = "resend")]
    only: bool,
    /// Accept that the rows that earlier audits have listed are not sent, so that retention may
    /// delete them
    #[arg(long, requires = "reason")]
    accept: bool,
    /// Why the rows are accepted; PostgreSQL stores it in their receipts
    #[arg(long, value_name = "TEXT", requires = "accept")]
    reason: Option<String>,
    /// Resend or accept only the row with this ID (PostgreSQL); can be repeated
    #[arg(long, value_name = "ID", requires = "action", allow_hyphen_values = true)]
    id: Vec<String>,
    /// Resend or accept only the rows that are listed under this table (PostgreSQL)
    #[arg(long, requires = "action", value_parser = super::table_name())]
    table: Option<String>,
    /// Print the result as JSON
    #[arg(long, conflicts_with = "action")]
    json: bool,
    /// URL of the relay's HTTP endpoint; repeat it for several shards [default: from
    /// `http.listen`]
    #[arg(
        long = "relay",
        alias = "url",
        value_name = "URL",
        value_delimiter = ',',
        requires = "resend"
    )]
    url: Vec<String>,
}

pub(super) fn run(arguments: AuditArgs) -> Result<ExitCode, Failure> {
    arguments.config.reject_shard_option("audit")?;
    let config = arguments.config.load()?;
    let done = runtime()?.block_on(arguments.audit(&config));
    done.map(|()| ExitCode::SUCCESS)
}

impl AuditArgs {
    async fn audit(&self, config: &Config) -> Result<(), Failure> {
        if let Some(reason) = &self.reason {
            require_reason(reason, "accept rows", "imported history")?;
        }

        // clap does not enforce `requires` if the required option conflicts with one that was
        // given. `--resend` conflicts with `--accept`, so clap allows `--resend --reason
        // TEXT` and `--accept --only`.
        if self.reason.is_some() && !self.accept {
            print_warning("`--reason` has no effect without `--accept`");
        }
        if !self.resend && (self.only || !self.url.is_empty()) {
            print_warning("`--only` and `--relay` have no effect without `--resend`");
        }
        endpoint::warn_of_database_url(&self.url, config, /* skips_countdown */ true);

        match &config.source {
            SourceConfig::Postgres(source) => {
                self.audit_receipts(&config.for_postgres(source)).await
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => self.audit_buckets(config, source).await,
        }
    }

    /// Runs the PostgreSQL form of the command, and fails if unaccounted rows remain.
    async fn audit_receipts(&self, config: &Config<PostgresConfig>) -> Result<(), Failure> {
        let mut audit = audit::open(config).await?;
        let remaining = match &self.reason {
            Some(reason) if self.accept => self.accept(&mut audit, reason).await?,
            _ if self.resend => self.resend(&mut audit, config).await?,
            _ => self.scan_and_list(&mut audit).await?,
        };
        if remaining == 0 {
            return Ok(());
        }
        // The stored list holds at most `MAX_UNACCOUNTED` rows. If it is full, the tables may have
        // more.
        let bound = if remaining >= MAX_UNACCOUNTED { "at least " } else { "" };
        let message = format!(
            "{bound}{} without a receipt may be undelivered",
            counted(remaining as u64, "processed row")
        );
        Err(Failure::fixable(message)
            .fix(format!("`{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`")))
    }

    /// Scans all tables, prints the unaccounted rows, and returns their number.
    async fn scan_and_list(&self, audit: &mut Audit) -> Result<usize, Failure> {
        // The scan returns how many rows it has compared with their receipts, and a note for each
        // table that it did not scan in full. It stores the unaccounted rows in the
        // database, from where `findings` reads them.
        let (compared, omitted_table_notes) = audit.run().await?;
        let rows = audit.findings().await?.list_unaccounted().await?;
        if self.json {
            print_json(
                &serde_json::json!({"compared": compared, "omitted": omitted_table_notes, "unaccounted": rows}),
            )?;
            return Ok(rows.len());
        }

        for text in &omitted_table_notes {
            print_note(text);
        }
        let line = |UnaccountedRow { table, id, created_at, .. }: &UnaccountedRow| {
            let created = created_at.map_or_default(|at| format!(", created at {at}"));
            StatusLine::new("unaccounted", format!("{id} in {table}{created}")).with_tone(Tone::Bad)
        };
        let mut lines = vec![StatusLine::new("compared", counted(compared, "processed row"))];
        lines.extend(rows.iter().take(MAX_PRINTED_ENTRIES).map(line));
        if rows.len() > MAX_PRINTED_ENTRIES {
            lines.push(StatusLine::new(
                "",
                format!("and {} more; --json lists all", rows.len() - MAX_PRINTED_ENTRIES),
            ));
        }
        Screen::scrolling().show(&lines).map_err(output_failure)?;
        Ok(rows.len())
    }

    /// Accepts the selected rows, and returns how many unaccounted rows remain.
    async fn accept(&self, audit: &mut Audit, reason: &str) -> Result<usize, Failure> {
        let (selected, unselected_count) = self.select(audit).await?;
        audit::accept(audit, &selected, current_user_name(), reason.to_owned()).await?;
        let line = StatusLine::new("accepted", counted(selected.len() as u64, "row"));
        Screen::scrolling().show(&[line]).map_err(output_failure)?;
        Ok(unselected_count)
    }

    /// Resends the selected rows, waits briefly for their receipts, and returns how many
    /// unaccounted rows remain.
    async fn resend(
        &self,
        audit: &mut Audit,
        config: &Config<PostgresConfig>,
    ) -> Result<usize, Failure> {
        let (selected, unselected_count) = self.select(audit).await?;
        if selected.is_empty() {
            print_note("no unaccounted rows are listed");
            return Ok(unselected_count);
        }
        // An ID from a `char(n)` column is padded with spaces, but a resend compares it without
        // them. Pass each ID both as it is listed and trimmed.
        let ids = selected.iter().flat_map(|row| [&*row.id, row.id.trim_end_matches(' ')]);
        let mut ids: Vec<_> = ids.map(str::to_owned).collect();
        ids.dedup();

        // IDs can repeat across tables, so the resend also gets the exact rows. This call looks up
        // the current name of each row's table, which may have been renamed since the row
        // was listed.
        let rows = audit.select_for_resend(&selected).await?;
        ResendArgs::for_audit(ids, self.only, self.url.clone())
            .with_rows(rows)
            .resend(&config.to_generic())
            .await?;

        for _ in 0..MAX_RECEIPT_CHECKS {
            let still_unaccounted = audit.recheck_unaccounted().await?.len();
            // Once only the unselected rows are still listed, every resent row has its receipt.
            if still_unaccounted <= unselected_count {
                break;
            }
            sleep(RECEIPT_CHECK_INTERVAL).await;
        }
        Ok(audit.findings().await?.list_unaccounted().await?.len())
    }

    /// Returns the listed rows that `--id` and `--table` select, and the number of the others.
    /// Fails if a given ID or table matches no row.
    async fn select(&self, audit: &mut Audit) -> Result<(Vec<UnaccountedRow>, usize), Failure> {
        // A listed row may have got its receipt since the last audit. The recheck removes such
        // rows, and returns the rest.
        let listed = audit.recheck_unaccounted().await?;
        if listed.len() >= MAX_UNACCOUNTED {
            print_note(&format!(
                "the list is full; run `{AUDIT}` afterwards to find the remaining rows"
            ));
        }

        let is_selected = |row: &UnaccountedRow| {
            // `--table` may omit the schema.
            let is_named =
                |name: &String| row.table == *name || row.table.ends_with(&format!(".{name}"));
            self.table.as_ref().is_none_or(is_named)
                && (self.id.is_empty() || self.id.contains(&row.id))
        };
        let (selected, others): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_selected);

        let in_table = self.table.as_ref().map_or_default(|it| format!(" in `{it}`"));
        let unmatched_id = self.id.iter().find(|id| selected.iter().all(|row| row.id != **id));
        let message = match unmatched_id {
            Some(id) => format!("no unaccounted row{in_table} has the ID `{id}`"),
            None if selected.is_empty() && self.table.is_some() => {
                format!("no unaccounted row is listed{in_table}")
            }
            None => return Ok((selected, others.len())),
        };
        Err(Failure::definite(message).fix(format!("`{AUDIT}`")))
    }
}
