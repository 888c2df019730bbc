//! Implements `pgoutbox init`, which creates what a relay needs in its database, or returns the SQL
//! that does so.
//!
//! The publication is created before the slot, because PostgreSQL cannot decode the changes that
//! predate a publication. The command records the slot in the stored state only after creating it.
//! Existing objects are kept, so a second `init` changes nothing.
//!
//! - `database` runs the steps of the command against the server.
//! - `inbox` implements `init --inbox`, which creates the table in which a consumer records its
//!   handled events, to detect duplicates.

mod database;
pub mod inbox;

use std::time::Duration;

use pgoutbox_config::{Config, PostgresConfig, Secret, SourceMode};
use pgoutbox_postgres::preflight::with_existing_flags;
use pgoutbox_postgres::setup::migration::{migration, schedule_migration};
use pgoutbox_postgres::setup::script::{ScriptOptions, script};
pub use pgoutbox_postgres::setup::subscribers::script as subscriber_script;
use pgoutbox_postgres_client::{HasSqlState as _, Settings, SqlState};
pub use pgoutbox_postgres_store::SkipNotice;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use tokio::sync::oneshot;

pub(super) use self::database::{PendingStep, prepare_pending_shards};
use super::connection::admin_settings;

/// The options of `init` and `run --init`.
#[derive(Clone, Debug, Default)]
pub struct InitOptions {
    /// The administrator's URL; without it, the relay's role connects.
    pub url: Option<Secret>,
    /// Creates the outbox tables that do not exist.
    pub create_table: bool,
    /// Gives the outbox tables daily partitions.
    pub partitioned: bool,
    /// Creates triggers that wake a polling relay with `NOTIFY` when rows are inserted.
    pub notify: bool,
    /// Allows a new relay to use a publication that another relay reads.
    pub share_publication: bool,
    /// Removes the tables and row filters that are no longer configured from the stored state.
    pub prune: bool,
    /// Maximum time that slot creation waits for open transactions.
    pub timeout: Duration,
    /// Whether to send the rows that the tables already have. `None` leaves the decision to
    /// [`InitObserver::choose_backfill`], if there are any.
    pub backfill: Option<bool>,
    /// SQL condition that selects the rows to backfill.
    pub existing_where: Option<String>,
    /// Whether the operator agrees to risky changes in advance, with `--yes`. That replaces the
    /// countdown before a destructive change, and [`InitObserver::confirm_despite_warning`].
    pub has_consent: bool,
    /// Whether an operator ran the command and reads its output, unlike with an unattended `run
    /// --init`.
    pub is_manual: bool,
    /// Reports only changes and warnings.
    pub is_brief: bool,
}

/// The operator's answer to a question. It is an error if nobody answers. The answer is awaited, so
/// that a signal can stop `run --init` while the question is open.
pub type PendingAnswer = oneshot::Receiver<bool>;

/// Returns the outcome of a question that nobody can be asked.
pub fn no_answer() -> PendingAnswer {
    let (_sender, answer) = oneshot::channel();
    answer
}

/// Receives the progress of [`apply`], and answers its questions.
pub trait InitObserver {
    /// Reports one step, such as `created` and `publication orders`.
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure>;

    /// Reports existing rows that now count as processed, and so will not be sent.
    fn report_skipped_rows(&mut self, notice: &SkipNotice) -> Result<(), Failure> {
        self.report("skipped", &notice.to_string())
    }

    /// Warns of a change that is about to be made, and may give the operator time to cancel it.
    fn warn_before_change(&mut self, warning: &str, _skips_countdown: bool) -> Result<(), Failure> {
        self.report("warning", warning)
    }

    /// Asks whether to continue after the warning that was just reported.
    fn confirm_despite_warning(&mut self, _question: &str) -> PendingAnswer {
        no_answer()
    }

    /// Asks whether to backfill the existing rows that `rows` describes.
    fn choose_backfill(&mut self, _rows: &str) -> Result<PendingAnswer, Failure> {
        Ok(no_answer())
    }

    /// Decides whether to reset the rows whose status column has a value such as `RETRY`, which is
    /// neither the configured `unsent` nor the `sent` value. A reset sets them to `unsent`, so that
    /// the relay sends them. The argument describes those rows.
    fn confirm_reset(&mut self, _rows: &str) -> Result<bool, Failure> {
        Ok(false)
    }
}

/// The validated target state. Which objects already exist is determined when it is applied.
pub struct InitPlan<'a> {
    config: &'a Config<PostgresConfig>,
    options: &'a InitOptions,
    /// The connection settings of the relay's role.
    settings: Settings,
    /// The connection settings of the role that creates the objects.
    admin: Settings,
}

impl InitPlan<'_> {
    /// Returns the plan as an idempotent psql script.
    pub fn script(&self) -> Result<String, Failure> {
        if self.config.source.sharding.has_multiple_shards() {
            let message =
                "`--print` cannot set up shards: their row filters depend on the column types";
            return Err(Failure::configuration(message).fix(format!("`{INIT} --url ADMIN`")));
        }
        Ok(script(self.config, &self.settings, &self.script_options()))
    }

    /// Returns the SQL for the part of the plan that belongs in the application's migrations.
    pub fn migration(&self) -> Result<String, Failure> {
        migration(&self.config.source, &self.script_options())
    }

    /// Returns the migration SQL for the tables that hold scheduled events.
    pub fn schedule_migration(&self) -> Result<String, Failure> {
        schedule_migration(&self.config.source)
    }

    fn script_options(&self) -> ScriptOptions {
        let InitOptions { create_table, partitioned, notify, has_consent, timeout, .. } =
            *self.options;
        ScriptOptions { create_table, partitioned, notify, has_consent, timeout }
    }
}

/// Validates the options without connecting.
pub fn plan<'a>(
    config: &'a Config<PostgresConfig>,
    options: &'a InitOptions,
) -> Result<InitPlan<'a>, Failure> {
    if options.notify && config.source.mode == SourceMode::Wal {
        let message = "`--notify` requires `mode: table`; logical replication needs no trigger";
        return Err(Failure::configuration(message));
    }
    if options.partitioned && config.source.slot.is_none() {
        let message = "`--partitioned` requires `source.postgres.slot`: without it, the relay cannot drop \
             expired partitions";
        return Err(Failure::configuration(message));
    }
    let settings = Settings::from_config(config)?;
    let admin = admin_settings(&settings, options.url.as_ref())?;
    Ok(InitPlan { config, options, settings, admin })
}

/// Creates the missing objects and reports each object that it creates, finds or grants.
#[boxed(?Send)]
pub async fn apply(plan: &InitPlan<'_>, observer: &mut dyn InitObserver) -> Result<(), Failure> {
    let result = Box::pin(database::run_steps(plan, observer)).await;
    result
        .map_err(|failure| with_privilege_fix(failure, plan.config, plan.options))
        .map_err(|failure| keep_backfill_in_fix(failure, plan.options))
}

/// Repeats the choice about existing rows in a fix that recommends another `init`, which would
/// otherwise lack that choice.
fn keep_backfill_in_fix(failure: Failure, options: &InitOptions) -> Failure {
    let flags = existing_row_flags(options);
    match failure.known_fix().map(|fix| with_existing_flags(fix, &flags)) {
        Some(fix) => failure.fix(fix),
        None => failure,
    }
}

/// Returns the flags with which another `init` makes the same choice about the existing rows.
fn existing_row_flags(options: &InitOptions) -> Vec<&str> {
    let mut flags = Vec::new();
    if let Some(backfill) = options.backfill {
        flags.extend(["--existing", if backfill { "send" } else { "skip" }]);
    }
    if let Some(condition) = &options.existing_where {
        flags.extend(["--existing-where", condition]);
    }
    flags
}

/// Adds the advice to connect as an administrator to a privilege error that has no fix yet.
fn with_privilege_fix(
    failure: Failure,
    config: &Config<PostgresConfig>,
    options: &InitOptions,
) -> Failure {
    if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) || failure.known_fix().is_some() {
        return failure;
    }
    // A trial has no configuration file, so the fix cannot suggest a separate `init` command.
    if config.file.is_none() {
        return failure.fix(
            "run the command once with an administrator's `--url` to create the required objects",
        );
    }
    if options.url.is_some() {
        return failure.fix(
            "connect as a superuser, or as a role with REPLICATION that owns the database and \
             tables",
        );
    }

    let table_flags: &[&str] = match (options.create_table, options.partitioned) {
        (true, true) => &["--create-table", "--partitioned"],
        (true, false) => &["--create-table"],
        _ => &[],
    };
    let row_flags = existing_row_flags(options);
    let command = INIT.with_args(["--url", "ADMIN"].iter().chain(table_flags).chain(&row_flags));
    let fix = format!("connect as an administrator with `{command}`");
    // The printed SQL cannot choose what becomes of the existing rows.
    if !row_flags.is_empty() {
        return failure.fix(fix);
    }
    let print_command = INIT.with_args(["--print"].iter().chain(table_flags));
    failure.fix(format!("{fix} or print the SQL for one to run: `{print_command}`"))
}
