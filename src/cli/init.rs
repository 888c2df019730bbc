//! `pgoutbox init`: creates what a relay needs in its database, or prints the SQL that does.
//!
//! Publication first, slot second: a slot that is older than its publication has events that no
//! server will decode for it. The marker last, when there is something to mark. What exists is kept,
//! so a second `init` changes nothing.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::direct::{Direct, DirectArgs};
use super::{ConfigArgs, duration, runtime, unwritable, with_file};
use crate::config::{Config, Secret, SourceMode};
use crate::postgres::client::Settings;
use crate::primitives::failure::Failure;
use crate::primitives::shell;

const EXAMPLES: &str = "\
Examples:
  pgoutbox init -c orders.yaml                      # connect as the relay's role
  pgoutbox init -c orders.yaml --create-table       # also create the outbox table
  pgoutbox init -c orders.yaml --create-table --partitioned
  pgoutbox init -c orders.yaml --url postgres://postgres@db/shop
                                                    # connect as an administrator and grant privileges
  pgoutbox init -c orders.yaml --existing send      # backfill existing unsent rows
  pgoutbox init -c orders.yaml --print | psql shop  # print the SQL and run it separately

Create an inbox in a consumer's database to deduplicate events (docs/inbox.md):
  pgoutbox init --inbox --url postgres://billing@db/billing
  pgoutbox init --inbox --print > V7__inbox.sql     # save it as a migration

Generate a starter configuration from a database:
  pgoutbox init --example --url postgres://relay@db/shop > pgoutbox.yaml";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct InitArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Print the SQL instead of running it, without connecting
    #[arg(long, conflicts_with_all = ["url", "share_publication", "existing", "existing_where"])]
    print: bool,
    /// Only print a commented configuration for the database at `--url`
    #[arg(long, group = "direct", requires = "url", conflicts_with_all = ["config", "print"])]
    example: bool,
    /// Only create an inbox table for consumer deduplication; with `--url`, no configuration file is needed
    #[arg(long, conflicts_with_all = NOT_FOR_INBOX)]
    inbox: bool,
    /// Grant this role access to the inbox
    #[arg(long, value_name = "ROLE", requires = "inbox")]
    role: Option<String>,
    #[command(flatten)]
    direct: DirectArgs,
    #[command(flatten)]
    plan: InitPlan,
}

const NOT_FOR_INBOX: [&str; 6] =
    ["example", "create_table", "notify", "share_publication", "existing", "existing_where"];

/// What `init` does; `run --init` has one too.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct InitPlan {
    /// Connect with this administrator URL and grant the configured role the privileges that `run` needs
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    pub(super) url: Option<Secret>,
    /// Create the configured outbox table if it does not exist
    #[arg(long)]
    pub(super) create_table: bool,
    /// Create the table with daily partitions, which the relay creates in advance and drops after `retention`
    #[arg(long, requires = "create_table")]
    pub(super) partitioned: bool,
    /// Add a NOTIFY trigger to each table to wake the relay on commit (`mode: table` only)
    #[arg(long)]
    pub(super) notify: bool,
    /// Allow using a publication that another relay also reads
    #[arg(long)]
    pub(super) share_publication: bool,
    /// Maximum time that slot creation waits for open transactions
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    pub(super) timeout: Duration,
    /// How to handle rows that exist before the relay's first start
    #[arg(long, value_name = "WHAT")]
    pub(super) existing: Option<Existing>,
    /// SQL condition that selects the rows to backfill [default: rows that are unsent according to `processed_at` or
    /// the table's `mark` column, otherwise all rows]
    #[arg(long, value_name = "CONDITION")]
    pub(super) existing_where: Option<String>,
    /// Somebody has typed it and reads what it prints: questions can be asked, and from then on rows that may be missing
    /// count as settled.
    #[arg(skip = true)]
    pub(super) is_typed: bool,
    /// It says what it does, and not what it finds.
    #[arg(skip)]
    pub(super) is_brief: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Existing {
    /// Backfill them in insertion order before new events
    Send,
    /// Treat them as already sent
    Skip,
}

pub(super) fn run(arguments: InitArgs) -> Result<ExitCode, Failure> {
    let InitArgs { config, print, example, inbox, role, direct, plan } = arguments;
    let mut out = io::stdout();
    if inbox && print {
        write(&mut out, &inbox::script(role.as_deref()))?;
        return Ok(ExitCode::SUCCESS);
    }
    if inbox {
        let settings = match &plan.url {
            Some(url) => Settings::parse(url.expose(), None)?,
            None => Settings::of(&config.load()?)?,
        };
        let settings = Settings { may_be_pooled: true, ..settings };
        runtime()?.block_on(inbox::create(&settings, role.as_deref(), &mut out))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let (true, Some(url)) = (example, &plan.url) {
        let found = runtime()?.block_on(Direct::find(direct, url))?;
        write(&mut out, &found.file())?;
        return Ok(ExitCode::SUCCESS);
    }
    let config = config.load()?;
    if plan.notify && config.source.mode == SourceMode::Wal {
        let message = "`--notify` requires `mode: table`; logical replication needs no trigger";
        return Err(Failure::configuration(message));
    }
    if plan.partitioned && config.source.slot.is_none() {
        let message = "`--partitioned` requires `source.postgres.slot`: without it, the relay cannot drop \
             expired partitions";
        return Err(Failure::configuration(message));
    }
    if print {
        write(&mut out, &script::script(&config, &Settings::of(&config)?, &plan))?;
    } else {
        runtime()?.block_on(init(&config, &plan, &mut out))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates everything, with one line on `out` for each thing that was created, found or granted.
pub(super) async fn init(
    config: &Config,
    plan: &InitPlan,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let settings = Settings::of(config)?;
    let admin = administrator(&settings, plan.url.as_ref())?;
    let done = database::prepare(config, &settings, &admin, plan, out).await;
    done.map_err(|failure| with_file(explained(failure, config, plan), config))
}

/// Who connects: the administrator of `--url`, if it is given, or else the relay's own role.
pub(super) fn administrator(
    settings: &Settings,
    url: Option<&Secret>,
) -> Result<Settings, Failure> {
    let admin = match url {
        Some(url) => Settings {
            may_be_pooled: settings.may_be_pooled,
            ..Settings::parse(url.expose(), None)?
        },
        None => settings.clone(),
    };
    if admin.dbname != settings.dbname {
        return Err(Failure::configuration(format!(
            "`--url` specifies database `{}`, but the configuration specifies `{}`",
            admin.dbname, settings.dbname
        )));
    }
    Ok(admin)
}

/// A lack of privileges has one fix that always works.
fn explained(failure: Failure, config: &Config, plan: &InitPlan) -> Failure {
    if failure.peer_code() != Some("42501") || failure.known_fix().is_some() {
        return failure;
    }
    if config.file.is_none() {
        return failure.fix(
            "run the command once with an administrator's `--url` to create the required objects",
        );
    }
    let more: &[&str] = match (plan.create_table, plan.partitioned) {
        (true, true) => &["--create-table", "--partitioned"],
        (true, false) => &["--create-table"],
        _ => &[],
    };
    failure.fix(match plan.url {
        None => format!(
            "connect as an administrator with `{}` or print the SQL for one to run: `{}`",
            shell::command(["pgoutbox", "init", "--url", "ADMIN"].iter().chain(more)),
            shell::command(["pgoutbox", "init", "--print"].iter().chain(more))
        ),
        Some(_) => {
            "connect as a superuser, or as a role with REPLICATION that owns the database and \
             tables"
                .to_owned()
        }
    })
}

fn write(out: &mut dyn Write, text: &str) -> Result<(), Failure> {
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(unwritable)
}
