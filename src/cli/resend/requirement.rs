//! Decides whether `pgoutbox resend` fails because it omits events, both from its forecast and from
//! its result.
//!
//! Some events that the [forecast](super) expects to be sent (`sendable`) are `uncertain`: the
//! relay [may still omit them](possible_omission).

use pgoutbox_admin::resend::ResendForecast;
use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::resend::ResendStatus;
use pgoutbox_routing::ResendRedirect;

use super::plan::{omissions, possible_omission};

/// How many of the selected events must be sent for the command to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryRequirement {
    /// No event need be sent, because the caller checks the result itself. For example, `audit
    /// --resend` only needs each row to get a receipt, and a row that its route drops gets one
    /// without being sent.
    Nothing,
    /// At least one event must be sent, which is the default.
    AnyEvent,
    /// Every selected event must be sent, as `--strict` demands.
    EveryEvent,
}

impl DeliveryRequirement {
    /// Fails if the plan already shows that the requirement will not be met, or may not be.
    pub(super) fn check_plan(self, forecast: &ResendForecast) -> Result<(), Failure> {
        let summary = match self {
            Self::AnyEvent | Self::EveryEvent if forecast.sendable == 0 => {
                "no selected event can be resent"
            }
            Self::EveryEvent if forecast.omitted() > 0 => "some selected events cannot be resent",
            Self::EveryEvent if forecast.uncertain > 0 => "some selected events may be omitted",
            Self::AnyEvent if forecast.uncertain == forecast.sendable => {
                "all selected events may be omitted"
            }
            _ => return Ok(()),
        };

        let mut causes = omissions(forecast);
        let mut fixes = Vec::new();
        // An event is uncertain only if a webhook's failure has parked its key.
        if forecast.uncertain > 0 {
            causes.push(possible_omission(forecast));
            fixes.push(format!("fix the webhook's failure, which `{PARKED_LIST}` shows"));
        }
        if forecast.parked > 0 {
            fixes.push(parked_fix());
        }
        fixes.extend(forecast.fix_for_set_aside_events());
        if forecast.not_redirectable > 0 {
            // The redirect does not suit the sink of these events, so suggest the other kind.
            let option = match forecast.redirect {
                Some(ResendRedirect::Exchange(..)) => "--to-topic",
                _ => "--to-exchange",
            };
            fixes.push(format!(
                "omit the redirect to use the routed destinations, or redirect with `{option}`"
            ));
        }
        if forecast.unrouted > 0 {
            fixes.push("add a route for the events, reload the relay, and resend them".to_owned());
        }
        let causes = causes.join("; ");
        Err(Failure::fixable(format!("{summary}: {causes}")).fix(fixes.join("; ")))
    }

    /// Fails if a resend that has ended did not meet the requirement.
    pub(super) fn check_result(self, job: &ResendStatus) -> Result<(), Failure> {
        let progress = &job.progress;
        let keys_with_parked_events = progress.left_out;
        // `job.events` is the planned total. `sent` can reach it despite an omission, because it
        // includes events that were written during the resend. So this also checks for
        // undeliverable events (`not_sent`) and for keys that were left out.
        let has_omissions =
            progress.sent < job.events || progress.not_sent > 0 || keys_with_parked_events > 0;
        let summary = match self {
            Self::AnyEvent if job.is_canceled => return Ok(()),
            Self::AnyEvent | Self::EveryEvent if progress.sent == 0 => "no event was resent",
            Self::EveryEvent if has_omissions => "some selected events were not resent",
            _ => return Ok(()),
        };

        let (cause, fix) = if keys_with_parked_events > 0 {
            (format!("{} had parked events", counted(keys_with_parked_events, "key")), parked_fix())
        } else if progress.not_sent > 0 {
            let cause = format!("{} could not be delivered", counted(progress.not_sent, "event"));
            (cause, "fix the causes listed under `not sent`, and resend the events".to_owned())
        } else if job.is_canceled {
            ("the resend was canceled".to_owned(), "request it again".to_owned())
        } else {
            // Nothing has failed, so the planned rows are gone, or their events are not resent.
            let cause = "their rows were deleted, or they are skipped or dead events";
            (cause.to_owned(), "write new events for the keys".to_owned())
        };
        Err(Failure::fixable(format!("{summary}: {cause}")).fix(fix))
    }
}

fn parked_fix() -> String {
    format!("retry or skip the events that `{PARKED_LIST}` shows, and then resend their keys")
}
