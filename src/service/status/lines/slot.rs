//! The slot, as the relay's monitor sees it.

use super::figure;
use crate::postgres::monitor::{HoldingTransaction, SlotFigures, SlotReport, Walsender};
use crate::postgres::preflight::danger::STREAM_LARGE_TRANSACTIONS;
use crate::primitives::advice::RECOVER;
use crate::primitives::lsn::Lsn;
use crate::primitives::unit::{counted, show_bytes, show_seconds};
use crate::relay::report::state::BudgetState;
use crate::service::status::{PgoutputStatus, StatusAnswer, StatusLine, Tone};

/// With less time left than this, an operator must act at once, or today.
const HOUR: f64 = 3600.0;
const HOURS: f64 = 6.0 * HOUR;

/// What the monitor saw within these seconds is as good as what the relay reports now.
const FRESH: f64 = 2.0;

/// More transactions that hold the slot back than these are counted.
const NAMED: usize = 3;

/// Everything about the slot.
pub(super) fn lines(status: &StatusAnswer) -> Vec<StatusLine> {
    let monitor = &status.monitor;
    if let Some(group) = &status.relay.group {
        let lag = figure(monitor.lag.lag_seconds, |lag| {
            format!("{}, not counting the delay", show_seconds(lag))
        });
        let late = counted(status.late_events.unwrap_or_default(), "late row");
        let lines =
            [StatusLine::new("group", format!("{group}, {late}")), StatusLine::new("lag", lag)];
        return lines.into_iter().chain(monitor_itself(monitor)).collect();
    }
    if monitor.is_preview {
        return vec![StatusLine::new("tables", "read-only preview, without a slot or a position")];
    }
    if let Some(unsent) = monitor.unsent_events {
        let oldest = figure(monitor.lag.lag_seconds, show_seconds);
        let text =
            format!("{} unpublished, the oldest written {oldest} ago", counted(unsent, "row"));
        let text = match unsent {
            0 if monitor.gaps.is_empty() => "no unpublished rows".to_owned(),
            0 => "no backlog apart from the gaps".to_owned(),
            _ => text,
        };
        return std::iter::once(StatusLine::new("tables", text))
            .chain(monitor_itself(monitor))
            .collect();
    }
    if monitor.backfill.is_some() && monitor.slot.is_none() {
        let slot = StatusLine::new("slot", "created after the backfill, so no WAL is retained");
        return std::iter::once(slot).chain(monitor_itself(monitor)).collect();
    }
    let mut lines = vec![lag(status), time_left(monitor), slot(status), wal(status)];
    let budget = status.relay.wal_budget.filter(|it| it.state != BudgetState::Idle);
    lines.extend(budget.map(|it| StatusLine::new("WAL", it.to_string()).tone(Tone::Warning)));
    lines.extend(monitor.walsender.iter().map(|sender| walsender(sender, monitor)));
    lines.extend(status.pgoutput.map(pgoutput));
    lines.extend(decoding(monitor).into_iter().chain(spill(monitor)));
    lines.extend(holding(&monitor.holding));
    lines.extend(monitor_itself(monitor));
    lines
}

/// A slot in one line, for when no relay reports on it.
pub fn slot_summary(slot: &SlotFigures) -> String {
    let lag = lag_size(slot.confirmed_lag_bytes);
    let kept = size(slot.retained_wal_bytes);
    let headroom = slot.safe_wal_size.map(|it| format!(", {} headroom", show_bytes(it as f64)));
    match slot.is_lost() {
        true => format!("lost; fix: `{RECOVER}`"),
        false => format!(
            "{}, lag {lag}, {kept} of WAL retained{}",
            reader(slot),
            headroom.unwrap_or_default()
        ),
    }
}

fn size(bytes: Option<u64>) -> String {
    figure(bytes, |bytes| show_bytes(bytes as f64))
}

/// The relay confirms a tagged position, up to 2 bytes before the real one.
fn lag_size(bytes: Option<u64>) -> String {
    size(bytes.map(|it| if it <= 2 { 0 } else { it }))
}

fn lag(status: &StatusAnswer) -> StatusLine {
    let monitor = &status.monitor;
    let seen = monitor.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let bytes = lag_size(seen.or(status.confirmed_lag_bytes));
    let seconds = figure(monitor.lag.lag_seconds, show_seconds);
    let is_seen = seen.is_some() || monitor.lag.lag_seconds.is_some();
    let age = status.monitor_age_seconds.filter(|age| is_seen && *age > FRESH);
    let age = age.map_or_else(String::new, |age| format!(" ({} ago)", show_seconds(age)));
    StatusLine::new("lag", format!("{bytes}, {seconds}{age}"))
}

fn time_left(monitor: &SlotReport) -> StatusLine {
    let is_lost = monitor.slot.as_ref().is_some_and(SlotFigures::is_lost);
    let ends = [
        (monitor.seconds_to_exhaustion.filter(|_| !is_lost), "until the slot may be lost"),
        (monitor.seconds_to_full_disk, "until the WAL volume is full"),
        (monitor.seconds_to_full_parking, "until parking is full"),
    ];
    let known = ends.into_iter().filter_map(|(seconds, what)| Some((seconds?, what)));
    let words = known.clone().map(|(seconds, what)| format!("{} {what}", show_seconds(seconds)));
    let words = words.collect::<Vec<_>>().join(", ");
    let (text, tone) = match known.map(|(seconds, _)| seconds).reduce(f64::min) {
        None => no_end_in_sight(monitor),
        Some(least) if least < HOUR => (&*words, Tone::Bad),
        Some(least) if least < HOURS => (&*words, Tone::Warning),
        Some(_) => (&*words, Tone::Plain),
    };
    StatusLine::new("time left", text).tone(tone)
}

/// Why there is no figure.
fn no_end_in_sight(monitor: &SlotReport) -> (&'static str, Tone) {
    match &monitor.slot {
        Some(slot) if slot.is_lost() => ("none: the slot is lost", Tone::Bad),
        Some(slot) if slot.safe_wal_size.is_some() && monitor.free_bytes.is_none() => {
            ("the slot is not at risk; the WAL volume is not monitored", Tone::Plain)
        }
        Some(slot) if slot.safe_wal_size.is_some() => {
            ("not at risk: WAL headroom is not shrinking", Tone::Plain)
        }
        Some(_) if monitor.max_slot_wal_keep_size.is_none() => {
            ("unknown: WAL retention is unlimited (`max_slot_wal_keep_size`)", Tone::Warning)
        }
        _ => ("unknown", Tone::Plain),
    }
}

fn slot(status: &StatusAnswer) -> StatusLine {
    let Some(slot) = &status.monitor.slot else {
        let name = status.relay.slot.as_deref().unwrap_or("unknown");
        return StatusLine::new("slot", format!("{name}: unknown"));
    };
    let wal_status = slot.wal_status.as_deref().unwrap_or("unknown");
    let mut words = vec![reader(slot), format!("wal_status {wal_status}")];
    words.extend(slot.invalidation_reason.as_ref().map(|why| format!("invalidated: {why}")));
    for (is_set, flag) in
        [(slot.conflicting, "conflicting"), (slot.failover, "failover"), (slot.synced, "synced")]
    {
        words.extend((is_set == Some(true)).then(|| flag.to_owned()));
    }
    let tone = match wal_status {
        "unreserved" | "lost" => Tone::Bad,
        "extended" => Tone::Warning,
        _ => Tone::Plain,
    };
    StatusLine::new("slot", format!("{}: {}", slot.name, words.join(", "))).tone(tone)
}

fn reader(slot: &SlotFigures) -> String {
    match (slot.active, slot.active_pid, slot.inactive_since) {
        (true, Some(pid), _) => format!("active (pid {pid})"),
        (true, None, _) => "active".to_owned(),
        (false, _, Some(since)) => format!("inactive since {since}"),
        (false, _, None) => "inactive".to_owned(),
    }
}

fn wal(status: &StatusAnswer) -> StatusLine {
    let monitor = &status.monitor;
    let slot = monitor.slot.as_ref();
    let kept = match slot.and_then(|slot| slot.retained_wal_bytes) {
        None if slot.is_some_and(SlotFigures::is_lost) => "none retained".to_owned(),
        None => "retained size unknown".to_owned(),
        bytes => format!("{} retained", size(bytes)),
    };
    let safe = slot.and_then(|slot| slot.safe_wal_size);
    let safe = match slot {
        Some(_) if monitor.max_slot_wal_keep_size.is_none() => "no limit".to_owned(),
        _ => safe.map_or("headroom unknown".to_owned(), |it| {
            format!("{} headroom", show_bytes(it as f64))
        }),
    };
    let growth = figure(monitor.wal_bytes_per_second, |it| format!("{}/s", show_bytes(it)));
    let confirmed = figure(confirmed(status), |lsn| lsn.to_string());
    let text = format!("{kept}, {safe}, growth {growth}; confirmed up to {confirmed}");
    StatusLine::new("WAL", text)
}

/// The confirmed position. A relay that does not stream yet knows none, and another one may move the slot
/// while it stands by: then the monitor's look shows it.
fn confirmed(status: &StatusAnswer) -> Option<Lsn> {
    let StatusAnswer { relay, monitor, .. } = status;
    let behind = monitor.slot.as_ref().and_then(|slot| slot.confirmed_lag_bytes);
    let seen = behind.and_then(|behind| monitor.wal_position.as_u64().checked_sub(behind));
    Some(relay.confirmed.lsn()).max(seen.map(Lsn::new)).filter(|lsn| *lsn != Lsn::ZERO)
}

fn walsender(walsender: &Walsender, monitor: &SlotReport) -> StatusLine {
    let Walsender { pid, sent_lag_bytes, write_lag_bytes, flush_lag_bytes, .. } = walsender;
    let [sent, write, flush] = [*sent_lag_bytes, *write_lag_bytes, *flush_lag_bytes].map(lag_size);
    let sync_state = walsender.sync_state.as_deref().unwrap_or("sync_state unknown");
    let wait = walsender.wait_event.as_ref().map(|event| format!(", waiting on {event}"));
    let text = format!(
        "pid {pid}, lag: sent {sent}, write {write}, flush {flush}; {sync_state}{}",
        wait.unwrap_or_default()
    );
    let tone = if monitor.synchronous().is_some() { Tone::Bad } else { Tone::Plain };
    StatusLine::new("walsender", text).tone(tone)
}

fn pgoutput(PgoutputStatus { protocol, fallbacks }: PgoutputStatus) -> StatusLine {
    let verb = if protocol == 1 { "spills" } else { "streams" };
    let fallbacks = counted(fallbacks, "fallback");
    StatusLine::new(
        "pgoutput",
        format!("protocol {protocol}, which {verb} large transactions; {fallbacks}"),
    )
}

fn decoding(monitor: &SlotReport) -> Option<StatusLine> {
    let time = show_seconds(monitor.walsender.as_ref()?.busy_seconds?);
    let text = format!(
        "the walsender has been busy for {time}, usually with a large transaction; later events wait, and a restart repeats the work"
    );
    Some(StatusLine::new("decoding", text).tone(Tone::Warning))
}

fn spill(monitor: &SlotReport) -> Option<StatusLine> {
    let total = *monitor.slot.as_ref()?.decoding.as_ref()?.get("spilled_bytes")?;
    let files =
        monitor.spill_file_bytes.map(|it| format!("{} on the server's disk, ", size(Some(it))));
    let advice =
        (!monitor.streams_large_transactions).then(|| format!("; {STREAM_LARGE_TRANSACTIONS}"));
    let text = format!(
        "{}{} in total{}",
        files.unwrap_or_default(),
        size(Some(total)),
        advice.unwrap_or_default()
    );
    (total > 0 || monitor.spill_file_bytes > Some(0)).then(|| StatusLine::new("spill", text))
}

/// Transactions that hold the slot back.
fn holding(all: &[HoldingTransaction]) -> Vec<StatusLine> {
    let mut texts: Vec<String> = all.iter().take(NAMED).map(in_words).collect();
    if all.len() > NAMED {
        texts.push(format!("and by {} more", all.len() - NAMED));
    }
    texts.into_iter().map(|text| StatusLine::new("WAL held", text)).collect()
}

fn in_words(transaction: &HoldingTransaction) -> String {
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

/// What the monitor warns of, and what it could not see.
fn monitor_itself(monitor: &SlotReport) -> impl Iterator<Item = StatusLine> {
    let failure = monitor.lag.failure.as_ref().map(|failure| {
        let of = monitor.lag.looked_at.map_or_else(|| "never".to_owned(), |at| at.to_string());
        format!("the last check failed: {failure}; last successful check: {of}")
    });
    let warnings = failure.into_iter().chain(monitor.warnings.iter().cloned());
    let warnings = warnings.map(|text| (text, Tone::Warning));
    let missing = monitor.missing.iter().map(|text| (text.clone(), Tone::Plain));
    warnings.chain(missing).map(|(text, tone)| StatusLine::new("monitor", text).tone(tone))
}
