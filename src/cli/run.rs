//! Implements `pgoutbox run`, which runs a relay until it is stopped.
//!
//! The configuration comes from a file. For a trial (`--url`), the module `direct` generates it
//! from the options and the database instead. With `--init`, and for most trials, the database is
//! first set up as by `pgoutbox init`. A *read-only* trial needs no setup, because it only queries
//! the table or reads a temporary copy of a slot.
//!
//! For a directory, this process becomes the fleet's supervisor, which runs the same command with
//! `--supervised` for each file.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, Args};
use pgoutbox_admin::init::{InitObserver, InitOptions, PendingAnswer, SkipNotice};
use pgoutbox_admin::trial::{TrialEffect, TrialPlan, create_missing_table};
use pgoutbox_config::{Config, FLEET_FILE, FleetMember, Secret};
use pgoutbox_primitives::advice::{self, INIT, RUN};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::stderr::{self, Stderr};
use pgoutbox_relay::{LastingState, Options, Relay};
use pgoutbox_service::backend::AnyBackend;
use pgoutbox_service::process::Service;
use pgoutbox_service::signals::{self, ControlRequest, SecondStop};
use pgoutbox_service::{child_link, http, supervisor};
use pgoutbox_sinks::start_sink;
use tokio::time::sleep;
use tracing::{info, warn};

use super::direct::{self, DirectArgs, DiscoveredSetup, Purpose};
use super::init::{self, ConsoleObserver, ExistingRowsAction};
use super::prompt::{self, Answer};
use super::token::web_ui_link;
use super::{ConfigArgs, panic_hook, runtime};

/// How long a new slot may wait for open transactions.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long `--init` waits before it retries after a transient failure.
const INIT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Turns on [`Options::awaits_recovery`], so that a relay whose slot is lost halts instead of
/// exiting. The right choice depends on what supervises the process, so the deployment sets this,
/// and not the relay's configuration.
const STAY_HALTED_VARIABLE: &str = "PGOUTBOX_STAY_HALTED";

const EXAMPLES: &str = "\
SIGTERM and SIGINT stop the relay gracefully, waiting for acknowledgements of in-flight events.
SIGHUP reloads the configuration; if the new one is invalid, the current one stays in effect.
With PGOUTBOX_STAY_HALTED=true, a relay that starts with a lost slot stays up as `halted` until `recover` has run.

With a directory, each file `NAME.yaml` runs as a relay in its own process, and all share one HTTP endpoint.
A reload starts the new files, reloads the changed ones and stops the removed ones.

With `--url`, no configuration file is needed: events are printed as they are committed, or sent to the
destination given by an option such as `--kafka` or `--webhook`. Without `--slot` and `--poll`, this updates
no row and stores no position. It reads a temporary slot, or queries the table if the role has only SELECT.

Examples:
  pgoutbox run --url postgres://me@localhost/shop
  pgoutbox run --url postgres://me@localhost/shop --kafka localhost:9092
  pgoutbox run -c orders.yaml
  pgoutbox run -c orders.yaml --init --existing send
  pgoutbox run -c /etc/pgoutbox/relays";

// The argument group `prepared` has the two options that set up the database before the relay
// starts.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("prepared").args(["init", "url"]).multiple(true))]
pub(super) struct RunArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Run against this database without a configuration file; the password can be set in
    /// PGPASSWORD
    #[arg(long, value_name = "URL", group = "direct", conflicts_with = "config", value_parser = direct::parse_secret)]
    url: Option<Secret>,
    // The options that choose a trial's sink, table and slot.
    #[command(flatten)]
    direct: DirectArgs,
    /// Run `init` first, creating missing objects and adopting existing ones (useful in
    /// containers)
    #[arg(long)]
    init: bool,
    /// With `--init` or `--url`, also create the outbox table if it does not exist
    #[arg(long, requires = "prepared")]
    create_table: bool,
    /// With `--init` or `--url`, whether to `send` or `skip` the rows that exist before the relay
    /// first reads a table
    #[arg(long, value_name = "WHAT", requires = "prepared", hide_possible_values = true)]
    existing: Option<ExistingRowsAction>,
    /// With `--init` or `--url`, create tables even if they could stop a logical subscriber, and
    /// do not wait 10 s after a warning
    #[arg(long, requires = "prepared")]
    yes: bool,
    /// With a directory, apply changes of its files without waiting for a reload
    #[arg(long, conflicts_with = "url")]
    watch: bool,
    // A fleet's supervisor passes this to its child processes.
    #[arg(long, hide = true, requires = "name", conflicts_with_all = ["url", "init", "watch"])]
    supervised: bool,
}

impl RunArgs {
    /// Returns whether this is a trial, which prints progress lines for a person instead of the
    /// logs of a service.
    pub(super) fn is_trial(&self) -> bool {
        self.url.is_some()
    }
}

/// What a trial has discovered and planned, from which it composes its messages.
#[derive(Clone, Copy)]
struct Trial<'a> {
    discovered: &'a DiscoveredSetup,
    plan: &'a TrialPlan,
}

pub(super) fn run(mut arguments: RunArgs) -> Result<ExitCode, Failure> {
    match arguments.url.take() {
        Some(url) => run_trial(arguments, &url)?,
        None => run_from_files(&arguments)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn run_from_files(arguments: &RunArgs) -> Result<(), Failure> {
    stderr::start_queue()?;
    if let Some(directory) = arguments.config.directory() {
        return run_fleet(arguments, absolute(directory));
    }
    match arguments.config.member()? {
        Some(member) if arguments.supervised => run_member(&member),
        // On its own, it would take the fleet's port, and compete with the fleet's child.
        Some(FleetMember { directory, name }) => {
            let message = format!(
                "the relay `{name}` runs only with its directory, whose `{FLEET_FILE}` and port it \
                 shares"
            );
            let fix = format!("`{}`", RUN.for_member(&directory, &name));
            Err(Failure::configuration(message).fix(fix))
        }
        None if arguments.watch => {
            Err(Failure::configuration("`--watch` needs a directory of relays")
                .fix("omit `--watch`, or pass a directory to `-c`"))
        }
        None => run_configured(arguments),
    }
}

/// Messages suggest commands such as `pgoutbox status -c FILE`, which an operator may run from
/// another working directory. Links are not resolved, because Kubernetes swaps them at an update.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn run_fleet(arguments: &RunArgs, directory: PathBuf) -> Result<(), Failure> {
    advice::set_config_file(&directory);
    if arguments.init {
        return Err(Failure::configuration("`--init` cannot be used with a directory of relays")
            .fix(format!("run `{INIT}` first, and then `{RUN}`")));
    }
    if arguments.config.shard.is_some() {
        return Err(Failure::configuration("the relays of a directory have no shards")
            .fix("omit `--shard`"));
    }

    let runtime = runtime()?;
    let outcome = runtime.block_on(supervisor::run(directory, arguments.watch));
    panic_hook::abandon(runtime);
    outcome
}

/// Runs one relay as a child of a fleet's supervisor, with the text that this parent sends.
fn run_member(member: &FleetMember) -> Result<(), Failure> {
    // Linux names a process after the path by which it was started, which is `/proc/self/exe`.
    std::fs::write("/proc/self/comm", "pgoutbox").ok();
    advice::set_fleet_member(&member.directory, &member.name);
    let config = child_link::read_start()?.parse(/* shard_flag */ None)?;
    // A halted relay shows its problem and sends its alerts, which one that has exited cannot.
    let options = Options { awaits_recovery: true, ..Options::default() };
    start(config, options, /* init */ None, /* trial */ None)
}

fn run_configured(arguments: &RunArgs) -> Result<(), Failure> {
    advice::set_config_file(&absolute(&arguments.config.config));
    let config = arguments.config.load()?;
    // One process runs one shard, so this fails if several are configured and none is selected.
    config.require_shard_index()?;
    config.require_sinks()?;
    if let Some(source) = config.source.postgres() {
        direct::require_slot_for_backfill(source, arguments.existing)?;
    }

    let setup = arguments.init.then(|| InitOptions {
        has_consent: arguments.yes,
        ..init_options(arguments.create_table, arguments.existing)
    });
    let options = Options { awaits_recovery: read_stay_halted()?, ..Options::default() };
    let trial = None;
    start(config, options, setup, trial)
}

fn read_stay_halted() -> Result<bool, Failure> {
    let value = std::env::var_os(STAY_HALTED_VARIABLE).unwrap_or_default();
    match value.to_string_lossy().to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" | "" => Ok(false),
        _ => Err(Failure::configuration(format!("`{STAY_HALTED_VARIABLE}` has an invalid value"))
            .fix("set it to `true` or `false`")),
    }
}

/// Discovers the outbox at `url`, runs a relay for it, and finally reports what that leaves behind.
fn run_trial(arguments: RunArgs, url: &Secret) -> Result<(), Failure> {
    let RunArgs { direct, create_table, existing, yes, .. } = arguments;
    let planning_runtime = runtime()?;
    let discovered = planning_runtime.block_on(DiscoveredSetup::discover(
        direct,
        url,
        create_table,
        Purpose::Trial,
    ))?;
    let plan = planning_runtime.block_on(discovered.plan(create_table, existing))?;
    if !plan.warnings.is_empty() {
        let skips_countdown = yes;
        for warning in &plan.warnings {
            prompt::print_warning(warning);
        }
        prompt::count_down(skips_countdown);
    }

    // Without an outbox table or `--create-table`, planning asks the user whether to create the
    // table, and fails unless they agree. So if the table is missing at this point, it may be
    // created.
    let create_table = create_table || discovered.lacks_table();
    let setup = if matches!(plan.effect, TrialEffect::ReadOnly(_)) {
        if create_table
            && let Some(table) = planning_runtime.block_on(create_missing_table(&plan.config))?
        {
            direct::print_step("created", &format!("table {table}"));
        }
        None
    } else {
        // A trial may use a publication that another relay also reads. `is_brief` limits the output
        // to changes and warnings.
        let setup = init_options(create_table, existing);
        Some(InitOptions { share_publication: true, is_brief: true, has_consent: yes, ..setup })
    };
    drop(planning_runtime);

    // The planning has written directly, so that its lines stay in order with its questions.
    stderr::start_queue()?;
    let trial = Trial { discovered: &discovered, plan: &plan };
    let outcome = start(plan.config.to_generic(), Options::default(), setup, Some(trial));
    if outcome.is_ok() {
        direct::write_stderr(&discovered.next_steps());
        direct::write_stderr(&discovered.leftovers(&plan));
    } else if let Some(leftovers) = discovered.leftovers_after_failure(&plan) {
        direct::write_stderr(&leftovers);
    }
    outcome
}

fn init_options(create_table: bool, existing: Option<ExistingRowsAction>) -> InitOptions {
    // `backfill` says whether to send the rows that already exist, and is `None` if the user has
    // not chosen.
    let backfill = existing.map(|existing| existing == ExistingRowsAction::Send);
    InitOptions { create_table, backfill, timeout: INIT_TIMEOUT, ..InitOptions::default() }
}

/// Sets up the database if `init` is given, and then runs the relay until it ends. `trial` is
/// `None` with a configuration file.
fn start(
    mut config: Config,
    options: Options,
    init: Option<InitOptions>,
    trial: Option<Trial<'_>>,
) -> Result<(), Failure> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(run_relay(&mut config, options, init, trial));
    // Do not let a background task that is still running delay the exit.
    panic_hook::abandon(runtime);
    outcome
}

/// Does the work of [`start`] inside the runtime. The HTTP endpoint already serves while the
/// database is set up.
async fn run_relay(
    config: &mut Config,
    options: Options,
    init: Option<InitOptions>,
    trial: Option<Trial<'_>>,
) -> Result<(), Failure> {
    info!(relay = config.name, version = env!("CARGO_PKG_VERSION"), "starting");

    // A trial takes the first free port from the configured one on, because other relays may run on
    // this host.
    let mut trial_listener = None;
    if trial.is_some()
        && let Some(first_address) = config.http_listen
    {
        trial_listener = http::bind_free_port(first_address).await;
        config.http_listen =
            trial_listener.as_ref().and_then(|listener| listener.local_addr().ok());
    }

    let lasting = Arc::new(LastingState::default());
    let backend = AnyBackend::new(config, &lasting)?;
    let relay = Relay::new(config.clone(), backend, start_sink, lasting, options)?;
    let service = Service::start(&relay, trial_listener).await?;
    let can_reload = config.file.is_some();
    let (control_sender, mut control_requests) = signals::channel();
    signals::listen(control_sender.clone(), can_reload, SecondStop::Exit)?;
    if config.member.is_some() {
        child_link::forward_orders(control_sender)?;
    }

    if let Some(setup) = init {
        let log = InitLog { discovered: trial.map(|trial| trial.discovered) };
        let mut init = pin!(init_with_retries(config, &setup, log));
        // A stop interrupts the setup. Other requests, such as a reload, are ignored until it is
        // done.
        loop {
            tokio::select! {
                request = control_requests.recv() => if request == Some(ControlRequest::Stop) {
                    return Ok(());
                },
                done = &mut init => match done {
                    // The relay finds this failure again, and reports it until it is repaired.
                    Err(failure) if relay.halts_on(&failure) => {
                        warn!(%failure, "the setup is incomplete; it is repeated at the next start");
                        break;
                    }
                    done => break done?,
                },
            }
        }
    }

    if let Some(Trial { discovered, plan }) = trial {
        let link_to = |address| web_ui_link(&format!("http://{address}"), &service.process_token);
        let summary = discovered.startup_summary(plan, config.http_listen.map(link_to));
        tokio::spawn(direct::report_progress(
            relay.status(),
            relay.lasting.journal.clone(),
            summary,
            discovered.sink_address(),
        ));
    }
    service.run(relay, control_requests).await
}

/// Runs `init`, and retries it after each transient failure, for example until the server is
/// available.
async fn init_with_retries(
    config: &Config,
    setup: &InitOptions,
    mut log: InitLog<'_>,
) -> Result<(), Failure> {
    loop {
        match init::init(config, setup, &mut log).await {
            Err(failure) if failure.class() == FailureClass::Transient => {
                warn!(%failure, "cannot start yet; retrying");
            }
            done => return done,
        }
        sleep(INIT_RETRY_DELAY).await;
    }
}

/// Prints the steps of `--init`, and logs what needs attention as a warning.
struct InitLog<'a> {
    /// What a trial has discovered, or `None` for a relay with a configuration file.
    discovered: Option<&'a DiscoveredSetup>,
}

impl InitObserver for InitLog<'_> {
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        // `verb` is the one-word label of a setup step, such as "created", and `what` has its
        // details.
        match verb {
            "warning" => warn!("{what}"),
            "skipped" => warn!("skipped {what}"),
            _ => ConsoleObserver(&mut Stderr).report(verb, what)?,
        }
        Ok(())
    }

    /// Logs that existing rows will not be sent, with the command that sends them after all. That
    /// command needs a configuration file, so the user of a trial is first told how to create
    /// one.
    fn report_skipped_rows(
        &mut self,
        SkipNotice { message, fix }: &SkipNotice,
    ) -> Result<(), Failure> {
        let create_file_step = self.discovered.map(|discovered| {
            format!("create a configuration file with `{}`; then, ", discovered.example_command())
        });
        warn!(fix = create_file_step.unwrap_or_default() + fix, "skipped {message}");
        Ok(())
    }

    fn confirm_despite_warning(&mut self, question: &str) -> PendingAnswer {
        // A question bypasses the queue, and must follow the lines that explain it.
        stderr::flush();
        prompt::ask_in_background(io::stderr(), question, Some(Answer::No))
    }

    fn choose_backfill(&mut self, rows: &str) -> Result<PendingAnswer, Failure> {
        stderr::flush();
        init::ask_about_existing_rows(io::stderr(), rows)
    }
}
