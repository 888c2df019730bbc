//! Compares a new resend with the relay's previous one, so that an operator notices a repeated
//! command.

use pgoutbox_postgres_jobs::resend::{ResendFilter, ResendJob};
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::timestamp::Timestamp;

/// Returns a warning for the plan of `new`, if `previous` is still running or has sent some of the
/// same events.
pub(super) fn note_on_previous(previous: &ResendJob, new: &ResendJob) -> Option<String> {
    let is_still_running = previous.is_open();
    if is_still_running {
        return Some(format!(
            "another resend must end before this one can start; `{RESEND}` shows its progress"
        ));
    }
    let has_same_destination = previous.to == new.to;
    let has_same_filter = without_period(&previous.filter) == without_period(&new.filter);
    // An age such as `--since 2h` gives a different period each time, so the periods only need to
    // overlap.
    let periods_overlap = starts_before(previous.filter.since, end_of_period(new))
        && starts_before(new.filter.since, end_of_period(previous));
    let is_repeated =
        previous.progress.sent > 0 && has_same_destination && has_same_filter && periods_overlap;
    is_repeated.then(|| {
        format!(
            "the resend that was requested at {} has already sent events of this selection; \
             consumers will receive them again",
            previous.asked_at
        )
    })
}

fn without_period(filter: &ResendFilter) -> ResendFilter {
    ResendFilter { since: None, until: None, ..filter.clone() }
}

/// Returns the end of the period that the job selects. Without `--until`, that is the time of the
/// request.
fn end_of_period(job: &ResendJob) -> Timestamp {
    job.filter.until.unwrap_or(job.asked_at)
}

/// Whether a period starts before `end`. A `since` of `None` means that it has no lower bound.
fn starts_before(since: Option<Timestamp>, end: Timestamp) -> bool {
    since.is_none_or(|since| since < end)
}
