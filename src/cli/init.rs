//! Implements `pgoutbox init`, which sets up the database for a relay or prints the statements that
//! would do so.
//!
//! Two further forms of the command print a starter configuration (`--example`), and create an
//! *inbox* (`--inbox`), the table with which a consumer deduplicates events. `run --init` and
//! `reshard` share this module's progress output. [`ignored`] warns about the options that have no
//! effect in the chosen form, and [`directory`] sets up all the relays of a directory.

mod directory;
mod ignored;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use pgoutbox_admin::init::{self, InitObserver, InitOptions, PendingAnswer, inbox};
use pgoutbox_admin::validate;
use pgoutbox_config::{Config, Secret, SourceConfig};
use pgoutbox_postgres_client::Settings;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::escape;

use super::admin_url::warn_of_other_server;
use super::direct::{DirectArgs, DiscoveredSetup, Purpose};
use super::prompt::{self, Answer};
use super::{ConfigArgs, duration, output_failure, runtime};

const EXAMPLES: &str = "\
Examples:
  pgoutbox init -c orders.yaml                      # connect as the relay's role
  pgoutbox init -c orders.yaml --create-table       # also create the outbox table
  pgoutbox init -c orders.yaml --create-table --partitioned
  pgoutbox init -c orders.yaml --url postgres://postgres@db/shop
                                                    # connect as an administrator and grant privileges
  pgoutbox init -c orders.yaml --existing send      # backfill existing unsent rows
  pgoutbox init -c orders.yaml --print | psql shop  # print the SQL and run it separately
  pgoutbox init -c orders.yaml --print --migration  # print the outbox table for a migration tool

For a directory, sets up each relay in its own database, and continues after a failure. With --url, it skips the relays
on other servers. An option such as --existing answers for all relays; otherwise each one asks, or fails without a terminal:
  pgoutbox init -c /etc/pgoutbox/relays --url postgres://postgres@db

With Cassandra, registers the consumer group and adopts its offsets from the lock table (docs/cassandra.md):
  pgoutbox init -c orders.yaml --print | cqlsh      # create the tables and grants as an administrator
  pgoutbox init -c orders.yaml

Create an inbox in a consumer's database to deduplicate events (docs/inbox.md):
  pgoutbox init --inbox --url postgres://billing@db/billing
  pgoutbox init --inbox --print > V7__inbox.sql     # save it as a migration

Generate a starter configuration from a database:
  pgoutbox init --example --url postgres://relay@db/shop > pgoutbox.yaml";

// These are the headings under which `--help` groups the options.
const SETUP: &str = "Database setup";
const ROWS: &str = "Existing rows";
const SQL: &str = "Printing SQL";
const EXAMPLE: &str = "Generating a configuration";
const INBOX: &str = "Consumer inbox";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct InitArgs {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    setup: SetupArgs,
    /// Print the SQL or CQL instead of running it, without connecting
    #[arg(long, conflicts_with_all = ["url", "share_publication", "existing", "existing_where"], help_heading = SQL)]
    print: bool,
    /// With `--print`: print only the outbox tables, as SQL that a migration tool can run in its
    /// transaction
    #[arg(long, requires = "print", conflicts_with_all = ["url", "inbox", "example", "prune", "share_publication", "existing", "existing_where"], help_heading = SQL)]
    migration: bool,
    /// With `--migration`: print only the schedule tables, for outbox tables that exist
    #[arg(long, requires = "migration", help_heading = SQL)]
    schedule_only: bool,
    /// With `--print`: print only the SQL that prepares a logical subscriber of this database for
    /// the relay's tables
    #[arg(long, requires = "print", conflicts_with_all = ["url", "migration", "schedule_only", "inbox", "example", "create_table", "notify", "prune", "share_publication", "existing", "existing_where"], help_heading = SQL)]
    subscriber: bool,
    /// Only print a commented configuration for the database at `--url`
    #[arg(long, group = "direct", requires = "url", conflicts_with_all = ["config", "print"], help_heading = EXAMPLE)]
    pub(super) example: bool,
    /// Only create an inbox table for consumer deduplication; with `--url`, no configuration file
    /// is needed
    #[arg(long, conflicts_with_all = NOT_FOR_INBOX, help_heading = INBOX)]
    inbox: bool,
    /// Grant this role access to the inbox
    #[arg(long, value_name = "ROLE", requires = "inbox", help_heading = INBOX)]
    role: Option<String>,
    // The options that choose the sink, table and slot for `--example`.
    #[command(flatten, next_help_heading = EXAMPLE)]
    direct: DirectArgs,
}

/// The IDs of the arguments that cannot be combined with `--inbox`.
const NOT_FOR_INBOX: [&str; 6] =
    ["example", "create_table", "notify", "share_publication", "existing", "existing_where"];

/// The arguments that become [`InitOptions`].
#[derive(Debug, Args)]
struct SetupArgs {
    /// Connect with this PostgreSQL URL of an administrator, and grant the configured role the
    /// privileges that `run` needs
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)), help_heading = SETUP)]
    url: Option<Secret>,
    /// Take `--url` from the environment, where `init` for a directory has put it
    #[arg(long, hide = true, conflicts_with = "url")]
    inherit_url: bool,
    /// Create the configured outbox table if it does not exist
    #[arg(long, help_heading = SETUP)]
    create_table: bool,
    /// Create the table with daily partitions, which the relay creates in advance and drops after
    /// `retention`
    #[arg(long, requires = "create_table", help_heading = SETUP)]
    partitioned: bool,
    /// Add a NOTIFY trigger to each table to wake the relay on commit (`mode: table` only)
    #[arg(long, help_heading = SETUP)]
    notify: bool,
    /// Allow using a publication that another relay also reads
    #[arg(long, help_heading = SETUP)]
    share_publication: bool,
    /// Forget tables and row filters that are no longer configured; unprocessed rows of those
    /// tables are not sent
    #[arg(long, conflicts_with_all = ["print", "inbox"], help_heading = SETUP)]
    prune: bool,
    /// Maximum time that slot creation waits for open transactions
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration, help_heading = SETUP)]
    timeout: Duration,
    /// Create tables even if they could stop a logical subscriber, and do not wait 10 s after a
    /// warning
    #[arg(long, help_heading = SETUP)]
    yes: bool,
    /// How to handle rows that exist before the relay first reads a table; required if there are
    /// any, except at a terminal
    #[arg(long, value_name = "WHAT", help_heading = ROWS)]
    existing: Option<ExistingRowsAction>,
    /// SQL condition that selects the rows to backfill [default: rows that are unsent according to
    /// `processed_at` or the table's `mark` column, otherwise all rows]
    #[arg(long, value_name = "CONDITION", help_heading = ROWS)]
    existing_where: Option<String>,
}

impl SetupArgs {
    fn into_options(self) -> InitOptions {
        InitOptions {
            url: self.url,
            create_table: self.create_table,
            partitioned: self.partitioned,
            notify: self.notify,
            share_publication: self.share_publication,
            prune: self.prune,
            timeout: self.timeout,
            backfill: self.existing.map(|existing| existing == ExistingRowsAction::Send),
            existing_where: self.existing_where,
            has_consent: self.yes,
            // An operator reads this command's output, unlike that of `run --init`.
            is_manual: true,
            // Report every step, not only the changes and warnings.
            is_brief: false,
        }
    }
}

// The values of `--existing`, which decides about the rows that are in a table before the relay
// first reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ExistingRowsAction {
    /// Backfill them in insertion order before new events
    Send,
    /// Treat them as already sent
    Skip,
}

pub(super) fn run(arguments: InitArgs) -> Result<ExitCode, Failure> {
    ignored::warn_about_options(&arguments);
    let InitArgs {
        config,
        print,
        migration,
        schedule_only,
        subscriber,
        example,
        inbox,
        role,
        direct,
        mut setup,
    } = arguments;
    if setup.inherit_url {
        setup.url = Some(directory::inherited_url()?);
    }
    let mut out = io::stdout();

    if subscriber {
        write(&mut out, &init::subscriber_script())?;
        return Ok(ExitCode::SUCCESS);
    }
    if inbox && print {
        write(&mut out, &inbox::script(role.as_deref()))?;
        return Ok(ExitCode::SUCCESS);
    }
    if inbox {
        let settings = match &setup.url {
            Some(url) => {
                let separate_password = None;
                Settings::parse(url.expose(), separate_password)?
            }
            None => Settings::from_config(&config.load_postgres("init --inbox")?)?,
        };
        // A consumer's database may be behind a connection pooler.
        let settings = Settings { may_be_pooled: true, ..settings };
        runtime()?.block_on(inbox::create(
            &settings,
            role.as_deref(),
            &mut ConsoleObserver(&mut out),
        ))?;
        return Ok(ExitCode::SUCCESS);
    }

    if example && let Some(url) = &setup.url {
        let discovery =
            DiscoveredSetup::discover(direct, url, setup.create_table, Purpose::ExampleFile);
        let discovered = runtime()?.block_on(discovery)?;
        // This warns if the payload column only refers to large objects, or if a relay with the
        // generated name already exists.
        discovered.warn_about_file();
        write(&mut out, &discovered.example_file())?;
        return Ok(ExitCode::SUCCESS);
    }

    // The SQL of `--print` is for one database, so it needs `--name`.
    if !print && let Some(path) = config.directory() {
        return directory::run(path, &setup);
    }

    let config = config.load()?;
    // The columns of the outbox tables are unknown, because the command has not connected yet.
    let known_columns = [];
    // Warn of likely mistakes in the file now. `init` is usually the first command to read the
    // file, and a later error, such as a failed login, would not point to the mistake that
    // caused it.
    for warning in validate::warnings(&config, &known_columns) {
        write(&mut io::stderr(), &format!("{warning}\n"))?;
    }

    let options = setup.into_options();
    if migration {
        let source = config.source.postgres().ok_or_else(|| {
            Failure::configuration("`--migration` requires PostgreSQL")
                .fix("omit it; `--print` prints plain CQL")
        })?;
        let config = config.for_postgres(source);
        let plan = init::plan(&config, &options)?;
        let sql = if schedule_only { plan.schedule_migration()? } else { plan.migration()? };
        write(&mut out, &sql)?;
    } else if print {
        write(&mut out, &script(&config, &options)?)?;
    } else {
        // A new slot would retain WAL for a relay that cannot start.
        config.require_sinks()?;
        let runtime = runtime()?;
        if let Some(config) = config.postgres() {
            let url = options.url.as_ref();
            runtime.block_on(warn_of_other_server(&config, url, options.has_consent));
        }
        runtime.block_on(init(&config, &options, &mut ConsoleObserver(&mut out)))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the SQL or CQL script that `--print` prints.
fn script(config: &Config, options: &InitOptions) -> Result<String, Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            init::plan(&config.for_postgres(source), options)?.script()
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => pgoutbox_admin::cassandra::script(source, options),
    }
}

/// Plans and applies the setup.
pub(super) async fn init(
    config: &Config,
    options: &InitOptions,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    match &config.source {
        SourceConfig::Postgres(source) => {
            init::apply(&init::plan(&config.for_postgres(source), options)?, observer).await
        }
        #[cfg(feature = "cassandra")]
        SourceConfig::Cassandra(source) => {
            pgoutbox_admin::cassandra::init(source, options, observer).await
        }
    }
}

/// Writes the steps of a setup to the given stream, and asks its questions on the terminal.
pub(super) struct ConsoleObserver<'a>(pub(super) &'a mut dyn Write);

impl InitObserver for ConsoleObserver<'_> {
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        write(self.0, &format!("{verb:8} {}\n", escape(what)))
    }

    fn warn_before_change(&mut self, warning: &str, skips_countdown: bool) -> Result<(), Failure> {
        prompt::warn_and_count_down(warning, skips_countdown);
        Ok(())
    }

    fn confirm_despite_warning(&mut self, question: &str) -> PendingAnswer {
        prompt::ask_in_background(io::stdout(), question, Some(Answer::No))
    }

    fn choose_backfill(&mut self, rows: &str) -> Result<PendingAnswer, Failure> {
        ask_about_existing_rows(io::stdout(), rows)
    }

    /// Asks whether to reset and send the rows that `rows` describes. Their status column has a
    /// value, such as `RETRY`, that is neither the configured `unsent` value nor the `sent`
    /// value.
    fn confirm_reset(&mut self, rows: &str) -> Result<bool, Failure> {
        if !prompt::can_ask(&io::stdout()) {
            return Ok(false);
        }
        self.report("found", rows)?;
        let question = "Set them to the `unsent` value, and send all unsent rows?";
        Ok(prompt::ask(io::stdout(), question, Answer::No) == Answer::Yes)
    }
}

/// Asks on `output`, if that is a terminal, whether to backfill the rows that `rows` describes. The
/// question has no default, because either answer can do harm.
pub(super) fn ask_about_existing_rows(
    mut output: impl Write + IsTerminal + Send + 'static,
    rows: &str,
) -> Result<PendingAnswer, Failure> {
    if prompt::can_ask(&output) {
        let found = format!("{rows}, written before this relay was set up");
        ConsoleObserver(&mut output).report("found", &found)?;
    }
    let question = "Backfill them before sending new events? If not, they are never sent.";
    Ok(prompt::ask_in_background(output, question, /* default */ None))
}

fn write(out: &mut dyn Write, text: &str) -> Result<(), Failure> {
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(output_failure)
}
