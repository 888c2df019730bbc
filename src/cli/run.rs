//! `pgoutbox run`.

use std::io;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};
use tokio::time::sleep;
use tracing::{info, warn};

use super::direct::{self, Direct, DirectArgs};
use super::init::{self, Console, Existing};
use super::{ConfigArgs, runtime};
use crate::admin::init::{InitObserver, InitOptions, SkipNotice};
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
destination given by `--kafka`, `--rabbitmq`, `--nats` or `--webhook`.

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

pub(super) fn run(arguments: RunArgs) -> Result<ExitCode, Failure> {
    let RunArgs { config, url, direct, init, create_table, existing, skip } = arguments;
    let backfill = existing.map(|it| it == Existing::Send);
    let options = Options { skip, ..Options::default() };
    let Some(url) = url else {
        // Operators read a relay's fixes in other working directories.
        advice::set_config_file(
            std::path::absolute(&config.config).as_ref().unwrap_or(&config.config),
        );
        let config = config.load()?;
        config.require_shard_index()?;
        let setup =
            InitOptions { create_table, backfill, timeout: INIT_TIMEOUT, ..InitOptions::default() };
        return start(config, options, init.then_some(setup), None);
    };
    let mut direct = runtime()?.block_on(Direct::find(direct, &url, create_table))?;
    let config = direct.decide(create_table)?;
    // Its publication is only read: whose it is does not matter.
    let setup = InitOptions {
        create_table: create_table || direct.lacks_table(),
        share_publication: true,
        backfill,
        is_brief: true,
        timeout: INIT_TIMEOUT,
        ..InitOptions::default()
    };
    let code = start(config.generic(), options, Some(setup), Some(&direct))?;
    direct::write(&direct.next_steps());
    Ok(code)
}

/// Runs a relay to its end, after what `init` does.
fn start(
    mut config: Config,
    options: Options,
    init: Option<InitOptions>,
    direct: Option<&Direct>,
) -> Result<ExitCode, Failure> {
    let backfills = init.as_ref().is_some_and(|it| it.backfill == Some(true));
    if backfills && config.postgres().is_some_and(|it| it.source.slot.is_none()) {
        return Err(Failure::configuration("`--existing send` requires a persistent slot")
            .fix("set `source.postgres.slot`, or `--slot` with `--url`"));
    }
    let runtime = runtime()?;
    let outcome = runtime.block_on(run_relay(&mut config, options, init, direct));
    // Nothing that is still running holds the exit up.
    runtime.shutdown_background();
    outcome.map(|()| ExitCode::SUCCESS)
}

async fn run_relay(
    config: &mut Config,
    options: Options,
    init: Option<InitOptions>,
    direct: Option<&Direct>,
) -> Result<(), Failure> {
    info!(relay = config.name, version = env!("CARGO_PKG_VERSION"), "starting");
    let mut bound = None;
    if let (Some(_), Some(first)) = (direct, config.http_listen) {
        bound = http::bind_free(first).await;
        config.http_listen = bound.as_ref().and_then(|listener| listener.local_addr().ok());
    }
    let relay = Relay::new(config.clone(), AnyBackend::new(config)?, options)?;
    let service = Service::start(&relay, bound).await?;
    let mut asked = signals::listen(config.file.is_some())?;
    if let Some(setup) = init {
        let mut init = pin!(init_when_possible(config, &setup, InitLog { direct }));
        loop {
            tokio::select! {
                ask = asked.recv() => if ask == Some(SignalAsk::Stop) {
                    return Ok(());
                },
                done = &mut init => break done?,
            }
        }
    }
    if let Some((direct, config)) = direct.zip(config.postgres()) {
        tokio::spawn(direct::tell(relay.status(), direct.reading(&config), direct.broker()));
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
