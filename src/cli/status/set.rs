//! `pgoutbox status` for a set of shards. The database tells which ones run, wherever they do.

use std::io;
use std::process::ExitCode;

use futures_util::future::join_all;
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use super::{ExpectedRelay, INTERVAL, ask, configured};
use crate::admin::shards::{overview, slots};
use crate::cli::screen::{Screen, StatusLine, Tone, print};
use crate::cli::{report, unwritable};
use crate::config::{Config, PostgresConfig};
use crate::postgres::store::members::SetStatus;
use crate::primitives::failure::Failure;
use crate::primitives::unit::{counted, show_bytes};
use crate::service::status::{Problem, ProblemKind, RankedGaps, StatusAnswer, set_lines};

#[derive(Serialize)]
struct SetAnswer {
    shards: Vec<ShardAnswer>,
    resharding_to: Option<u32>,
    #[serde(skip)]
    set: SetStatus,
}

#[derive(Serialize)]
struct ShardAnswer {
    index: u32,
    slot: String,
    running: bool,
    parked_events: u64,
    /// Of the slot, from the database.
    confirmed_lag_bytes: Option<u64>,
    /// `/status`, if a relay answers at the shard's port.
    status: Option<Value>,
    #[serde(skip)]
    relay: Option<StatusAnswer>,
}

pub(super) async fn run(
    config: &Config<PostgresConfig>,
    watch: bool,
    json: bool,
) -> Result<ExitCode, Failure> {
    let mut screen = Screen::new(watch);
    if !watch {
        let answer = SetAnswer::read(config).await?;
        answer.show(config, &mut screen, json).map_err(unwritable)?;
        let is_ready = answer.shards.iter().all(ShardAnswer::is_ready);
        return Ok(if is_ready { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let watching = async {
        loop {
            match SetAnswer::read(config).await {
                Ok(answer) => answer.show(config, &mut screen, json).map_err(unwritable)?,
                Err(failure) => report(&failure),
            }
            sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        ended = watching => ended,
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
    }
}

impl SetAnswer {
    async fn read(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        let (set, parked) = overview(config).await?;
        let slots = slots(config).await.unwrap_or_default();
        let is_in_force = set.of == config.source.sharding.own.of;
        let expected = ExpectedRelay::of(&config.generic());
        let of_shard = async |(shard, parked_events): (Config<PostgresConfig>, u64)| {
            let index = shard.source.sharding.own.index;
            let answer = async {
                let peer = configured(&shard.generic())?;
                let (document, status) = ask(&peer).await?;
                expected.refuse_other_relay(&peer.url, &document)?;
                Ok::<_, Failure>((document, status))
            };
            let (status, relay) = answer.await.ok().unzip();
            let running = is_in_force && !set.inactive.contains(&index);
            let slot = slots.iter().find(|it| shard.source.slot.as_ref() == Some(&it.name));
            ShardAnswer {
                confirmed_lag_bytes: slot.and_then(|it| it.confirmed_lag_bytes),
                index,
                slot: shard.source.slot.unwrap_or_default(),
                running,
                parked_events,
                status,
                relay,
            }
        };
        let shards = join_all(config.all_shards().into_iter().zip(parked).map(of_shard)).await;
        Ok(Self { shards, resharding_to: set.resharding_to, set })
    }

    fn show(
        &self,
        config: &Config<PostgresConfig>,
        screen: &mut Screen,
        json: bool,
    ) -> io::Result<()> {
        if json {
            return print(&(serde_json::to_string(self)? + "\n"));
        }
        let relay =
            format!("{}, {} shards; `--shard` shows one in detail", config.name, self.shards.len());
        let lines = [StatusLine::new("relay", relay)].into_iter();
        let lines =
            lines.chain(self.shards.iter().map(ShardAnswer::line)).chain(set_lines(&self.set));
        screen.show(&lines.collect::<Vec<_>>())
    }
}

impl ShardAnswer {
    fn is_ready(&self) -> bool {
        self.running && self.relay.as_ref().is_none_or(|it| it.relay.state.is_ready())
    }

    fn line(&self) -> StatusLine {
        let state = self.relay.as_ref().map(|it| &it.relay.state);
        let name =
            state.map_or(if self.running { "running" } else { "not running" }, |it| it.name());
        let mut parts = vec![format!("{} ({}): {name}", self.index, self.slot)];
        let lag =
            self.relay.as_ref().and_then(|it| it.confirmed_lag_bytes).or(self.confirmed_lag_bytes);
        parts.extend(lag.map(|bytes| format!("{} behind", show_bytes(bytes as f64))));
        let gaps =
            self.relay.as_ref().map_or(0, |it| RankedGaps::outside_backfill(&it.monitor).count());
        for (count, what) in [(self.parked_events, "parked event"), (gaps, "gap")] {
            parts.extend((count > 0).then(|| counted(count, what)));
        }
        // The problems of the set follow its shards.
        let mut problems = self.relay.iter().flat_map(|it| &it.problems);
        let worst = problems
            .find(|it| !matches!(it.kind, ProblemKind::ShardStopped | ProblemKind::Resharding));
        parts.extend(worst.map(|it| it.cause.clone()));
        StatusLine::new("shard", parts.join(", ")).tone(if self.is_ready() {
            worst.map_or(Tone::Good, Problem::tone)
        } else {
            Tone::Bad
        })
    }
}
