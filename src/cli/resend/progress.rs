//! How far it is, until it is done.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use tokio::time::sleep;

use super::requirement::Requirement;
use crate::admin::resend::ResendStore;
use crate::cli::screen::{Screen, StatusLine, Tone};
use crate::cli::unwritable;
use crate::postgres::jobs::resend::IncompleteStatus;
use crate::primitives::advice::{Advice, PARKED_LIST, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::{counted, show_duration};
use crate::report::resend::{ResendProgress, ResendStatus};

/// Between two looks, and between two lines where those stay.
const LOOK: Duration = Duration::from_secs(1);
const LINE: u32 = 10;

/// After so many looks at which nothing had moved, somebody has to answer.
const STILL: u32 = 3;

/// Shows how far the last request is until it is done. `wake` fails if no relay is there to do it.
///
/// On a terminal the progress replaces what was on the screen, so `plan` is repeated below it.
pub(super) async fn follow<F: Future<Output = Result<(), Failure>>>(
    jobs: &impl ResendStore,
    plan: &[StatusLine],
    requirement: Requirement,
    wake: impl Fn() -> F,
) -> Result<(), Failure> {
    let is_terminal = io::stdout().is_terminal();
    let every = if is_terminal { 1 } else { LINE };
    // What is done in a moment needs one line.
    let mut screen = Screen::new(true);
    let mut looks = u32::from(every > 1);
    let began = Timestamp::now();
    let mut before = None;
    let mut last = None;
    let mut still = 0;
    loop {
        let job = jobs.latest().await?;
        let before = *before.get_or_insert(job.progress.sent);
        still = if last.as_ref() == Some(&job) { still + 1 } else { 0 };
        let is_over = job.progress.ended_at.is_some();
        let unheard = if !is_over && still >= STILL { wake().await.err() } else { None };
        if is_over || unheard.is_some() || looks.is_multiple_of(every) {
            let seconds = Timestamp::now().seconds_since(began);
            let mut lines = lines(&job, job.progress.sent.saturating_sub(before), seconds);
            if is_terminal && !is_over && !job.is_canceled {
                let hint = format!("`{RESEND} --cancel`; Ctrl-C leaves the resend running");
                lines.push(StatusLine::new("to stop", hint));
            }
            if is_terminal && !plan.is_empty() {
                lines.push(StatusLine::whole(""));
                lines.extend_from_slice(plan);
            }
            screen.show(&lines).map_err(unwritable)?;
        }
        if is_over && job.progress.stopped > 0 {
            let keys = counted(job.progress.stopped, "key");
            let incomplete = IncompleteStatus::of(&jobs.incomplete().await?);
            let advice = incomplete.problem().unwrap_or_else(|| Advice {
                cause: format!("{keys} kept failing, and may end with an old event"),
                fix: "fix the receiver or the schema, then resend the events that were not sent"
                    .to_owned(),
            });
            return Err(advice.into_failure());
        } else if is_over {
            return requirement.check_result(&job);
        }
        if let Some(failure) = unheard {
            return Err(failure);
        }
        last = Some(job);
        looks += 1;
        sleep(LOOK).await;
    }
}

/// `new` were sent in the last `seconds`.
fn lines(job: &ResendStatus, new: u64, seconds: f64) -> Vec<StatusLine> {
    let ResendProgress { sent, not_sent, refused, left_out, waits, ended_at, .. } = &job.progress;
    // Live events of long keys come on top.
    let mut text = format!("{sent} of {}", counted(job.events.max(*sent), "event"));
    if new > 0 && ended_at.is_none() {
        #[expect(clippy::cast_precision_loss, reason = "an estimate")]
        let (rate, left) = (new as f64 / seconds, job.events.saturating_sub(*sent) as f64);
        text.push_str(&format!(", {rate:.0} events/s"));
        if left > 0.0 {
            let left = Duration::from_secs_f64((left / rate).min(1e9));
            text.push_str(&format!(", about {} left", show_duration(left)));
        }
    }
    let mut lines = vec![StatusLine::new("sent", text)];
    if *not_sent > 0 {
        let text = counted(*not_sent, "event");
        lines.push(StatusLine::new("not sent", text).tone(Tone::Warning));
        lines.extend(refused.iter().map(|why| StatusLine::whole(format!("  {why}"))));
        if *not_sent > refused.len() as u64 {
            lines.push(StatusLine::whole("  …; see the relay's log for the full list"));
        }
    }
    if *left_out > 0 {
        let text = format!("{} with parked events: `{PARKED_LIST}`", counted(*left_out, "key"));
        lines.push(StatusLine::new("skipped", text).tone(Tone::Warning));
    }
    match (ended_at, waits) {
        (Some(at), Some(why)) if job.is_canceled => {
            let text = format!("{at}; keys in progress may end with an old event: {why}");
            lines.push(StatusLine::new("canceled", text).tone(Tone::Warning));
        }
        (Some(at), None) if job.is_canceled => {
            lines.push(StatusLine::new("canceled", at.to_string()));
        }
        (Some(at), _) => lines.push(StatusLine::new("done", at.to_string()).tone(Tone::Good)),
        (None, Some(why)) => lines.push(StatusLine::new("waiting", why).tone(Tone::Warning)),
        (None, None) => {}
    }
    lines
}
