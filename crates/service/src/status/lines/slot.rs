//! Builds the lines of `pgoutbox status` and the web UI about the source: its lag, slot, WAL and
//! walsender.
//!
//! Most values come from the monitor.

use pgoutbox_postgres::monitor::{HoldingTransaction, SlotReport, SlotStatistics, Walsender};
use pgoutbox_postgres::preflight::danger::STREAM_LARGE_TRANSACTIONS;
use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::unit::{counted, show_bytes, show_seconds};
use pgoutbox_relay::status::state::{BudgetState, State};

use super::{is_config_warning, show_or_unknown};
use crate::status::{PgoutputStatus, Section, StatusLine, StatusSnapshot, Tone};

/// If a limit will be reached within this time, an operator must act immediately.
const CRITICAL_SECONDS_LEFT: f64 = 3600.0;

/// If a limit will be reached within this time, an operator must act today.
const WARNING_SECONDS_LEFT: f64 = 6.0 * 3600.0;

/// A sample up to this age counts as current. An older one is shown with its age.
const MAX_FRESH_SAMPLE_SECONDS: f64 = 2.0;

/// How many of the transactions that hold the slot back are listed. Further ones are only counted.
const MAX_LISTED_TRANSACTIONS: usize = 3;

/// Returns all lines about the slot or, for a relay without one, about its backlog.
pub(super) fn lines(status: &StatusSnapshot) -> Vec<StatusLine> {
    let monitor = &status.monitor;
    let mut lines = Vec::new();

    // A late row is one that only a sweep has found, because it appeared after its minute was read.
    if let Some(group) = &status.relay.consumer_group {
        let late = counted(status.late_events.unwrap_or_default(), "late row");
        lines.push(StatusLine::new("group", format!("{group}, {late}")));
    }
    if let Some(backlog) = backlog_without_slot(status) {
        lines.push(backlog);
        if !monitor.is_preview {
            lines.extend(monitor_lines(status));
        }
        return lines;
    }

    lines.extend([lag_line(status), time_left_line(status), slot_line(status), wal_line(status)]);
    // The budget is how much WAL the slot may retain during an outage before events are parked. It
    // gets a line only while it is in use.
    let budget = status.relay.wal_budget.filter(|budget| budget.state != BudgetState::Idle);
    lines.extend(
        budget.map(|budget| StatusLine::new("WAL", budget.to_string()).with_tone(Tone::Warning)),
    );
    lines.extend(monitor.walsender.iter().map(|sender| walsender_line(sender, monitor)));
    lines.extend(status.pgoutput.map(pgoutput_line));
    lines.extend(busy_walsender_line(monitor).into_iter().chain(spill_line(monitor)));
    lines.extend(transaction_lines(&monitor.holding));
    lines.extend(monitor_lines(status));
    lines
}

/// Says in one line how far the relay is behind its source.
pub(super) fn backlog_line(status: &StatusSnapshot) -> StatusLine {
    backlog_without_slot(status).unwrap_or_else(|| lag_line(status))
}

/// Describes the backlog of a relay that has no slot. Returns `None` if it has one.
fn backlog_without_slot(status: &StatusSnapshot) -> Option<StatusLine> {
    let monitor = &status.monitor;

    // A Cassandra relay reads rows once they are older than a configured delay.
    if status.relay.consumer_group.is_some() {
        let lag = show_or_unknown(monitor.lag.lag_seconds, |lag| {
            format!("{}, not counting the delay", show_seconds(lag))
        });
        return Some(StatusLine::new("lag", lag));
    }

    // A preview is a trial that only reads the tables, and stores no progress.
    if monitor.is_preview {
        return Some(StatusLine::new("tables", "read-only preview, without a slot or a position"));
    }

    // Only a polling relay counts its unprocessed rows.
    if let Some(unprocessed) = monitor.unsent_events {
        let rows = counted(unprocessed, "row");
        let text = match monitor.lag.lag_seconds.map(show_seconds) {
            Some(age) => format!("{rows} unprocessed, the oldest written {age} ago"),
            None => format!("{rows} unprocessed"),
        };
        let text = match unprocessed {
            0 if monitor.gaps.is_empty() => "no unprocessed rows".to_owned(),
            0 => "no backlog apart from the gaps".to_owned(),
            _ => text,
        };
        return Some(StatusLine::new("tables", text));
    }

    None
}

/// Describes a slot in one line, for commands that cannot get the status from a running relay.
pub fn slot_summary(slot: &SlotStatistics) -> String {
    let lag = show_lag_bytes(slot.confirmed_lag_bytes);
    let retained = show_size(slot.retained_wal_bytes);
    let headroom =
        slot.safe_wal_size.map(|bytes| format!(", {} headroom", show_bytes(bytes as f64)));
    match slot.is_lost() {
        true => format!("lost; fix: `{RECOVER}`"),
        false => format!(
            "{}, lag {lag}, {retained} of WAL retained{}",
            describe_activity(slot),
            headroom.unwrap_or_default()
        ),
    }
}

fn show_size(bytes: Option<u64>) -> String {
    show_or_unknown(bytes, |bytes| show_bytes(bytes as f64))
}

/// Formats a lag, and shows up to 2 bytes as 0, because a relay that has caught up may confirm a
/// tagged position.
fn show_lag_bytes(bytes: Option<u64>) -> String {
    show_size(bytes.map(|lag| if lag <= 2 { 0 } else { lag }))
}

fn lag_line(status: &StatusSnapshot) -> StatusLine {
    let monitor = &status.monitor;
    let sampled_bytes = monitor.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let mut amounts = Vec::new();
    if let Some(bytes) = sampled_bytes.or(status.confirmed_lag_bytes) {
        amounts.push(format!("{} of WAL", show_lag_bytes(Some(bytes))));
    }
    if let Some(seconds) = monitor.lag.lag_seconds {
        let at_least = if monitor.is_lag_lower_bound && seconds >= 1.0 { "at least " } else { "" };
        amounts.push(format!("{at_least}{}", show_seconds(seconds)));
    }
    if amounts.is_empty() {
        return StatusLine::new("lag", "unknown");
    }

    // The sample's age is appended only if one of the two values comes from the sample, and the
    // sample is no longer fresh.
    let is_from_sample = sampled_bytes.is_some() || monitor.lag.lag_seconds.is_some();
    let age =
        status.monitor_age_seconds.filter(|age| is_from_sample && *age > MAX_FRESH_SAMPLE_SECONDS);
    let age = age.map_or_else(String::new, |age| format!(" (measured {} ago)", show_seconds(age)));
    StatusLine::new("lag", format!("{} behind the database{age}", amounts.join(" and ")))
}

/// Lists the forecasts of when a limit will be reached. The earliest one determines the tone.
fn time_left_line(status: &StatusSnapshot) -> StatusLine {
    let monitor = &status.monitor;
    let is_lost = monitor.slot.as_ref().is_some_and(SlotStatistics::is_lost);
    let seconds_to_slot_loss = if is_lost { None } else { monitor.seconds_to_exhaustion };
    let forecasts = [
        (seconds_to_slot_loss, "until the slot may be lost"),
        (monitor.seconds_to_full_disk, "until the WAL volume is full"),
        (monitor.seconds_to_full_parking, "until parking is full"),
    ];
    let known = forecasts.into_iter().filter_map(|(seconds, what)| Some((seconds?, what)));
    let descriptions =
        known.clone().map(|(seconds, what)| format!("{} {what}", show_seconds(seconds)));
    let descriptions = descriptions.collect::<Vec<_>>().join(", ");

    let (text, tone) = match known.map(|(seconds, _)| seconds).reduce(f64::min) {
        None => explain_missing_forecast(status),
        Some(earliest) if earliest < CRITICAL_SECONDS_LEFT => (&*descriptions, Tone::Bad),
        Some(earliest) if earliest < WARNING_SECONDS_LEFT => (&*descriptions, Tone::Warning),
        Some(_) => (&*descriptions, Tone::Plain),
    };
    StatusLine::new("time left", text).with_tone(tone)
}

/// Returns the text and the tone of the `time left` line if there is no forecast.
fn explain_missing_forecast(status: &StatusSnapshot) -> (&'static str, Tone) {
    let monitor = &status.monitor;
    let is_standby =
        matches!(status.relay.state, State::Standby { .. }) || status.other_active().is_some();
    match &monitor.slot {
        Some(slot) if slot.is_lost() => ("none: the slot is lost", Tone::Bad),
        Some(_) if monitor.max_slot_wal_keep_size.is_none() => {
            ("unknown: WAL retention is unlimited (`max_slot_wal_keep_size`)", Tone::Warning)
        }
        _ if monitor.lag.failure.is_some() => ("unknown", Tone::Plain),
        // Only the active instance knows whether parking will release the slot.
        Some(_) if is_standby => ("unknown on a standby; ask the active instance", Tone::Plain),
        Some(_) if monitor.is_forecast_pending => ("unknown: too few samples so far", Tone::Plain),
        // A slot with a `safe_wal_size` has a limit, so the lack of a forecast means that it is not
        // approaching that limit. `free_bytes` is the free space on the WAL volume, if that
        // is monitored.
        Some(slot) if slot.safe_wal_size.is_some() && monitor.free_bytes.is_none() => {
            ("the slot is not at risk; the WAL volume is not monitored", Tone::Plain)
        }
        Some(slot) if slot.safe_wal_size.is_some() => {
            ("not at risk: no limit is in sight at the current rate", Tone::Plain)
        }
        _ => ("unknown", Tone::Plain),
    }
}

fn slot_line(status: &StatusSnapshot) -> StatusLine {
    let Some(slot) = &status.monitor.slot else {
        let name = status.relay.slot.as_deref().unwrap_or("unknown");
        return StatusLine::new("slot", format!("{name}: unknown"));
    };
    let wal_status = slot.wal_status.as_deref().unwrap_or("unknown");
    let meaning = match wal_status {
        "reserved" => " (its WAL is kept)",
        "extended" => " (its WAL is kept, beyond `max_wal_size`)",
        "unreserved" => " (the next checkpoint may remove its WAL)",
        _ => "",
    };
    let mut attributes = vec![describe_activity(slot), format!("wal_status {wal_status}{meaning}")];
    attributes.extend(slot.invalidation_reason.as_ref().map(|why| format!("invalidated: {why}")));
    for (is_set, flag) in [
        (slot.conflicting, "conflicting"),
        (slot.failover, "enabled for failover"),
        (slot.synced, "synced"),
    ] {
        if is_set == Some(true) {
            attributes.push(flag.to_owned());
        }
    }

    let tone = match wal_status {
        "unreserved" | "lost" => Tone::Bad,
        "extended" => Tone::Warning,
        _ => Tone::Plain,
    };
    StatusLine::new("slot", format!("{}: {}", slot.name, attributes.join(", "))).with_tone(tone)
}

fn describe_activity(slot: &SlotStatistics) -> String {
    match (slot.active, slot.active_pid, slot.inactive_since) {
        (true, Some(pid), _) => format!("active (pid {pid})"),
        (true, None, _) => "active".to_owned(),
        (false, _, Some(since)) => format!("inactive since {since}"),
        (false, _, None) => "inactive".to_owned(),
    }
}

fn wal_line(status: &StatusSnapshot) -> StatusLine {
    let monitor = &status.monitor;
    let slot = monitor.slot.as_ref();
    let retained = match slot.and_then(|slot| slot.retained_wal_bytes) {
        None if slot.is_some_and(SlotStatistics::is_lost) => "none retained".to_owned(),
        None => "retained size unknown".to_owned(),
        bytes => format!("{} retained", show_size(bytes)),
    };

    let safe_wal_size = slot.and_then(|slot| slot.safe_wal_size);
    let headroom = match slot {
        Some(_) if monitor.max_slot_wal_keep_size.is_none() => "no limit".to_owned(),
        _ => safe_wal_size.map_or("headroom unknown".to_owned(), |bytes| {
            format!("{} headroom", show_bytes(bytes as f64))
        }),
    };

    let growth =
        show_or_unknown(monitor.wal_bytes_per_second, |rate| format!("{}/s", show_bytes(rate)));
    let confirmed = show_or_unknown(confirmed_position(status), |lsn| lsn.to_string());
    let text = format!("{retained}, {headroom}, growth {growth}; confirmed up to {confirmed}");
    StatusLine::new("WAL", text)
}

/// Returns the later of the relay's and the monitor's confirmed position, or `None` if neither
/// knows one. The relay's is zero before it streams, and is outdated on a standby instance, whose
/// slot another instance advances.
fn confirmed_position(status: &StatusSnapshot) -> Option<Lsn> {
    let StatusSnapshot { relay, monitor, .. } = status;
    let sampled_lag = monitor.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let sampled_position =
        sampled_lag.and_then(|lag| monitor.wal_position.as_u64().checked_sub(lag));
    let sampled_position = sampled_position.map_or(Lsn::ZERO, Lsn::new);
    let position = relay.confirmed.lsn().max(sampled_position);
    (position != Lsn::ZERO).then_some(position)
}

fn walsender_line(walsender: &Walsender, monitor: &SlotReport) -> StatusLine {
    let Walsender { pid, sent_lag_bytes, write_lag_bytes, flush_lag_bytes, .. } = walsender;
    let [sent, write, flush] =
        [*sent_lag_bytes, *write_lag_bytes, *flush_lag_bytes].map(show_lag_bytes);
    let sync_state = walsender.sync_state.as_deref().unwrap_or("sync_state unknown");
    let wait = walsender.wait_event.as_deref().map(|event| match event {
        // The spelling depends on the version of PostgreSQL.
        "WalSenderWaitForWal" | "WalSenderWaitForWAL" => ", waiting for new WAL".to_owned(),
        event => format!(", waiting on {event}"),
    });
    let text = format!(
        "pid {pid}, lag: sent {sent}, write {write}, flush {flush}; {sync_state}{}",
        wait.unwrap_or_default()
    );
    // The danger is that the server counts the relay as a synchronous standby, so that commits
    // could wait for it.
    let tone = if monitor.synchronous_standby_danger().is_some() { Tone::Bad } else { Tone::Plain };
    StatusLine::new("walsender", text).with_tone(tone)
}

/// Names the protocol in use, and says how often the relay has fallen back from protocol 2 to 1.
fn pgoutput_line(PgoutputStatus { protocol, fallbacks }: PgoutputStatus) -> StatusLine {
    let verb = if protocol == 1 { "spills" } else { "streams" };
    let fallbacks = counted(fallbacks, "fallback");
    StatusLine::new(
        "pgoutput",
        format!("protocol {protocol}, which {verb} large transactions; {fallbacks}"),
    )
}

fn busy_walsender_line(monitor: &SlotReport) -> Option<StatusLine> {
    let time = show_seconds(monitor.walsender.as_ref()?.busy_seconds?);
    let text = format!(
        "the walsender has been busy for {time}, usually with a large transaction; later events wait, and a restart repeats the work"
    );
    Some(StatusLine::new("decoding", text).with_tone(Tone::Warning))
}

/// Describes how much logical decoding has spilled to the server's disk, if anything.
fn spill_line(monitor: &SlotReport) -> Option<StatusLine> {
    let total = *monitor.slot.as_ref()?.decoding.as_ref()?.get("spilled_bytes")?;
    let files = monitor
        .spill_file_bytes
        .map(|bytes| format!("{} on the server's disk, ", show_size(Some(bytes))));
    // Recommend the setting `large_transactions: stream`, unless it is already in use.
    let advice =
        (!monitor.streams_large_transactions).then(|| format!("; {STREAM_LARGE_TRANSACTIONS}"));
    let text = format!(
        "{}{} in total{}",
        files.unwrap_or_default(),
        show_size(Some(total)),
        advice.unwrap_or_default()
    );
    let has_spill_files = monitor.spill_file_bytes.is_some_and(|bytes| bytes > 0);
    (total > 0 || has_spill_files).then(|| StatusLine::new("spill", text))
}

/// Lists the open transactions that hold the slot back.
fn transaction_lines(transactions: &[HoldingTransaction]) -> Vec<StatusLine> {
    let mut texts: Vec<String> =
        transactions.iter().take(MAX_LISTED_TRANSACTIONS).map(describe_transaction).collect();
    if transactions.len() > MAX_LISTED_TRANSACTIONS {
        texts.push(format!("and by {} more", transactions.len() - MAX_LISTED_TRANSACTIONS));
    }
    texts.into_iter().map(|text| StatusLine::new("WAL held", text)).collect()
}

fn describe_transaction(transaction: &HoldingTransaction) -> String {
    let HoldingTransaction { pid, gid, database, application_name, age_seconds } = transaction;
    let who = match (gid, pid, application_name) {
        (Some(gid), ..) => format!("prepared transaction `{gid}`"),
        (None, Some(pid), Some(client)) => format!("pid {pid} (`{client}`)"),
        (None, Some(pid), None) => format!("pid {pid}"),
        (None, None, _) => "unknown".to_owned(),
    };
    let database = database.as_ref().map_or_else(String::new, |name| format!(" in `{name}`"));
    format!("by {who}{database}, for {}", show_seconds(*age_seconds))
}

/// Lists the monitor's warnings, and its notes on the values that it cannot measure.
fn monitor_lines(status: &StatusSnapshot) -> impl Iterator<Item = StatusLine> {
    // The warning that the instances' configurations differ is printed near the top instead.
    let warnings = status.attention_in(Section::Warnings).filter(|it| !is_config_warning(it));
    let warnings = warnings.map(|warning| match &warning.fix {
        Some(fix) => (format!("{}; fix: {fix}", warning.cause), Tone::Warning),
        None => (warning.cause.clone(), Tone::Warning),
    });
    let missing = status.monitor.missing.iter().map(|text| (text.clone(), Tone::Plain));
    warnings.chain(missing).map(|(text, tone)| StatusLine::new("monitor", text).with_tone(tone))
}
