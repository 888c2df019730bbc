//! Implements `pgoutbox status` for a set of shards, with one line per shard.
//!
//! The database reports which shards are running, on any host. A shard that answers on this host
//! adds the details from its `/status` endpoint.

use std::io;
use std::process::ExitCode;

use futures_util::future::join_all;
use pgoutbox_admin::shards::{overview, slot_statistics};
use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{counted, show_bytes};
use pgoutbox_service::status::{
    Problem, ProblemKind, RankedGaps, ShortView, StatusSnapshot, shard_set_lines, status_lines,
};
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use super::{
    ExpectedRelay, Format, SAMPLE_INTERVAL, configured_relay, fetch_status, print_unreachable_line,
    report_no_answer,
};
use crate::cli::screen::{Screen, StatusLine, Tone, print};
use crate::cli::token::TokenSource;
use crate::cli::{output_failure, print_failure};

/// The status of the whole set, in the form that `--json` prints.
#[derive(Serialize)]
struct SetAnswer {
    shards: Vec<ShardAnswer>,
    /// The target number of shards, while a reshard is unfinished.
    resharding_to: Option<u32>,
    /// The set as the database records it.
    #[serde(skip)]
    set: SetStatus,
}

/// The status of one shard.
#[derive(Serialize)]
struct ShardAnswer {
    index: u32,
    slot: String,
    /// Whether the database reports a running relay for this shard.
    running: bool,
    parked_events: u64,
    /// The lag of the shard's slot according to the database, if the slot could be read.
    confirmed_lag_bytes: Option<u64>,
    /// The raw response of `/status`, if the shard's relay answers at its port on this host.
    status: Option<Value>,
    /// The parsed form of `status`.
    #[serde(skip)]
    relay: Option<StatusSnapshot>,
}

/// Prints the status of every shard. With `watch`, it repeats until Ctrl-C. Otherwise, the exit
/// code says whether all shards are ready.
pub(super) async fn run(
    config: &Config<PostgresConfig>,
    watch: bool,
    format: Format,
) -> Result<ExitCode, Failure> {
    let mut screen = if watch { Screen::redrawing() } else { Screen::scrolling() };
    if !watch {
        let answer = SetAnswer::read(config).await.map_err(|it| report_no_answer(it, format))?;
        answer.show(config, &mut screen, format).map_err(output_failure)?;
        let is_ready = answer.shards.iter().all(ShardAnswer::is_ready);
        return Ok(if is_ready { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    let watching = async {
        loop {
            match SetAnswer::read(config).await {
                Ok(answer) => answer.show(config, &mut screen, format).map_err(output_failure)?,
                Err(failure) if format == Format::Json => {
                    print_unreachable_line(&failure).map_err(output_failure)?;
                }
                Err(failure) => print_failure(&failure),
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = watching => ended,
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
    }
}

impl SetAnswer {
    /// Queries the database, and then the endpoints of all shards concurrently.
    async fn read(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        // `parked_counts` has each shard's number of parked events, in the order of the shard
        // indexes.
        let (set, parked_counts) = overview(config).await?;
        let slots = slot_statistics(config).await.unwrap_or_default();
        let stored_shard_count = set.of;
        let configured_shard_count = config.source.sharding.own_shard.count;
        // If the counts differ, the database describes another division of the outbox, and none of
        // the configured shards is running.
        let shard_count_matches = stored_shard_count == configured_shard_count;
        // `expected` recognizes this relay in a response of `/status`.
        let expected = ExpectedRelay::from_config(&config.to_generic());
        let tokens = TokenSource::of(&config.to_generic());

        let read_shard = async |(shard, parked_events): (Config<PostgresConfig>, u64)| {
            let index = shard.source.sharding.own_shard.index;
            let answer = async {
                let peer = tokens.authorize_reads(configured_relay(&shard.to_generic())?).await;
                let (document, status) = fetch_status(&peer).await?;
                expected.refuse_other_relay(&peer.url, &document)?;
                Ok::<_, Failure>((document, status))
            };
            // Both are `None` if the shard does not answer on this host, or if another relay
            // answers at its port.
            let (raw_status, parsed_status) = answer.await.ok().unzip();

            let running = shard_count_matches && !set.inactive.contains(&index);
            let slot = slots.iter().find(|it| shard.source.slot.as_ref() == Some(&it.name));
            ShardAnswer {
                confirmed_lag_bytes: slot.and_then(|it| it.confirmed_lag_bytes),
                index,
                slot: shard.source.slot.unwrap_or_default(),
                running,
                parked_events,
                status: raw_status,
                relay: parsed_status,
            }
        };

        let shards =
            join_all(config.all_shards().into_iter().zip(parked_counts).map(read_shard)).await;
        Ok(Self { shards, resharding_to: set.resharding_to, set })
    }

    fn show(
        &self,
        config: &Config<PostgresConfig>,
        screen: &mut Screen,
        format: Format,
    ) -> io::Result<()> {
        if format == Format::Json {
            return print(&(serde_json::to_string(self)? + "\n"));
        }
        let heading =
            format!("{}, {} shards; `--shard` shows one in detail", config.name, self.shards.len());
        let mut lines = vec![StatusLine::new("relay", heading)];
        if format == Format::Short {
            let mut view = ShortView::default();
            for shard in &self.shards {
                view.add_shard(shard.summary_line(format), shard.relay.as_ref());
            }
            lines.extend(view.into_lines());
        } else {
            lines.extend(self.shards.iter().map(|shard| shard.summary_line(format)));
        }
        lines.extend(shard_set_lines(&self.set));

        if format == Format::Verbose {
            for shard in &self.shards {
                let Some(status) = &shard.relay else { continue };
                lines.push(StatusLine::unlabeled(""));
                lines.push(StatusLine::new("shard", format!("{} ({})", shard.index, shard.slot)));
                lines.extend(status_lines(status, /* previous */ None));
            }
        }
        screen.show(&lines)
    }
}

impl ShardAnswer {
    /// Whether the shard is running and reports that it is ready. A running shard that does not
    /// answer counts as ready, because it may be on another host.
    fn is_ready(&self) -> bool {
        self.running && self.relay.as_ref().is_none_or(|it| it.relay.state.is_ready())
    }

    /// Summarizes the shard's state, lag, parked events, gaps and worst problem in one line.
    fn summary_line(&self, format: Format) -> StatusLine {
        let name = match &self.relay {
            Some(status) => status.relay.state.name(),
            None if self.running => "running",
            None => "not running",
        };
        let mut parts = vec![format!("{} ({}): {name}", self.index, self.slot)];

        let reported_lag = self.relay.as_ref().and_then(|status| status.confirmed_lag_bytes);
        if let Some(bytes) = reported_lag.or(self.confirmed_lag_bytes) {
            parts.push(format!("{} behind", show_bytes(bytes as f64)));
        }
        // Gaps that a running backfill will close are not counted.
        let gaps = self
            .relay
            .as_ref()
            .map_or(0, |status| RankedGaps::outside_backfill(&status.monitor).count());
        let paused_sinks = self.relay.as_ref().map_or(0, |status| status.relay.paused.len() as u64);
        for (count, noun) in
            [(self.parked_events, "parked event"), (gaps, "gap"), (paused_sinks, "paused sink")]
        {
            if count > 0 {
                parts.push(counted(count, noun));
            }
        }

        // Problems are sorted with the worst first. Those of the whole set are skipped here,
        // because they are printed once, below the shards.
        let mut problems = self.relay.iter().flat_map(|status| &status.problems);
        let worst = problems.find(|problem| {
            !matches!(problem.kind, ProblemKind::ShardStopped | ProblemKind::Resharding)
        });
        // The short view prints the problems below this line, with their fixes.
        if format != Format::Short {
            parts.extend(worst.map(|problem| problem.cause.clone()));
        }
        let tone =
            if self.is_ready() { worst.map_or(Tone::Good, Problem::tone) } else { Tone::Bad };
        StatusLine::new("shard", parts.join(", ")).with_tone(tone)
    }
}

/// Returns the output of `--json` with every field, for the test of the field names.
#[cfg(test)]
pub(in crate::cli) fn populated_json() -> Value {
    let shard = ShardAnswer {
        index: 0,
        slot: String::new(),
        running: true,
        parked_events: 0,
        confirmed_lag_bytes: None,
        status: None,
        relay: None,
    };
    let answer = SetAnswer { shards: vec![shard], resharding_to: None, set: SetStatus::default() };
    serde_json::json!(answer)
}
