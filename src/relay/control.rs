//! Where an operator's requests about parked events reach the running relay.
//!
//! Only the relay knows what waits in memory, and only the one that holds the slot may write to the table. So
//! `pgoutbox parked` asks it, and the session answers between two batches.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::parked::ParkedFilter;
use crate::primitives::advice::{PARKED_LIST, STATUS};
use crate::primitives::failure::Failure;

/// From a request to its answer. Shorter than a connection to the HTTP endpoint may last.
const PATIENCE: Duration = Duration::from_secs(8);

/// Requests that wait to be taken; more of them wait at their senders.
const WAITING: usize = 4;

/// What an operator asks of the relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ParkedRequest {
    /// Write to the table what is only in memory, so that the table is the whole truth.
    Refresh,
    /// Try these at once, whatever is left of their pauses.
    Retry(ParkedFilter),
    /// Give these up for good.
    Skip {
        filter: ParkedFilter,
        reason: String,
        /// Who asks for it, for the record.
        by: String,
    },
    /// Look for what is to be sent again.
    Resend,
    /// Count the events in memory that `ids` and `table` select. Changes nothing.
    Locate(ParkedFilter),
}

/// What a request was about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ParkedAnswer {
    pub events: u64,
    /// Their ordering keys; each event without one counts as a key.
    pub keys: u64,
    /// Skipped events that a broker may have stored, or may still store.
    #[serde(skip_serializing_if = "is_zero")]
    pub in_doubt: u64,
    /// Located events that were rejected, or wait behind such an event. `events` has those in flight.
    #[serde(skip_serializing_if = "is_zero")]
    pub waiting: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Why a request was not done, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ParkedError {
    pub error: String,
    /// What to type.
    pub fix: Option<String>,
}

impl ParkedError {
    pub fn of(failure: &Failure) -> Self {
        Self { error: failure.to_string(), fix: failure.known_fix().map(str::to_owned) }
    }

    pub fn into_failure(self) -> Failure {
        let failure = Failure::definite(self.error);
        match self.fix {
            Some(fix) => failure.fix(fix),
            None => failure,
        }
    }
}

impl ParkedRequest {
    /// Refuses a request that may not mean what it says: nothing chosen must not be everything.
    fn check(&self) -> Result<(), Failure> {
        let filter = match self {
            Self::Refresh | Self::Resend => return Ok(()),
            Self::Retry(filter) | Self::Locate(filter) | Self::Skip { filter, .. } => filter,
        };
        if *filter == ParkedFilter::default() {
            return Err(Failure::configuration("no events selected")
                .fix("select events with --id, --table, --key, --to or --cause, or use --all"));
        }
        match self {
            // Our own fixes have `WHY` where the reason belongs.
            Self::Skip { reason, .. } if matches!(reason.trim(), "" | "WHY") => {
                Err(Failure::configuration("a reason is required to skip events")
                    .fix("give a reason, such as `--reason 'test order'`"))
            }
            _ => Ok(()),
        }
    }
}

/// One request that the relay has taken, and where its answer goes.
#[derive(Debug)]
pub struct Ask {
    pub request: ParkedRequest,
    pub answer: oneshot::Sender<Result<ParkedAnswer, Failure>>,
}

/// Takes requests to one relay; cheap to clone.
#[derive(Clone, Debug)]
pub struct Desk(mpsc::Sender<Waiting>);

/// The relay's end of its [`Desk`].
#[derive(Debug)]
pub struct Asks(mpsc::Receiver<Waiting>);

#[derive(Debug)]
struct Waiting {
    ask: Ask,
    /// Told when the relay takes it; closed once nobody waits for that any more.
    taken: oneshot::Sender<()>,
}

impl Desk {
    pub fn new() -> (Self, Asks) {
        let (sender, receiver) = mpsc::channel(WAITING);
        (Self(sender), Asks(receiver))
    }

    /// Has the relay do what `request` says.
    ///
    /// # Errors
    ///
    /// The relay's own; or that it does not stream at present, and then it does nothing later either.
    pub async fn ask(&self, request: ParkedRequest) -> Result<ParkedAnswer, Failure> {
        request.check()?;
        let deadline = Instant::now() + PATIENCE;
        let (answer, answered) = oneshot::channel();
        let (taken, mut is_taken) = oneshot::channel();
        let waiting = Waiting { ask: Ask { request, answer }, taken };
        let handed = timeout_at(deadline, async {
            self.0.send(waiting).await.ok()?;
            (&mut is_taken).await.ok()
        });
        let was_taken = matches!(handed.await, Ok(Some(())));
        // It may be taken at this very moment.
        is_taken.close();
        if !was_taken && is_taken.try_recv().is_err() {
            let message = "the relay is not streaming and cannot accept requests";
            return Err(Failure::transient(message).fix(format!("check its state: `{STATUS}`")));
        }
        match timeout_at(deadline, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => {
                Err(Failure::transient("the relay was interrupted before it completed the request")
                    .fix(format!("list the remaining events: `{PARKED_LIST}`")))
            }
            Err(_) => Err(Failure::transient(
                "timed out waiting for the relay, which is still processing the request",
            )
            .fix(format!("list the remaining events: `{PARKED_LIST}`"))),
        }
    }
}

impl Asks {
    /// The next request that somebody still waits for. Never ends while a [`Desk`] is left; safe to drop and call
    /// again.
    pub async fn recv(&mut self) -> Option<Ask> {
        loop {
            let Waiting { ask, taken } = self.0.recv().await?;
            // What has been given up must not be done when nobody expects it any more.
            if taken.send(()).is_ok() {
                return Some(ask);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: ParkedAnswer = ParkedAnswer { events: 2, keys: 1, in_doubt: 0, waiting: 0 };

    fn everything() -> ParkedFilter {
        ParkedFilter { all: true, ..ParkedFilter::default() }
    }

    fn skip(filter: ParkedFilter, reason: &str) -> ParkedRequest {
        ParkedRequest::Skip { filter, reason: reason.to_owned(), by: "ann".to_owned() }
    }

    #[test]
    fn nothing_is_given_up_unsaid() {
        assert!(skip(everything(), "not needed").check().is_ok());
        assert!(skip(everything(), " ").check().is_err());
        assert!(skip(ParkedFilter::default(), "not needed").check().is_err());
        assert!(ParkedRequest::Retry(ParkedFilter::default()).check().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn the_relay_answers() {
        let (desk, mut asks) = Desk::new();
        let asked = tokio::spawn(async move { desk.ask(ParkedRequest::Refresh).await });
        let ask = asks.recv().await.unwrap();
        assert_eq!(ask.request, ParkedRequest::Refresh);
        ask.answer.send(Ok(ANSWER)).unwrap();
        assert_eq!(asked.await.unwrap().unwrap(), ANSWER);
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_given_up_is_not_done_later() {
        let (desk, mut asks) = Desk::new();
        let failure = desk.ask(skip(everything(), "not needed")).await.unwrap_err();
        assert!(failure.to_string().contains("is not streaming"), "{failure}");
        let next = tokio::spawn(async move { desk.ask(ParkedRequest::Refresh).await });
        assert_eq!(asks.recv().await.unwrap().request, ParkedRequest::Refresh);
        let failure = next.await.unwrap().unwrap_err();
        assert!(failure.to_string().contains("interrupted"), "{failure}");
        assert!(asks.recv().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn what_takes_long_goes_on() {
        let (desk, mut asks) = Desk::new();
        let asked = tokio::spawn(async move { desk.ask(ParkedRequest::Refresh).await });
        let _ask = asks.recv().await.unwrap();
        let failure = asked.await.unwrap().unwrap_err();
        assert!(failure.to_string().contains("still processing"), "{failure}");
    }
}
