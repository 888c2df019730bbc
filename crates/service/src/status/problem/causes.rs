//! Finds the problems that follow directly from the relay's status and from the report of the
//! monitor. Unlike alerts, they need no threshold. The parent module ranks them for `pgoutbox
//! status`.
//!
//! `Problem::new` takes a kind, a severity, a cause and an effect.

use pgoutbox_config::Severity::{Critical, Info, Warning};
use pgoutbox_postgres::monitor::{ColumnReport, SlotReport, SlotStatistics};
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_jobs::schedule::ScheduleStatus;
use pgoutbox_postgres_store::receipts::ReceiptStatus;
use pgoutbox_postgres_store::shards::members::SetStatus;
use pgoutbox_primitives::advice::{
    ALERTS_TEST, CHECK, CLEAN, PARKED_LIST, PARKED_RETRY, PARKED_SKIP, RELOAD, RESUME,
};
use pgoutbox_primitives::metrics::{UpkeepFailure, UpkeepJob};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_bytes, show_seconds};
use pgoutbox_relay::pause::PausedSink;
use pgoutbox_relay::status::state::{
    MergedObstacle, ObstacleStatus, ParkedStatus, RelayStatus, ReportedFailure, ReportedOrigin,
    SinkStatus, State, StatedFailures, describe_unbound_keys, join_fixes,
};
use pgoutbox_report::lag::UnreadStatus;

use super::{Problem, ProblemKind as Kind, latent};
use crate::status::held_tables::{HeldTable, held_tables};
use crate::status::pauses::{is_total_outage, unpaused_sinks};
use crate::status::reload::ReloadStatus;
use crate::status::{FailingReceiver, RankedGaps, StatusSnapshot};

const EFFECT_DELIVERY_STOPPED: &str = "no events are delivered; they wait in the database";
const EFFECT_KEYS_WAIT: &str = "later events with the same ordering keys wait behind them";
const EFFECT_TABLE_GROWS: &str = "delivery is unaffected, but the table grows";
pub(super) const NO_ACTION: &str = "no action is needed";

/// The SQLSTATE of "permission denied".
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Returns the current problems that can explain an alert, in no particular order. The parent
/// module adds the others: [`upkeep_problems`], [`retention_problem`], [`worse_instance`] and
/// [`failing_receiver`].
pub(super) fn find(
    relay: &RelayStatus,
    monitor: &SlotReport,
    reload: ReloadStatus,
) -> Vec<Problem> {
    // The report of a failing monitor still has its last sample, which may be outdated and is
    // therefore ignored.
    let unknown = SlotReport::default();
    let sample = if monitor.lag.failure.is_none() { monitor } else { &unknown };

    let state = state_problem(relay, monitor)
        .map(|problem| Problem { since: relay.state_since, ..problem });
    let sinks =
        unpaused_sinks(relay).map(|sink| sink_outage(relay, sink).or_else(|| throttled(sink)));
    let relay_problems = [
        // A lost slot explains the relay's state, so it replaces that problem.
        lost_slot(relay, sample).or(state),
        unavailable_stored_state(relay),
        stall(relay, sample),
        most_urgent_gap(relay, sample),
        backfill(relay, sample),
        unreadable_parked_events(relay).or_else(|| parked_events(relay)),
        dead_events(relay),
        catch_up(relay),
        recreated_topic(relay),
        recreated_exchange(relay),
        stale_schemas(relay),
        refused_reload(reload),
    ];

    let mut problems: Vec<Problem> = relay_problems.into_iter().chain(sinks).flatten().collect();
    problems.extend(database_problems(sample));
    problems.extend(column_problems(relay, sample));
    problems.extend(sample.schedules.iter().flat_map(schedule_problems).flatten());
    problems.extend(relay.paused.iter().map(|pause| paused_sink(relay, pause)));
    // While every sink is paused, the relay deliberately leaves due events in their schedule
    // tables, so it is no problem that they are overdue.
    if relay.is_every_sink_paused() {
        problems.retain(|problem| problem.kind != Kind::ScheduleOverdue);
    }
    problems
}

fn lost_slot(relay: &RelayStatus, monitor: &SlotReport) -> Option<Problem> {
    // `danger` describes a slot that has lost WAL or is about to, and has a remedy.
    let danger = monitor.wal_status_danger()?;
    if !monitor.slot.as_ref().is_some_and(SlotStatistics::is_lost) {
        return None;
    }

    let sample_predates_state =
        monitor.lag.looked_at.is_none_or(|sampled_at| sampled_at < relay.state_since);
    let wal_status = ReportedFailure::new(danger.to_string(), /* fix */ None);
    let mut failures = StatedFailures::of([wal_status.with_origin(ReportedOrigin::WalStatus)]);
    let (detail, fix) = match &relay.state {
        State::Halted { reason, fix: Some(fix) } => {
            failures.add_all(&StateReason::of(relay).failures);
            (reason.clone(), fix.clone())
        }
        // If the relay's state has changed since the sample, the lost slot may have been replaced
        // in the meantime.
        _ if sample_predates_state => return None,
        // The fix is worded for the managed service that hosts the server, if any.
        _ => (danger.to_string(), danger.remedy.render(monitor.managed.as_ref())),
    };

    let cause = format!("{} is lost: the server has invalidated it", relay.stream_name());
    let effect = "no events are delivered; rows that are still in the tables can be backfilled";
    Some(Problem {
        detail: Some(detail),
        fix,
        failures,
        ..Problem::new(Kind::SlotLost, Critical, cause, effect)
    })
}

/// Explains why the relay is neither streaming nor a standby.
fn state_problem(relay: &RelayStatus, monitor: &SlotReport) -> Option<Problem> {
    let StateReason { text, fix, mut failures } = StateReason::of(relay);
    let problem = match &relay.state {
        State::Streaming | State::Standby { .. } => return None,
        State::Halted { fix, .. } => {
            let effect = "nothing past this point is confirmed until an operator acts";
            Problem::new(Kind::Halted, Critical, text, effect).with_fix(fix.clone())
        }
        State::Starting { .. } | State::Blocked { .. }
            if is_database_unavailable(relay, monitor) =>
        {
            let (cause, general_fix) = describe_unavailable_database(monitor);
            let fix = fix.unwrap_or(general_fix);
            // The monitor fails for the same reason, although its message can differ. The origin
            // `Database` makes that failure count as stated too.
            let database =
                ReportedFailure::new(&text, /* fix */ None).with_origin(ReportedOrigin::Database);
            failures.add_all(&StatedFailures::of([database]));
            let problem =
                Problem::new(Kind::SourceUnreachable, Critical, cause, EFFECT_DELIVERY_STOPPED);
            Problem { detail: Some(text), fix, ..problem }
        }
        // `sink_outage` reports this for each sink.
        State::Starting { .. } | State::Blocked { .. } if is_total_outage(relay) => return None,
        State::Blocked { .. } => {
            // A blocked relay is critical only if events are actually waiting.
            let severity = if relay.window_events > 0 { Critical } else { Warning };
            Problem::new(Kind::Blocked, severity, text, "new events wait in the database")
                .with_fix(fix)
        }
        State::Starting { .. } => {
            Problem::new(Kind::NotStreaming, Warning, text, EFFECT_DELIVERY_STOPPED).with_fix(fix)
        }
        State::Stopping { .. } => {
            Problem::new(Kind::NotStreaming, Warning, text, "new events wait for the next relay")
                .with_fix(NO_ACTION.to_owned())
        }
    };
    Some(Problem { failures, ..problem })
}

/// Returns why the relay cannot use the database, and the fix for a failure that has none.
fn describe_unavailable_database(monitor: &SlotReport) -> (&'static str, String) {
    if monitor.is_login_refused {
        let fix = format!(
            "correct the role or its password, which `{CHECK}` tests; if that changes the configuration, run `{RELOAD}`"
        );
        return ("the database refuses the relay's login", fix);
    }
    let fix = format!(
        "restore the connection, which `{CHECK}` tests; the relay then resumes automatically"
    );
    ("the database is unavailable", fix)
}

/// The reason for the relay's state, with the failures that it states and their fixes.
struct StateReason {
    text: String,
    fix: Option<String>,
    failures: StatedFailures,
}

impl StateReason {
    fn of(relay: &RelayStatus) -> Self {
        if relay.state_causes.is_empty() {
            let text = relay.reason();
            let failures = StatedFailures::of([ReportedFailure::new(&text, /* fix */ None)]);
            return Self { text, fix: None, failures };
        }

        let mut failures = StatedFailures::default();
        let text = failures.describe(&relay.state_causes).join("; ");
        // An obstacle knows more about the fix than its failure does, such as which event to skip.
        let fix_of = |failure: &ReportedFailure| {
            let obstacle = relay.failing_obstacles().find(|it| it.failure().is_same_as(failure));
            obstacle.map(ObstacleStatus::remediation).or_else(|| failure.fix.clone())
        };
        let fix = join_fixes(failures.as_slice().iter().filter_map(fix_of));
        Self { text, fix, failures }
    }
}

/// Reports a streaming relay that receives nothing although the WAL grows.
fn stall(relay: &RelayStatus, monitor: &SlotReport) -> Option<Problem> {
    let silence = monitor.silence.filter(|silence| silence.is_stall(relay, Timestamp::now()))?;
    // A gap can hold up the stream, and is a problem of its own.
    if monitor.gaps.iter().any(|gap| !gap.is_loss) {
        return None;
    }

    let lag = show_bytes(monitor.wal_position.bytes_since(relay.received.lsn()) as f64);
    let problem = if silence.is_decoding {
        let cause = format!("the relay waits while the database decodes {lag} of WAL");
        Problem::new(Kind::Stalled, Info, cause, "new events are delayed until that is done")
            .with_fix(NO_ACTION.to_owned())
    } else {
        let cause =
            format!("the relay receives nothing from the database, and is {lag} of WAL behind");
        let problem = Problem::new(Kind::Stalled, Warning, cause, EFFECT_DELIVERY_STOPPED);
        match latent::awaited_standby(monitor) {
            Some(standby) => Problem { detail: Some(standby.cause), fix: standby.fix, ..problem },
            None => problem.with_fix(
                "check the network, firewall or proxy that carries the replication connection, and \
                 whether the walsender process hangs; the relay reconnects automatically after `wal_sender_timeout`"
                    .to_owned(),
            ),
        }
    };
    Some(Problem { since: silence.since, ..problem })
}

fn unavailable_stored_state(relay: &RelayStatus) -> Option<Problem> {
    let error = relay.state_error.as_ref()?;
    let (severity, effect) = match error.stops_delivery {
        true => (Critical, EFFECT_DELIVERY_STOPPED),
        false => (Warning, "rows stay unprocessed, and delivery can stop at any time"),
    };
    let cause = "the relay cannot read or write its state in `pgoutbox.relay`";
    let problem = Problem::new(Kind::StateUnavailable, severity, cause, effect)
        .stating([ReportedFailure::new(&error.reason, error.fix.clone())]);
    Some(Problem { detail: Some(error.reason.clone()), ..problem.with_fix(error.fix.clone()) })
}

/// Whether an unavailable database is the reason that the relay is starting or blocked. The sign of
/// that is a failing monitor.
///
/// `Blocked` must be considered, because a polling relay reports that state when it first loses its
/// connection. But the database is not blamed for a blocked relay in these cases:
///
/// - The relay has a slot. It then still has its replication connection, so the server is up, even
///   if the monitor cannot connect.
/// - All sinks are down, or a destination rejects events, either of which explains the state.
fn is_database_unavailable(relay: &RelayStatus, monitor: &SlotReport) -> bool {
    let has_other_cause = matches!(relay.state, State::Blocked { .. })
        && (relay.slot.is_some() || is_total_outage(relay) || !relay.parked.obstacles.is_empty());
    monitor.lag.failure.is_some() && !has_other_cause
}

fn sink_outage(relay: &RelayStatus, sink: &SinkStatus) -> Option<Problem> {
    let outage = sink.outage()?;
    let name = &sink.name;
    let cause = match sink.connected {
        true => format!("the broker of sink `{name}` is not accepting events"),
        false => format!("sink `{name}` cannot connect to its broker"),
    };
    let effect = match relay.state {
        State::Standby { .. } => "this standby could not deliver to that sink",
        _ if is_total_outage(relay) => EFFECT_DELIVERY_STOPPED,
        _ => "events for this sink wait or are parked",
    };
    let next_step = outage.fix.as_deref().unwrap_or("delivery then resumes automatically");
    let fix = match &outage.fix {
        Some(fix) if sink.connected => fix.clone(),
        _ => format!("restore access to the broker; {next_step}"),
    };
    Some(Problem {
        subject: Some(name.clone()),
        detail: Some(outage.reason.clone()),
        fix,
        ..Problem::new(Kind::SinkDown, Critical, cause, effect).stating([outage.failure(name)])
    })
}

/// Reports a pause. An outage of the paused sink is expected during maintenance, so it is only a
/// detail.
fn paused_sink(relay: &RelayStatus, pause: &PausedSink) -> Problem {
    let effect = match relay.is_every_sink_paused() {
        true => EFFECT_DELIVERY_STOPPED,
        false => "events for this sink wait or are parked",
    };
    let resume = RESUME.with_args(["--sink", pause.sink.as_str()]);
    let outage = relay.outage_of(&pause.sink);
    Problem {
        subject: Some(pause.sink.clone()),
        since: pause.since,
        detail: outage.map(|outage| format!("the sink is also unavailable: {}", outage.reason)),
        fix: format!("to end the pause: `{resume}`"),
        ..Problem::new(Kind::Paused, Info, pause.describe(), effect)
    }
}

/// Reports a refused reload without its error, because the error can quote the configuration file,
/// and `/status` is public.
fn refused_reload(reload: ReloadStatus) -> Option<Problem> {
    let since = reload.refused_since?;
    let cause = match reload.line {
        Some(line) => format!("a reload was refused because of line {line} of the configuration"),
        None => "a reload of the configuration was refused".to_owned(),
    };
    let effect = "the relay keeps its previous configuration, and its next start may fail";
    let fix = format!("`{RELOAD}` and the log show the error; correct it, and reload again");
    Some(Problem { since, fix, ..Problem::new(Kind::ReloadRefused, Warning, cause, effect) })
}

/// Rewords the effect of a `problem` that only keeps this instance from taking over. Another
/// instance is active, so delivery continues.
pub(super) fn limit_effect_to_this_instance(problem: &mut Problem, status: &StatusSnapshot) {
    let Some(active) = status.other_active() else { return };
    let is_local = matches!(problem.kind, Kind::SinkDown | Kind::NotStreaming | Kind::Blocked);
    if !is_local || status.relay.state.is_ready() {
        return;
    }

    problem.effect = format!("this instance is not ready to take over from `{}`", active.name);
    // If another instance is better, name it in the sink's problem. Normally, the problem from
    // `state_problem` names that instance, but there is no such problem while all sinks are down.
    if problem.kind == Kind::SinkDown
        && let Some(unshared_fault) = &status.unshared_fault
    {
        problem.effect = format!("{}, so {}", unshared_fault.describe(), problem.effect);
    }
}

/// Adds to the fix of a sink's outage what the other instances do about it.
pub(super) fn mention_other_instances(problem: &mut Problem, status: &StatusSnapshot) {
    if problem.kind != Kind::SinkDown {
        return;
    }
    let is_subject = |sink: &&SinkStatus| Some(&sink.name) == problem.subject.as_ref();
    let Some(sink) = status.relay.sinks.iter().find(is_subject) else { return };

    if let Some(active) = status.other_active() {
        let known_fix = sink.outage().and_then(|outage| outage.fix.as_deref());
        let repair = known_fix.unwrap_or("restore this instance's access to the broker");
        problem.fix = format!("{repair}; `{}` is active meanwhile", active.name);
    } else if status.is_active()
        // A broker that is connected but accepts nothing would do the same to the standby.
        && !sink.connected
        && let Some(standby) = status.instances.iter().find(|it| it.can_replace_this_instance)
    {
        let takeover = "if it can reach the broker, it takes over within about a minute";
        problem.fix += &format!("; `{}` stands by, and {takeover}", standby.name);
    }
}

/// Rewords the problem of a standby that waits for a silent instance's slot. Unlike a standby's
/// other problems, this one means that no instance delivers.
pub(super) fn announce_takeover(problem: &mut Problem, status: &StatusSnapshot) {
    let Some(holder) = &status.silent_holder else { return };
    if problem.kind != Kind::Blocked {
        return;
    }

    let cause = format!(
        "no events are delivered, because instance `{holder}` has gone silent: {}",
        problem.cause
    );
    let effect = "events wait in the database until this instance takes over, which it does as soon as the slot is free";
    let fix = "to take over now, terminate that connection with the statement above";
    *problem = Problem {
        severity: Critical,
        cause,
        effect: effect.to_owned(),
        fix: fix.to_owned(),
        ..problem.clone()
    };
}

/// Reports an active instance that is worse than another. A standby that is worse gets no such
/// problem, because the reason for its state says so.
pub(super) fn worse_instance(status: &StatusSnapshot) -> Option<Problem> {
    if !status.is_active() {
        return None;
    }
    let unshared_fault = status.unshared_fault.as_ref()?;
    let better = &unshared_fault.better_instance;
    let sink = &unshared_fault.fault.id.sink;
    let fix = match status.instances.iter().find(|it| !it.is_this && it.name == *better) {
        None => "correct this instance's configuration, or its access to that sink".to_owned(),
        Some(it) if it.can_replace_this_instance && status.relay.outage_of(sink).is_some() => {
            format!(
                "`{better}` takes over automatically; restore this instance's access to that sink"
            )
        }
        Some(_) => format!("stop this instance, so that `{better}` takes over"),
    };
    let effect = "this instance delivers what it can, and is not ready for a rollout";
    let problem = Problem::new(Kind::WorseInstance, Warning, unshared_fault.describe(), effect);
    Some(Problem { subject: Some(sink.clone()), fix, ..problem })
}

pub(super) fn failing_receiver(receiver: &FailingReceiver) -> Problem {
    let cause = format!("alerts cannot be sent to the {}", receiver.name);
    let effect = "nobody is notified through this receiver; delivery of events is unaffected";
    let fix = format!(
        "restore the receiver, or correct its settings under `alerts` and reload; this ends with the relay's next retry, and `{ALERTS_TEST}` tests it at once"
    );
    Problem {
        subject: Some(receiver.name.clone()),
        detail: Some(receiver.error.clone()),
        fix,
        ..Problem::new(Kind::AlertReceiver, Warning, cause, effect)
    }
}

fn throttled(sink: &SinkStatus) -> Option<Problem> {
    let cause = format!("sink `{}` is throttled: {}", sink.name, sink.throttled.as_ref()?);
    let effect = "events flow at its rate; with a full window, so do those of other sinks";
    Some(Problem {
        subject: Some(sink.name.clone()),
        fix: "if the lag grows, raise its quota or capacity, or give it a relay of its own"
            .to_owned(),
        ..Problem::new(Kind::Throttled, Info, cause, effect)
    })
}

/// Reports that the relay cannot read or remove parked events. This replaces [`parked_events`],
/// because the relay then cannot know whether their destinations still reject them.
fn unreadable_parked_events(relay: &RelayStatus) -> Option<Problem> {
    let failure = relay.parked.retry_failure.as_ref()?;
    let events = counted(relay.parked.events, "parked event");
    let cause = format!("{events} cannot be delivered: {failure}");
    let stored = relay.parked.obstacles.iter().find(|obstacle| obstacle.parked > 0);
    let problem = Problem::new(Kind::Parked, Warning, cause, EFFECT_KEYS_WAIT)
        .stating([ReportedFailure::new(failure, /* fix */ None)]);
    Some(problem.with_fix(stored.map(ObstacleStatus::remediation)))
}

fn dead_events(relay: &RelayStatus) -> Option<Problem> {
    let (events, are) = match relay.parked.dead {
        0 => return None,
        1 => ("1 rejected event".to_owned(), "is"),
        count => (counted(count, "rejected event"), "are"),
    };
    let cause = format!(
        "{events} reached no dead-letter destination, and {are} dead in the table of parked events"
    );
    let effect =
        "consumers do not get such an event, and later events of its key are delivered without it";
    let fix = format!(
        "see why each was rejected with `{PARKED_LIST}`; remove that cause and run \
         `{PARKED_RETRY} --id ID`, which tries its original destination first, or discard the event with `{PARKED_SKIP} --id ID --reason 'WHY'`"
    );
    Some(Problem::new(Kind::DeadEvents, Warning, cause, effect).with_fix(fix))
}

/// Reports the progress of the obstacles that are catching up.
fn catch_up(relay: &RelayStatus) -> Option<Problem> {
    let obstacles = relay.parked.obstacles.iter().filter(|it| !relay.is_paused(&it.sink));
    let recovered = obstacles
        .filter(|obstacle| obstacle.catching_up && relay.outage_of(&obstacle.sink).is_none());
    let events: u64 = recovered.map(|obstacle| obstacle.events).sum();
    // A relay that has stopped delivering reports the reason as a problem of its own.
    if events == 0 || !relay.is_delivering() {
        return None;
    }

    let progress = format!("waiting events are being delivered: {} left", counted(events, "event"));
    let (cause, fix) = match relay.parked.catch_up_seconds_left {
        Some(seconds) => {
            let cause = format!("{progress}, done in about {}", show_seconds(seconds as f64));
            (cause, NO_ACTION)
        }
        None => (
            progress,
            "no action is needed, unless that number keeps growing after the backlog in the WAL is read: then new events arrive faster than the destination takes them",
        ),
    };
    Some(Problem::new(Kind::CatchUp, Info, cause, EFFECT_KEYS_WAIT).with_fix(fix.to_owned()))
}

/// Reports the held and parked events that no other problem covers. It omits those of a sink that
/// is down or paused, those of a catch-up, and those that already block or halt the relay.
fn parked_events(relay: &RelayStatus) -> Option<Problem> {
    let mut parked = relay.parked.clone();
    parked.obstacles.retain(|obstacle| !obstacle.catching_up && !relay.is_paused(&obstacle.sink));
    parked.obstacles.retain(|obstacle| {
        // `halts` means that the route has `refused: halt`. A relay is ready while it streams or is
        // a standby.
        let stops_relay = obstacle.halts && !relay.state.is_ready();
        relay.outage_of(&obstacle.sink).is_none() && !stops_relay
    });
    // If any obstacle was omitted, the totals must count only the remaining ones.
    if parked.obstacles.len() < relay.parked.obstacles.len() {
        parked = ParkedStatus {
            events: parked.obstacles.iter().map(|it| it.parked).sum(),
            // The total of held events is left out, because it includes the omitted obstacles.
            waiting: 0,
            ..parked
        };
    }

    let causes = MergedObstacle::list(&parked.obstacles);
    let list_hint = (causes.len() > 1).then(|| format!("; `{PARKED_LIST}` shows every cause"));
    let main = parked.main_obstacle()?;
    // The event is named by its ID, because an ordering key can be personal data, and `/status` is
    // public.
    let effect = match main.event.as_str() {
        event if main.keys == 1 && parked.obstacles.len() == 1 && !event.is_empty() => {
            format!("later events with the same ordering key wait behind event `{event}`")
        }
        _ => EFFECT_KEYS_WAIT.to_owned(),
    };
    // While the window has no room, more events may wait unread in the source, so the summary's
    // count is only a minimum.
    let is_lower_bound = relay.window_full || relay.window_at_limit;
    let same_reason = parked.obstacles.iter().filter(|it| it.reason == main.reason);
    let unbound_keys = describe_unbound_keys(&main.code, same_reason.map(|it| &*it.destination));
    let cause = parked.summary(is_lower_bound)? + &unbound_keys;
    Some(Problem {
        since: parked.obstacles.first()?.since,
        fix: main.remediation() + &list_hint.unwrap_or_default(),
        ..Problem::new(Kind::Parked, Warning, cause, &effect).stating([main.failure()])
    })
}

fn most_urgent_gap(relay: &RelayStatus, monitor: &SlotReport) -> Option<Problem> {
    let gaps = RankedGaps::outside_backfill(monitor);
    let (gap, cause) = gaps.most_urgent()?;
    let tables_need_no_operator =
        monitor.gaps.iter().all(|gap| gap.table.is_none() || gap.is_loss || gap.fix.is_none());
    let (severity, effect) = match gap.fix {
        Some(_) if gap.is_table_loss() => (Critical, "the events of deleted rows are never sent"),
        // Only the slot's gap needs an operator. The tables are backfilled automatically, but that
        // cannot find deleted rows.
        Some(_) if tables_need_no_operator => {
            (Critical, "its rows are backfilled, but those that were deleted are lost")
        }
        Some(_) => (Critical, "these rows count as undelivered until an operator acts"),
        None => (Warning, "these rows are delayed; the relay repairs this automatically"),
    };
    let problem = Problem::new(Kind::Gap, severity, cause, effect).stating(gap.failure.clone());
    // One incident gets one fix. Repairing the publication also lets the relay backfill the table.
    // A repair of another table does not.
    let table = format!("`{}`", gap.table.as_deref().unwrap_or_default());
    let is_about_other_table =
        |reason: &str| reason.starts_with("table `") && !reason.contains(&table);
    let omission = relay.publication_gap.as_ref().filter(|it| !is_about_other_table(&it.reason));
    let publication_fix = omission.and_then(|it| it.fix.as_ref());
    let fix = match publication_fix {
        Some(fix) if gap.is_unpublished() => fix.clone(),
        _ => gap.fix.clone().unwrap_or(NO_ACTION.to_owned()),
    };
    Some(Problem { detail: Some(gap.reason.clone()), fix, ..problem })
}

fn backfill(relay: &RelayStatus, monitor: &SlotReport) -> Option<Problem> {
    let progress = monitor.backfill?;
    let (activity, fix) = match (&relay.state, progress.rows_done) {
        (State::Halted { .. }, _) => {
            ("unfinished", "resolve the halt; the backfill then continues")
        }
        _ if is_total_outage(relay) => {
            ("paused", "restore the broker; the backfill then continues")
        }
        _ if relay.is_every_sink_paused() => {
            ("paused", "end the pause; the backfill then continues")
        }
        (_, 0) => (
            "running",
            "no action is needed, because the count rises only after each batch; if no events are delivered, \
             look for a long-running transaction",
        ),
        _ => ("running", NO_ACTION),
    };
    let cause = format!("a backfill is {activity}: {progress}");
    let problem = Problem::new(Kind::Backfill, Info, cause, "new events may wait until it ends");
    // The reason for the backfill is that of the first gap that needs no operator.
    let detail = monitor.gaps.iter().find(|gap| gap.fix.is_none()).map(|gap| gap.reason.clone());
    Some(Problem { detail, fix: fix.to_owned(), ..problem })
}

fn recreated_topic(relay: &RelayStatus) -> Option<Problem> {
    let advice = relay.topic_loss()?;
    let effect = "consumers miss the events that they had not read; new events are delivered";
    Some(Problem::from_advice(Kind::TopicRecreated, Warning, advice, effect))
}

fn recreated_exchange(relay: &RelayStatus) -> Option<Problem> {
    let advice = relay.exchange_loss()?;
    let effect = "other queues miss all events until they are bound again";
    let problem = Problem::from_advice(Kind::TopicRecreated, Warning, advice, effect);
    let sink = relay.sinks.iter().find(|sink| !sink.recreated_exchanges.is_empty())?;
    Some(Problem { subject: Some(sink.name.clone()), ..problem })
}

fn stale_schemas(relay: &RelayStatus) -> Option<Problem> {
    let stale = relay.stale_schemas.clone()?;
    let cause = match stale.subjects {
        1 => format!("subject `{}` cannot be refreshed", stale.subject),
        count => format!("{count} subjects cannot be refreshed, such as `{}`", stale.subject),
    };
    let effect = "events of a newer schema version are rejected";
    let problem = Problem::new(Kind::StaleSchemas, Warning, cause, effect).with_fix(stale.fix);
    Some(Problem { detail: Some(stale.reason), ..problem })
}

/// Reports each job that fails to mark or delete rows. A problem describes the job's first failure,
/// and only counts the others, because a pattern can match thousands of tables.
pub(super) fn upkeep_problems(failures: &[UpkeepFailure]) -> impl Iterator<Item = Problem> {
    let jobs = [UpkeepJob::Marking, UpkeepJob::Retention];
    jobs.into_iter().filter_map(move |job| upkeep_problem(job, failures))
}

fn upkeep_problem(job: UpkeepJob, failures: &[UpkeepFailure]) -> Option<Problem> {
    let mut failures = failures.iter().filter(|failure| failure.job == job);
    let first = failures.next()?;
    let (kind, action, effect) = match job {
        UpkeepJob::Marking => (
            Kind::Marking,
            "set the status column",
            "delivery is unaffected, but delivered rows still look unsent",
        ),
        UpkeepJob::Retention => (Kind::Retention, "delete the expired rows", EFFECT_TABLE_GROWS),
    };
    let tables = match (&first.table, failures.count() as u64) {
        (None, _) => "any table".to_owned(),
        (Some(table), 0) => format!("table `{table}`"),
        (Some(table), more) => format!("table `{table}` (and {})", counted(more, "more table")),
    };

    let cause = format!("the relay cannot {action} of {tables}");
    let problem = Problem::new(kind, Warning, cause, effect)
        .with_fix(first.fix.clone())
        .stating([ReportedFailure::new(&first.error, first.fix.clone())]);
    Some(Problem { subject: first.table.clone(), detail: Some(first.error.clone()), ..problem })
}

/// Reports the expired rows that retention has not deleted.
pub(super) fn retention_problem(status: &StatusSnapshot) -> Option<Problem> {
    let cause = format!("{} kept by retention", counted(status.overdue_rows, "expired row"));
    let problem = Problem::new(Kind::Retention, Warning, cause, EFFECT_TABLE_GROWS);
    (status.overdue_rows > 0)
        .then(|| problem.with_fix(format!("`{CLEAN}` names the cause and the fix")))
}

/// Reports the configured columns that a migration has removed or renamed. A column hold is
/// critical once events wait under it.
fn column_problems(relay: &RelayStatus, monitor: &SlotReport) -> Vec<Problem> {
    let held = held_tables(relay, monitor);
    let mut problems = Vec::from_iter(held.iter().map(held_table));

    let ColumnReport { holds, outdated_names } = &monitor.columns;
    for (table, failure) in holds {
        if held.iter().all(|it| it.name != *table) {
            let effect = "new events of this table wait until an operator acts";
            problems.push(column_warning(Kind::MissingColumn, table, failure, effect));
        }
    }
    for (table, failure) in outdated_names {
        problems.push(column_warning(Kind::RenamedColumn, table, failure, "delivery continues"));
    }
    problems
}

fn held_table(HeldTable { name, failure, .. }: &HeldTable) -> Problem {
    let effect = "its events wait in order, and none is lost";
    Problem {
        severity: Critical,
        cause: format!("no events of table `{name}` are delivered until an operator acts"),
        detail: Some(failure.error.clone()),
        ..column_warning(Kind::MissingColumn, name, failure, effect)
    }
}

fn column_warning(kind: Kind, table: &str, failure: &ReportedFailure, effect: &str) -> Problem {
    let problem = Problem::new(kind, Warning, &failure.error, effect)
        .with_fix(failure.fix.clone())
        .stating([failure.clone()]);
    Problem { subject: Some(table.to_owned()), ..problem }
}

/// Returns the two possible problems of a schedule table: a failure, and overdue events.
fn schedule_problems(status: &ScheduleStatus) -> [Option<Problem>; 2] {
    // `retry_error` is the error of a due row that could not be moved to the outbox, and is being
    // retried.
    let overdue_fix = match &status.retry_error {
        // If logical replication writes the table, the publisher's relay moves its rows.
        _ if status.subscription.is_some() => {
            "check the publisher's relay and the subscription; after a database move, drop the subscription"
        }
        Some(_) if status.retry_sqlstate() != Some(INSUFFICIENT_PRIVILEGE) => {
            "remove the cause of that error; the rows are retried automatically"
        }
        Some(_) => {
            "remove the cause of that error; the outbox's triggers run as the relay's role, which needs their privileges"
        }
        None => {
            "resolve any other problem first; a burst drains automatically, and a locked row waits for its transaction"
        }
    };

    let problem = |kind: Kind, cause: String, fix: Option<String>| Problem {
        subject: Some(status.table.clone()),
        ..Problem::new(kind, Warning, cause, "these events wait in the schedule table")
            .with_fix(fix)
    };
    let failed = status.error().map(|(cause, fix)| {
        let failure = ReportedFailure::new(&cause, fix.clone());
        let failure = failure.with_held_column(status.held_column.as_deref());
        problem(Kind::ScheduleFailed, cause, fix).stating([failure])
    });
    let overdue = status
        .overdue_message()
        .map(|cause| problem(Kind::ScheduleOverdue, cause, Some(overdue_fix.to_owned())));
    [failed, overdue]
}

/// Returns the problems with shards, receipts, incomplete keys and, for Cassandra, rows that the
/// relay does not read.
fn database_problems(monitor: &SlotReport) -> Vec<Problem> {
    let shards = monitor.shards.as_ref();
    let receipts = monitor.receipts.as_ref();
    let unread = monitor.lag.unread.as_ref();

    let mut problems = Vec::new();
    if let Some(advice) = shards.and_then(SetStatus::inactive_shards_advice) {
        let effect = "the events of a stopped shard wait in the database";
        problems.push(Problem::from_advice(Kind::ShardStopped, Critical, advice, effect));
    }
    if let Some(advice) = shards.and_then(SetStatus::unfinished_reshard) {
        let effect = "the current shards keep delivering";
        problems.push(Problem::from_advice(Kind::Resharding, Warning, advice, effect));
    }
    // A processed row is *unaccounted* if the audit has found no receipt for it.
    if let Some(advice) = receipts.and_then(ReceiptStatus::unaccounted_rows_advice) {
        let effect = "these rows may not have been delivered; retention keeps them";
        problems.push(Problem::from_advice(Kind::UnaccountedRows, Critical, advice, effect));
    }
    if let Some(advice) = monitor.incomplete_keys.problem() {
        let effect = "consumers may have outdated state for these keys until their next event";
        problems.push(Problem::from_advice(Kind::IncompleteKeys, Warning, advice, effect));
    }
    if let Some(advice) = receipts.and_then(ReceiptStatus::write_failure_advice) {
        let effect = "delivery is unaffected, but the audit cannot check the rows of that time";
        problems.push(Problem::from_advice(Kind::ReceiptsDiscarded, Warning, advice, effect));
    }
    if let Some(advice) = unread.and_then(UnreadStatus::problem) {
        let effect = "these rows are not delivered until an operator acts";
        problems.push(Problem::from_advice(Kind::UnreadRows, Critical, advice, effect));
    }
    problems
}
