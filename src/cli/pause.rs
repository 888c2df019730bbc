//! Implements `pgoutbox pause` and `pgoutbox resume`.
//!
//! `admin::pause` stores the change in the database, and waits for the relays. Their HTTP endpoints
//! are optional here. They serve only to estimate when the parking table will be full, to count the
//! events in doubt, and to explain a timeout.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use pgoutbox_admin::pause::{
    Confirmation, PauseChange, PauseRequest, ResumeRequest, SinkState, pause, resume,
    until_confirmed,
};
use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_duration, show_seconds};
use pgoutbox_relay::status::state::RelayStatus;
use pgoutbox_service::status::StatusSnapshot;

use super::parked::current_user_name;
use super::screen::{print, print_line};
use super::token::configured_status;
use super::{ConfigArgs, duration, output_failure, runtime};

/// The cap on `--timeout`, which keeps the calculation of the deadline from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The assumed length of a pause without `--for`, for the warning that the parking table will fill.
const ASSUMED_PAUSE_DURATION: Duration = Duration::from_secs(24 * 3600);

const PAUSE_EXAMPLES: &str = "\
The sink's events are kept, and other sinks continue. The pause covers all shards, and survives restarts and takeovers.

Exit codes: 0 once nothing is in flight, or if no relay is active; 1 on a failure or a timeout, after which the pause
remains stored; 2 if the sink is unknown, or the relay cannot store a pause.

Examples:
  pgoutbox pause -c orders.yaml --sink billing --for 2h --reason 'receiver upgrade'
  pgoutbox pause -c orders.yaml";

const RESUME_EXAMPLES: &str = "\
Examples:
  pgoutbox resume -c orders.yaml --sink billing
  pgoutbox resume -c orders.yaml";

#[derive(Debug, Args)]
#[command(after_help = PAUSE_EXAMPLES)]
pub(super) struct PauseArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Resume automatically after this time
    #[arg(long = "for", value_name = "DURATION", value_parser = duration)]
    length: Option<Duration>,
    /// A note for other operators, which the status shows without a token
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = RESUME_EXAMPLES)]
pub(super) struct ResumeArgs {
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Args)]
struct CommonArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Only this sink, instead of every sink
    #[arg(long, value_name = "NAME", allow_hyphen_values = true)]
    sink: Option<String>,
    /// Fail if a running relay has not confirmed the change after this time
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = duration)]
    timeout: Duration,
}

pub(super) fn run_pause(arguments: PauseArgs) -> Result<ExitCode, Failure> {
    let PauseArgs { common, length, reason } = arguments;
    common.config.reject_shard_option("pause")?;
    let config = common.config.load()?;
    let request = PauseRequest {
        sink: common.sink,
        reason,
        operator: current_user_name(),
        duration: length,
        seen_pauses: None,
    };

    let runtime = runtime()?;
    let mut change = runtime.block_on(pause(&config, &request))?;
    let confirmed = runtime.block_on(confirm(&config, &change, SinkState::Paused, common.timeout));
    if let Ok(outcome) = &confirmed {
        let sinks = change.sinks.join(", ");
        let end = match change.until {
            Some(until) => until.format_to_minute(Timestamp::now()),
            None => "it is resumed".to_owned(),
        };
        print(&format!("paused   {sinks} until {end}; {outcome}\n")).map_err(output_failure)?;
    }

    // The pause remains after a timeout, so its warnings apply then too.
    let statuses = runtime.block_on(reachable_statuses(&config));
    for sink in &change.sinks {
        change.warnings.extend(in_doubt_warning(&statuses, sink));
        if statuses.iter().any(|status| has_missed_pause(&status.relay, sink)) {
            change.warnings.push(format!(
                "a disconnected relay has not read the pause yet, so any events that it has in flight may still arrive at sink `{sink}`"
));
        }
    }
    change.warnings.extend(parking_warning(&statuses, length));
    for warning in &change.warnings {
        print_line(&format!("warning  {warning}")).map_err(output_failure)?;
    }
    confirmed.map(|_| ExitCode::SUCCESS)
}

pub(super) fn run_resume(ResumeArgs { common }: ResumeArgs) -> Result<ExitCode, Failure> {
    common.config.reject_shard_option("resume")?;
    let config = common.config.load()?;
    let request =
        ResumeRequest { sink: common.sink, operator: current_user_name(), seen_pauses: None };

    let runtime = runtime()?;
    let change = runtime.block_on(resume(&config, &request))?;
    let line = if change.sinks.is_empty() {
        format!("{} is not paused\n", request.sink.as_ref().unwrap_or(&config.name))
    } else {
        let outcome =
            runtime.block_on(confirm(&config, &change, SinkState::Resumed, common.timeout))?;
        format!("resumed  {}; {outcome}\n", change.sinks.join(", "))
    };
    print(&line).map_err(output_failure)?;
    Ok(ExitCode::SUCCESS)
}

/// Waits for the running relays, and describes the outcome. Fails after `limit`.
async fn confirm(
    config: &Config,
    change: &PauseChange,
    expected: SinkState,
    limit: Duration,
) -> Result<&'static str, Failure> {
    let limit = limit.min(MAX_TIMEOUT);
    match until_confirmed(config, change, expected, limit).await? {
        Confirmation::Applied if expected == SinkState::Paused => Ok("nothing is in flight"),
        Confirmation::Applied => Ok("delivery continues"),
        Confirmation::NoRelayRunning => {
            Ok("no relay is active, so the next active relay applies this")
        }
        Confirmation::Expired => Ok("that time has already passed"),
        Confirmation::Pending(slot) => {
            Err(timeout_failure(&slot, limit, &reachable_statuses(config).await))
        }
    }
}

/// Explains why the relay with this `slot` has not confirmed the change within `limit`.
fn timeout_failure(slot: &str, limit: Duration, statuses: &[StatusSnapshot]) -> Failure {
    let mut paused_sinks = statuses.iter().flat_map(|status| &status.relay.paused);
    let cause = match paused_sinks.find(|paused| !paused.is_drained) {
        Some(paused) => format!("events are still in flight to sink `{}`", paused.sink),
        None => format!(
            "relay `{slot}` has not confirmed the change; it may have events in flight, or a longer \
             `monitor.interval`"
        ),
    };
    Failure::transient(format!("timed out after {}: {cause}", show_duration(limit)))
        .fix("the change remains stored; check the relay's status before you rely on it")
}

/// Returns a warning if the broker of `sink` may have events that it has not acknowledged.
fn in_doubt_warning(statuses: &[StatusSnapshot], sink: &str) -> Option<String> {
    let pauses = statuses.iter().flat_map(|status| &status.relay.paused);
    let count: u64 = pauses.filter(|pause| pause.sink == sink).map(|pause| pause.in_doubt).sum();
    let events = counted(count, "unacknowledged event");
    (count > 0).then(|| format!("{events} may still arrive at sink `{sink}` during the pause"))
}

/// Whether `relay` has lost its session, and does not know yet that `sink` is paused. The command
/// does not wait for such a relay, whose status does not count the sink's events in doubt.
fn has_missed_pause(relay: &RelayStatus, sink: &str) -> bool {
    relay.has_lost_session() && !relay.is_paused(sink)
}

/// Returns a warning if any shard's parking is likely to fill during a pause of this `length`.
fn parking_warning(statuses: &[StatusSnapshot], length: Option<Duration>) -> Option<String> {
    let seconds = statuses.iter().filter_map(seconds_until_parking_fills).reduce(f64::min)?;
    if seconds >= length.unwrap_or(ASSUMED_PAUSE_DURATION).as_secs_f64() {
        return None;
    }
    Some(format!("parking fills in about {}; other sinks then stop", show_seconds(seconds.ceil())))
}

/// Estimates how soon the parking table is full, assuming that events for the paused sinks keep
/// arriving at their average rate since the relay started. Returns `None` if their events are not
/// expected to be parked.
fn seconds_until_parking_fills(status: &StatusSnapshot) -> Option<f64> {
    let relay = &status.relay;
    let paused_sinks = relay.sinks.iter().filter(|sink| relay.is_paused(&sink.name));
    let delivered: u64 = paused_sinks.map(|sink| sink.delivered).sum();
    // If every sink is paused, the events normally wait in the WAL instead of being parked.
    if delivered == 0 || relay.parked.max_events == 0 || relay.is_every_sink_paused() {
        return None;
    }
    // Dead events take up room too.
    let room = relay.parked.max_events.saturating_sub(relay.parked.events + relay.parked.dead);
    Some(status.process_uptime_seconds() * room as f64 / delivered as f64)
}

/// Returns the status of each shard that answers on its configured address.
async fn reachable_statuses(config: &Config) -> Vec<StatusSnapshot> {
    let shards = config.selected_shards();
    let statuses = join_all(shards.iter().map(status_of)).await;
    statuses.into_iter().flatten().collect()
}

async fn status_of(shard: &Config) -> Option<StatusSnapshot> {
    let status = configured_status(shard, STATUS_TIMEOUT).await?;
    // Another relay may be listening on the configured address.
    (status.name == shard.name).then_some(status)
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::pause::PausedSink;
    use pgoutbox_relay::status::state::State;

    use super::*;

    #[test]
    fn only_a_relay_that_has_lost_its_session_can_miss_a_pause() {
        let reloaded = RelayStatus { reconnects: 1, ..RelayStatus::default() };
        assert!(!has_missed_pause(&reloaded, "billing"));

        // `Starting` means a lost session only after a reconnect.
        let state = State::Starting { reason: "connection refused".to_owned() };
        let mut relay = RelayStatus { state, ..RelayStatus::default() };
        assert!(!has_missed_pause(&relay, "billing"));
        relay.reconnects = 1;
        assert!(has_missed_pause(&relay, "billing"));
        relay.paused.push(PausedSink { sink: "billing".to_owned(), ..PausedSink::default() });
        assert!(!has_missed_pause(&relay, "billing"));
    }
}
