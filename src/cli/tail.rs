//! Implements `pgoutbox tail`, which prints what the relay would send, without sending it.
//!
//! Events are read through a temporary slot or, where that is not possible, by a [preview](super).
//! They are routed as `run` routes them. The command connects to no broker, and changes neither the
//! relay's slot nor its state.

// Routes, filters and formats one event.
pub(super) mod event;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use pgoutbox_admin::tail::{Tail, start};
use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_net::registry;
use pgoutbox_outbox::Transaction;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::source::Change;
use pgoutbox_relay::source::Source as _;
use pgoutbox_routing::Router;
use tokio::time::timeout;
use tracing::info;

use self::event::{TailFilter, TailedEvent};
use super::screen::{Screen, print};
use super::{ConfigArgs, duration, output_failure, runtime};

const EXAMPLES: &str = "\
Reads through a temporary slot, which retains WAL until the command exits. It does not affect the relay, its
slot or the brokers, and works whether or not the relay is running. Where logical replication is not available,
it queries the tables instead, which needs only SELECT.

Examples:
  pgoutbox tail -c orders.yaml
  pgoutbox tail -c orders.yaml --unconfirmed -n 5       # show the next events of a halted relay
  pgoutbox tail -c orders.yaml --type OrderPaid --key ord-17 --for 1h
  pgoutbox tail -c orders.yaml --json | jq 'select(.not_sent)'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct TailArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Start at the relay's first unconfirmed event instead of the current position
    #[arg(long)]
    unconfirmed: bool,
    /// Exit after this duration
    #[arg(long = "for", value_name = "DURATION", default_value = "10m", value_parser = duration)]
    time: Duration,
    /// Exit after this many events
    #[arg(short = 'n', long, value_name = "NUMBER")]
    count: Option<u64>,
    #[command(flatten)]
    filter: TailFilter,
    /// Print one JSON line per event; `not_sent` gives the reason if the event would not be sent
    #[arg(long)]
    json: bool,
}

/// Prints events until the limit of `--count` or `--for` is reached.
pub(super) fn run(arguments: TailArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load_postgres("tail")?;
    // The command reads one shard, so this fails if several are configured and none is selected.
    config.to_generic().require_shard_index()?;
    let runtime = runtime()?;
    let time_limit = arguments.time;
    let ended = runtime.block_on(async {
        // The work runs on another thread, so that the timeout fires even while a write to standard
        // output blocks. Otherwise, a stalled consumer of the output would keep the slot,
        // and its WAL, indefinitely.
        let tail = tokio::spawn(print_events(config, arguments));
        timeout(time_limit, tail).await
    });
    // Do not wait for the task, which may still be blocked in such a write.
    super::panic_hook::abandon(runtime);
    match ended {
        Ok(Ok(outcome)) => outcome?,
        Ok(Err(error)) => {
            return Err(Failure::transient("`tail` stopped unexpectedly").cause(error));
        }
        Err(_) => info!(after = ?time_limit, "reached the `--for` time limit"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the events that match the filter, until `--count` is reached or the source fails.
async fn print_events(
    mut config: Config<PostgresConfig>,
    arguments: TailArgs,
) -> Result<(), Failure> {
    let TailArgs { unconfirmed, count, filter, json, .. } = arguments;
    // Fetch the schemas that the routes need from their schema registries.
    Box::pin(registry::load(&mut config.routes, registry::LoadPurpose::Command)).await?;
    let Tail { mut source, mut changes, preview_reason } =
        Box::pin(start(&config, unconfirmed)).await?;
    if let Some(reason) = preview_reason {
        info!(%reason, "reading the tables as a read-only preview, which can miss rows that are deleted quickly");
    }

    let mut router = Router::new(&config);
    let mut screen = Screen::scrolling();
    let mut transaction = Transaction::default();
    let mut remaining = count.unwrap_or(u64::MAX);
    while remaining > 0 {
        // The channel closes when the source stops, and `ended` returns the failure that stopped
        // it.
        let Some(batch) = changes.recv().await else { return Err(source.ended().await) };
        for change in batch.changes {
            match change {
                Change::Begin(begun, ..) => transaction = begun,
                Change::Event(event) if remaining > 0 => {
                    let tailed = TailedEvent::new(event, transaction, &mut router, &config);
                    if filter.matches(&tailed) {
                        let write_result =
                            if json { print(&tailed.json()) } else { screen.show(&tailed.lines()) };
                        write_result.map_err(output_failure)?;
                        remaining -= 1;
                    }
                }
                // Events beyond `--count` are ignored. `Overlap` is an event that a backfill may
                // also have read, but `tail` runs no backfill. `Progress` only says
                // that the stream has advanced without events.
                Change::Event(_) | Change::Overlap { .. } | Change::Progress(_) => {}
                // This advances only the temporary slot, so that the server can recycle the WAL
                // that has been read.
                Change::Commit(position) => source.confirm(position),
                Change::Halt(failure) => return Err(failure),
            }
        }
    }
    Ok(())
}
