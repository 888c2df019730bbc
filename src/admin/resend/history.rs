//! Compares a new resend with the relay's previous one, so that an operator notices a repeated command.

use crate::postgres::jobs::resend::{ResendFilter, ResendJob};
use crate::primitives::advice::RESEND;
use crate::primitives::timestamp::Timestamp;

/// The note for the plan of `new`, if `previous` is still running or has sent some of the same events.
pub(super) fn note_on_previous(previous: &ResendJob, new: &ResendJob) -> Option<String> {
    if previous.is_open() {
        return Some(format!(
            "another resend must end before this one can start; `{RESEND}` shows its progress"
        ));
    }
    let is_repeated = previous.progress.sent > 0
        && previous.to == new.to
        && without_period(&previous.filter) == without_period(&new.filter)
        && starts_before(previous.filter.since, end_of_period(new))
        && starts_before(new.filter.since, end_of_period(previous));
    is_repeated.then(|| {
        format!(
            "the resend that was requested at {} has already sent events of this selection; \
             consumers will receive them again",
            previous.asked_at
        )
    })
}

/// An age such as `--since 2h` gives another period each time, so periods only need to overlap.
fn without_period(filter: &ResendFilter) -> ResendFilter {
    ResendFilter { since: None, until: None, ..filter.clone() }
}

fn end_of_period(job: &ResendJob) -> Timestamp {
    job.filter.until.unwrap_or(job.asked_at)
}

fn starts_before(since: Option<Timestamp>, end: Timestamp) -> bool {
    since.is_none_or(|since| since < end)
}
