//! `pgoutbox run`.

use std::io;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use tokio::time::sleep;
use tracing::{info, warn};

use super::direct::{self, Direct, DirectArgs, Purpose};
use super::init::{self, Console, Existing};
use super::{ConfigArgs, prompt, runtime};
use crate::admin::init::{InitObserver, InitOptions, SkipNotice};
use crate::admin::trial::{TrialEffect, TrialPlan, create_missing_table};
use crate::config::{Config, Secret};
use crate::primitives::advice;
use crate::primitives::failure::{Class, Failure};
use crate::relay::{Options, Relay};
use crate::service::backend::AnyBackend;
use crate::service::http;
use crate::service::process::Service;
use crate::service::signals::{self, SignalAsk};

/// How long a new slot may wait for open transactions.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Between two tries of `--init`.
const INIT_PAUSE: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
SIGTERM and SIGINT stop the relay gracefully, waiting for acknowledgements of in-flight events.
SIGHUP reloads the configuration; if the new one is invalid, the current one stays in effect.

With `--url`, no configuration file is needed: events are printed as they are committed, or sent to the
destination given by `--kafka`, `--rabbitmq`, `--nats` or `--webhook`. Without `--slot` and `--poll`, this updates
no row and stores no position. It reads a temporary slot, or queries the table if the role has only SELECT.

Examples:
  pgoutbox run --url postgres://me@localhost/shop
  pgoutbox run --url postgres://me@localhost/shop --kafka localhost:9092
  pgoutbox run -c orders.yaml
  pgoutbox run -c orders.yaml --init --existing send";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("prepared").args(["init", "url"]).multiple(true))]
pub(super) struct RunArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Run against this database without a configuration file; the password can be set in PGPASSWORD
    #[arg(long, value_name = "URL", group = "direct", conflicts_with = "config", value_parser = direct::secret)]
    url: Option<Secret>,
    #[command(flatten)]
    direct: DirectArgs,
    /// Run `init` first, creating missing objects and adopting existing ones (useful in containers)
    #[arg(long)]
    init: bool,
    /// With `--init` or `--url`, also create the outbox table if it does not exist
    #[arg(long, requires = "prepared")]
    create_table: bool,
    /// With `--init` or `--url`, whether to `send` or `skip` the rows that exist before the relay first reads a table
    #[arg(long, value_name = "WHAT", requires = "prepared", hide_possible_values = true)]
    existing: Option<Existing>,
    /// With `--url`, do not wait 10 s after a warning on a terminal
    #[arg(long, requires = "url")]
    yes: bool,
    /// Skip this event if it is undeliverable; repeatable. Deprecated: use `pgoutbox parked skip`
    #[arg(long, value_name = "ID")]
    skip: Vec<String>,
}

impl RunArgs {
    /// Somebody looks on, who has no use for the logs of a service.
    pub(super) fn is_direct(&self) -> bool {
        self.url.is_some()
    }
}

/// A relay that `run --url` has set up, and about which it reports in plain lines.
#[derive(Clone, Copy)]
struct Trial<'a> {
    direct: &'a Direct,
    plan: &'a TrialPlan,
}

pub(super) fn run(mut arguments: RunArgs) -> Result<ExitCode, Failure> {
    let options = Options { skip: std::mem::take(&mut arguments.skip), ..Options::default() };
    match arguments.url.take() {
        Some(url) => run_trial(arguments, &url, options)?,
        None => run_configured(&arguments, options)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn run_configured(arguments: &RunArgs, options: Options) -> Result<(), Failure> {
    // Operators read a relay's fixes in other working directories.
    let file = &arguments.config.config;
    advice::set_config_file(std::path::absolute(file).as_ref().unwrap_or(file));
    let config = arguments.config.load()?;
    config.require_shard_index()?;
    if let Some(source) = config.source.postgres() {
        direct::require_slot_for_backfill(source, arguments.existing)?;
    }
    let setup = arguments.init.then(|| init_options(arguments.create_table, arguments.existing));
    start(config, options, setup, None)
}

fn run_trial(arguments: RunArgs, url: &Secret, options: Options) -> Result<(), Failure> {
    let RunArgs { direct, create_table, existing, yes, .. } = arguments;
    let planning = runtime()?;
    let direct = planning.block_on(Direct::find(direct, url, create_table, Purpose::Trial))?;
    let plan = planning.block_on(direct.plan(create_table, existing))?;
    if !plan.warnings.is_empty() {
        prompt::warn_and_count_down(&plan.warnings.join("\nwarning: "), yes);
    }

    let create_table = create_table || direct.lacks_table();
    let setup = if matches!(plan.effect, TrialEffect::ReadOnly(_)) {
        if create_table
            && let Some(table) = planning.block_on(create_missing_table(&plan.config))?
        {
            direct::say("created", &format!("table {table}"));
        }
        None
    } else {
        // A trial may read another relay's publication.
        let setup = init_options(create_table, existing);
        Some(InitOptions { share_publication: true, is_brief: true, ..setup })
    };
    drop(planning);

    let trial = Trial { direct: &direct, plan: &plan };
    let outcome = start(plan.config.generic(), options, setup, Some(trial));
    if outcome.is_ok() {
        direct::write(&direct.next_steps());
        direct::write(&direct.leftovers(&plan));
    } else if let Some(leftovers) = direct.leftovers_after_failure(&plan) {
        direct::write(&leftovers);
    }
    outcome
}

fn init_options(create_table: bool, existing: Option<Existing>) -> InitOptions {
    let backfill = existing.map(|existing| existing == Existing::Send);
    InitOptions { create_table, backfill, timeout: INIT_TIMEOUT, ..InitOptions::default() }
}

/// Runs `init` if it has options, and then the relay until it ends.
fn start(
    mut config: Config,
    options: Options,
    init: Option<InitOptions>,
    trial: Option<Trial<'_>>,
) -> Result<(), Failure> {
    let runtime = runtime()?;
    let outcome = runtime.block_on(run_relay(&mut config, options, init, trial));
    // Nothing that is still running holds the exit up.
    runtime.shutdown_background();
    outcome
}

async fn run_relay(
    config: &mut Config,
    options: Options,
    init: Option<InitOptions>,
    trial: Option<Trial<'_>>,
) -> Result<(), Failure> {
    info!(relay = config.name, version = env!("CARGO_PKG_VERSION"), "starting");
    let mut bound = None;
    if let (Some(_), Some(first)) = (trial, config.http_listen) {
        bound = http::bind_free(first).await;
        config.http_listen = bound.as_ref().and_then(|listener| listener.local_addr().ok());
    }
    let relay = Relay::new(config.clone(), AnyBackend::new(config)?, options)?;
    let service = Service::start(&relay, bound).await?;
    let mut asked = signals::listen(config.file.is_some())?;
    if let Some(setup) = init {
        let log = InitLog { direct: trial.map(|trial| trial.direct) };
        let mut init = pin!(init_when_possible(config, &setup, log));
        loop {
            tokio::select! {
                ask = asked.recv() => if ask == Some(SignalAsk::Stop) {
                    return Ok(());
                },
                done = &mut init => break done?,
            }
        }
    }
    if let Some(Trial { direct, plan }) = trial {
        let reading = direct.startup_summary(plan, config.http_listen);
        tokio::spawn(direct::tell(relay.status(), reading, direct.broker()));
    }
    service.run(relay, asked).await
}

/// Does what `init` does, once the server is there.
async fn init_when_possible(
    config: &Config,
    setup: &InitOptions,
    mut log: InitLog<'_>,
) -> Result<(), Failure> {
    loop {
        match init::init(config, setup, &mut log).await {
            Err(failure) if failure.class() == Class::Transient => {
                warn!(%failure, "cannot start yet; retrying");
            }
            done => return done,
        }
        sleep(INIT_PAUSE).await;
    }
}

/// Prints the steps of `--init`, and logs what needs attention as a warning.
struct InitLog<'a> {
    direct: Option<&'a Direct>,
}

impl InitObserver for InitLog<'_> {
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        match verb {
            "warning" => warn!("{what}"),
            "skipped" => warn!("skipped {what}"),
            _ => Console(&mut io::stderr()).report(verb, what)?,
        }
        Ok(())
    }

    fn skipped(&mut self, SkipNotice { message, fix }: &SkipNotice) -> Result<(), Failure> {
        let file = self.direct.map(|it| {
            format!("create a configuration file with `{}`; then, ", it.example_command())
        });
        warn!(fix = file.unwrap_or_default() + fix, "skipped {message}");
        Ok(())
    }

    fn confirm_backfill(&mut self, _rows: &str) -> Result<bool, Failure> {
        Ok(false)
    }
}
