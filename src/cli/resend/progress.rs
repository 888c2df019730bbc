//! Polls the stored progress of a resend and prints it until the resend ends, for `pgoutbox
//! resend`.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use pgoutbox_admin::resend::ResendStore;
use pgoutbox_postgres_jobs::resend::IncompleteStatus;
use pgoutbox_primitives::advice::{Advice, PARKED_LIST, RESEND};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_duration};
use pgoutbox_report::resend::{ResendProgress, ResendStatus};
use tokio::time::sleep;

use super::requirement::DeliveryRequirement;
use crate::cli::output_failure;
use crate::cli::screen::{Screen, StatusLine, Tone};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Without a terminal, the output accumulates, so the progress is printed only once in this many
/// polls.
const POLLS_PER_PRINT_WHEN_PIPED: u32 = 10;

/// After this many polls without a change, the command checks that a relay is running.
const MAX_UNCHANGED_POLLS: u32 = 3;

/// The limit on the estimated remaining time, which keeps its conversion to a `Duration` from
/// overflowing.
const MAX_ESTIMATE_SECONDS: f64 = 1e9;

/// Shows the progress of the latest resend until it ends. Fails if the resend leaves keys
/// incomplete, sends fewer events than `requirement` demands, or stalls while `notify_relay` cannot
/// reach a relay.
///
/// On a terminal the progress replaces what was on the screen, so `plan` is repeated below it.
pub(super) async fn follow_progress<F: Future<Output = Result<(), Failure>>>(
    jobs: &impl ResendStore,
    plan: &[StatusLine],
    requirement: DeliveryRequirement,
    notify_relay: impl Fn() -> F,
) -> Result<(), Failure> {
    let is_terminal = io::stdout().is_terminal();
    let polls_per_print = if is_terminal { 1 } else { POLLS_PER_PRINT_WHEN_PIPED };
    let mut screen = Screen::redrawing();
    // The progress is printed whenever `polls` is a multiple of `polls_per_print`. Without a
    // terminal, the count starts at 1 to skip the first print, so that a short resend prints
    // only its result.
    let mut polls: u32 = if is_terminal { 0 } else { 1 };
    let began = Timestamp::now();
    let mut sent_at_first_poll = None;
    let mut previous_job = None;
    let mut unchanged_polls = 0;

    loop {
        let job = jobs.latest().await?;
        let initially_sent = *sent_at_first_poll.get_or_insert(job.progress.sent);
        unchanged_polls = if previous_job.as_ref() == Some(&job) { unchanged_polls + 1 } else { 0 };
        let is_over = job.progress.ended_at.is_some();
        let is_stalled = !is_over && unchanged_polls >= MAX_UNCHANGED_POLLS;
        let relay_failure = if is_stalled { notify_relay().await.err() } else { None };

        if is_over || relay_failure.is_some() || polls.is_multiple_of(polls_per_print) {
            let elapsed_seconds = Timestamp::now().seconds_since(began);
            let newly_sent = job.progress.sent.saturating_sub(initially_sent);
            let mut lines = progress_lines(&job, newly_sent, elapsed_seconds);
            if is_terminal && !is_over && !job.is_canceled {
                let hint = format!("`{RESEND} --cancel`; Ctrl-C leaves the resend running");
                lines.push(StatusLine::new("to stop", hint));
            }
            if is_terminal && !plan.is_empty() {
                lines.push(StatusLine::unlabeled(""));
                lines.extend_from_slice(plan);
            }
            screen.show(&lines).map_err(output_failure)?;
        }

        // `stopped` counts the keys whose resend ended before their newest event.
        let incomplete_keys = job.progress.stopped;
        if is_over && incomplete_keys > 0 {
            let keys = counted(incomplete_keys, "key");
            let incomplete = IncompleteStatus::of(&jobs.incomplete().await?);
            // `IncompleteStatus::problem` describes the stored list of incomplete keys, and is
            // `None` if that is empty. Only PostgreSQL stores such a list, so the fallback reports
            // just the number of keys.
            let advice = incomplete.problem().unwrap_or_else(|| Advice {
                cause: format!("{keys} kept failing, and may end with an old event"),
                fix: "fix the receiver or the schema, then resend the events that were not sent"
                    .to_owned(),
            });
            return Err(advice.into_failure());
        } else if is_over {
            return requirement.check_result(&job);
        }
        if let Some(failure) = relay_failure {
            return Err(failure);
        }

        previous_job = Some(job);
        polls += 1;
        sleep(POLL_INTERVAL).await;
    }
}

/// Formats the progress. The rate comes from the `newly_sent` events that were sent in the last
/// `elapsed_seconds`.
fn progress_lines(job: &ResendStatus, newly_sent: u64, elapsed_seconds: f64) -> Vec<StatusLine> {
    let ResendProgress {
        sent,
        not_sent,
        refused: rejection_reasons,
        left_out: keys_with_parked_events,
        waits: stall_reason,
        ended_at,
        ..
    } = &job.progress;
    // `sent` can exceed the planned total, `job.events`, because a resend also repeats the events
    // that are written to its keys while it runs.
    let mut text = format!("{sent} of {}", counted(job.events.max(*sent), "event"));
    if newly_sent > 0 && ended_at.is_none() {
        #[expect(clippy::cast_precision_loss, reason = "an estimate")]
        let rate = newly_sent as f64 / elapsed_seconds;
        #[expect(clippy::cast_precision_loss, reason = "an estimate")]
        let events_left = job.events.saturating_sub(*sent) as f64;
        text.push_str(&format!(", {rate:.0} events/s"));
        if events_left > 0.0 {
            let time_left = Duration::from_secs_f64((events_left / rate).min(MAX_ESTIMATE_SECONDS));
            text.push_str(&format!(", about {} left", show_duration(time_left)));
        }
    }
    let mut lines = vec![StatusLine::new("sent", text)];

    if *not_sent > 0 {
        let text = counted(*not_sent, "event");
        lines.push(StatusLine::new("not sent", text).with_tone(Tone::Warning));
        lines.extend(rejection_reasons.iter().map(|why| StatusLine::unlabeled(format!("  {why}"))));
        if *not_sent > rejection_reasons.len() as u64 {
            lines.push(StatusLine::unlabeled("  …; see the relay's log for the full list"));
        }
    }
    if *keys_with_parked_events > 0 {
        let text = format!(
            "{} with parked events: `{PARKED_LIST}`",
            counted(*keys_with_parked_events, "key")
        );
        lines.push(StatusLine::new("skipped", text).with_tone(Tone::Warning));
    }

    // A canceled resend normally finishes the keys that it has begun. If it was stalled when it
    // ended, it may not have done so.
    match (ended_at, stall_reason) {
        (Some(at), Some(why)) if job.is_canceled => {
            let text = format!("{at}; keys in progress may end with an old event: {why}");
            lines.push(StatusLine::new("canceled", text).with_tone(Tone::Warning));
        }
        (Some(at), None) if job.is_canceled => {
            lines.push(StatusLine::new("canceled", at.to_string()));
        }
        (Some(at), _) => lines.push(StatusLine::new("done", at.to_string()).with_tone(Tone::Good)),
        (None, Some(why)) => lines.push(StatusLine::new("waiting", why).with_tone(Tone::Warning)),
        (None, None) => {}
    }
    lines
}
