//! Carries an operator's request from a standby to the active instance, and its answer back,
//! through the [extra row](crate::extra_row) `<slot>/request/state`.
//!
//! ```text
//!  empty ── standby ──▶ Waiting ── active ──▶ Accepted ── active ──▶ Answered or Failed
//!    ▲                     │ standby withdraws                              │ standby
//!    └─────────────────────┴────────────────────────────────────────────────┘
//! ```
//!
//! Each step is a compare-and-swap: it writes the row only if that is unchanged since the instance
//! read it. A request is therefore either accepted once or withdrawn.
//!
//! A request names the epoch in which it was stored, and only the session with that epoch can
//! accept it. A database failover may lose the acceptance or the withdrawal, but it also ends that
//! session, so the request cannot run afterwards.
//!
//! The standby reports that a request was not carried out only if it never stored it or has
//! withdrawn it.

use std::time::Duration;

use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::advice::{PARKED_LIST, STATUS};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::{
    ParkedAnswer, ParkedError, ParkedRequest, REQUEST_TIMEOUT, RequestSender,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    BRIEF_LOCK_WAIT, ExtraRow, ExtraRowContent, ExtraRowKind, ExtraRowSnapshot, NOW_MICROS_SQL,
};
use crate::parked::EpochClaim;

// The next three limits count from the arrival of a request. They end before the HTTP endpoint
// closes its connection, so that the operator receives every outcome.

/// How long the standby tries to connect and waits for the row to become free.
const STORE_LIMIT: Duration = Duration::from_secs(5);
/// How long the active instance has to begin the request and obtain its result.
const RUN_LIMIT: Duration = REQUEST_TIMEOUT;
/// How long the standby waits for the answer.
const ANSWER_LIMIT: Duration = RUN_LIMIT.saturating_add(Duration::from_millis(500));

/// How long a stored request may wait to be accepted.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// A request is accepted only if at least this time is left to run it.
const MIN_RUN_TIME: Duration = Duration::from_millis(1500);
/// How long after `answer_by` the row stays reserved, so that the standby can read the answer.
const ANSWER_RETENTION: Duration = Duration::from_secs(1);
/// How long the standby tries to empty the row before it returns the answer.
const CLEAR_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const READING: &str = "reading the forwarded request in `pgoutbox.relay`";

/// The content of the row. Its times are by the database's clock.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct ForwardedRequest {
    id: String,
    /// The epoch of the session that may accept the request.
    epoch: i64,
    accept_by: Timestamp,
    answer_by: Timestamp,
    stage: RequestStage,
    /// The address from which the standby received the request. Version 0.9.0 omits it.
    client: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum RequestStage {
    /// Holds a [`ParkedRequest`], which may be one that only a newer version can parse.
    Waiting(Value),
    Accepted,
    Answered(ParkedAnswer),
    /// `class` is the name of the failure's class, which determines the HTTP status.
    Failed {
        class: String,
        error: String,
        fix: Option<String>,
    },
}

impl ExtraRowContent for ForwardedRequest {
    const KIND: ExtraRowKind = ExtraRowKind::Request;
}

impl ForwardedRequest {
    /// Whether the session with `epoch` may accept this request at `now`.
    pub(super) fn awaits(&self, epoch: i64, now: Timestamp) -> bool {
        matches!(self.stage, RequestStage::Waiting(_))
            && self.epoch == epoch
            && now < self.accept_by
    }

    /// Whether the request still needs the row. If its standby has died, the request expires, which
    /// frees the row.
    fn occupies_row(&self, now: Timestamp) -> bool {
        match self.stage {
            RequestStage::Waiting(_) => now < self.accept_by,
            _ => now < add_delay(self.answer_by, ANSWER_RETENTION),
        }
    }
}

/// The row, with the relay's epoch and the server's time at which it was read.
#[derive(Debug)]
pub(super) struct RequestReading {
    /// The row as it was read. A later compare-and-swap expects to find it unchanged.
    pub(super) version: ExtraRowSnapshot<ForwardedRequest>,
    pub(super) epoch: i64,
    pub(super) now: Timestamp,
    /// When the query was sent, by this machine's clock.
    pub(super) began: Instant,
}

impl RequestReading {
    /// Returns the request, or `None` if the row is empty or unreadable.
    pub(super) fn request(&self) -> Option<ForwardedRequest> {
        self.version.parse().ok().flatten()
    }
}

/// What has certainly happened to a request.
enum RequestOutcome {
    /// Another request has taken the row first, so this one was not stored.
    RowTaken,
    /// The request was not accepted in time, and never runs.
    Withdrawn,
    /// The active instance has stored `result`. `version` is the row as it was read then.
    Ran { result: Result<ParkedAnswer, Failure>, version: ExtraRowSnapshot<ForwardedRequest> },
}

/// Forwards and serves the requests of one relay. Each request takes a connection of its own, so
/// that it neither waits for the monitor's samples nor delays them.
#[derive(Clone, Debug)]
pub struct RequestForwarder {
    pub(super) slot: String,
    settings: Settings,
    application_name: String,
}

impl RequestForwarder {
    pub(super) fn new(relay_name: &str, slot: &str, settings: &Settings) -> Self {
        Self {
            slot: slot.to_owned(),
            settings: settings.clone(),
            application_name: format!("pgoutbox:{relay_name} request"),
        }
    }

    /// Passes `request`, which arrived from `client` at `received_at`, to the active instance, and
    /// returns the answer. If this call is canceled, the row stays occupied until the request
    /// expires.
    ///
    /// # Errors
    ///
    /// Returns the active instance's failure, or one that says whether the request may have run.
    #[boxed]
    pub async fn forward(
        &self,
        request: &ParkedRequest,
        client: &str,
        received_at: Instant,
    ) -> Result<ParkedAnswer, Failure> {
        let request = serde_json::to_value(request)
            .map_err(|error| not_carried_out("the request cannot be stored").cause(error))?;
        loop {
            if let Some(answer) = Box::pin(self.try_forward(&request, client, received_at)).await? {
                return Ok(answer);
            }
        }
    }

    /// Returns `None` if another request takes the free row first. Fails after [`STORE_LIMIT`].
    async fn try_forward(
        &self,
        request: &Value,
        client: &str,
        received_at: Instant,
    ) -> Result<Option<ParkedAnswer>, Failure> {
        let prepared =
            timeout_at(received_at + STORE_LIMIT, Box::pin(self.wait_for_free_row())).await;
        let (session, free_row) = prepared
            .map_err(|_| {
                not_carried_out("another request is in progress, or the database is slow")
            })?
            .map_err(|failure| not_carried_out("the database is unavailable").cause(failure))?;

        let time_left = (received_at + RUN_LIMIT).saturating_duration_since(Instant::now());
        let waiting = ForwardedRequest {
            id: format!("{:032x}", rand::random::<u128>()),
            epoch: free_row.epoch,
            accept_by: add_delay(
                free_row.now,
                ACCEPT_TIMEOUT.min(time_left.saturating_sub(MIN_RUN_TIME)),
            ),
            answer_by: add_delay(free_row.now, time_left),
            stage: RequestStage::Waiting(request.clone()),
            client: Some(client.to_owned()),
        };
        let exchange = Box::pin(self.store_and_await(&session, &free_row, &waiting));
        let outcome = timeout_at(received_at + ANSWER_LIMIT, exchange)
            .await
            .map_err(|_| outcome_unknown("the active instance has not answered in time"))?
            .map_err(|failure| outcome_unknown("the answer cannot be read").cause(failure))?;

        match outcome {
            RequestOutcome::RowTaken => Ok(None),
            RequestOutcome::Withdrawn => {
                Err(not_carried_out("the active instance did not accept it in time"))
            }
            RequestOutcome::Ran { result, version } => {
                let row = self.row();
                // Empty the row. The last argument is an additional SQL condition for the write.
                let clear = Box::pin(row.replace(&session, &version, None, "true"));
                // If this fails, the row becomes free when the request expires.
                drop(timeout(CLEAR_TIMEOUT, clear).await);
                result.map(Some)
            }
        }
    }

    /// Accepts the request in `reading` for the session of `claim`, sends it to `relay`, and
    /// stores the answer. Does nothing if the request was accepted, withdrawn or replaced
    /// meanwhile.
    pub(super) async fn serve(
        &self,
        reading: RequestReading,
        claim: &EpochClaim,
        relay: &RequestSender,
    ) -> Result<(), Failure> {
        let Some(mut forwarded) = reading.request() else { return Ok(()) };
        let RequestStage::Waiting(request) =
            std::mem::replace(&mut forwarded.stage, RequestStage::Accepted)
        else {
            return Ok(());
        };

        let session = self.connect().await?;
        let row = self.row();
        let may_accept = format!(
            "clock_timestamp() < {}::timestamptz AND {}",
            literal(&forwarded.accept_by.to_string()),
            claim.lock_epoch_sql()
        );
        let accepted =
            row.replace(&session, &reading.version, Some(&forwarded), &may_accept).await?;
        let Some(accepted) = accepted else { return Ok(()) };
        sabotage::abort_if_active(Fault::DieAfterAcceptingRequest);

        // `answer_by` is by the database's clock, so convert it to a deadline on this machine's.
        let seconds_left = forwarded.answer_by.seconds_since(reading.now);
        let deadline = reading.began + Duration::from_secs_f64(seconds_left).min(RUN_LIMIT);
        let relay = relay.for_client(forwarded.client.clone());
        let outcome = match serde_json::from_value(request) {
            Ok(request) => relay.send_request_until(request, deadline).await,
            Err(_) => Err(Failure::configuration(
                "the version of the active instance does not support this request",
            )),
        };
        sabotage::abort_if_active(Fault::DieBeforeStoringAnswer);

        forwarded.stage = match outcome {
            Ok(answer) => RequestStage::Answered(answer),
            Err(failure) => {
                let ParkedError { error, fix } = ParkedError::from_failure(&failure);
                RequestStage::Failed { class: failure.class().name().to_owned(), error, fix }
            }
        };
        row.replace(&session, &accepted, Some(&forwarded), "true").await.map(drop)
    }

    pub(super) async fn connect(&self) -> Result<SqlSession, Failure> {
        Box::pin(connect(&self.settings, &self.application_name)).await
    }

    pub(super) fn row(&self) -> ExtraRow<ForwardedRequest> {
        ExtraRow::of(&self.slot)
    }

    async fn wait_for_free_row(&self) -> Result<(SqlSession, RequestReading), Failure> {
        let session = self.connect().await?;
        loop {
            let reading = self.read(&session).await?;
            if !reading.request().is_some_and(|other| other.occupies_row(reading.now)) {
                return Ok((session, reading));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stores `waiting` in place of `free_row`, and waits until its outcome is certain. An
    /// error means that the outcome is unknown.
    async fn store_and_await(
        &self,
        session: &SqlSession,
        free_row: &RequestReading,
        waiting: &ForwardedRequest,
    ) -> Result<RequestOutcome, Failure> {
        let row = self.row();
        let Some(stored) = row.replace(session, &free_row.version, Some(waiting), "true").await?
        else {
            return Ok(RequestOutcome::RowTaken);
        };
        sabotage::abort_if_active(Fault::DieAfterStoringRequest);

        loop {
            sleep(POLL_INTERVAL).await;
            let reading = self.read(session).await?;
            let Some(current) = reading.request().filter(|current| current.id == waiting.id) else {
                return Err(Failure::transient("the request is no longer stored"));
            };
            let result = match current.stage {
                RequestStage::Waiting(_) if reading.now >= waiting.accept_by => {
                    // Withdraw the request. If the row has changed meanwhile, as when the request
                    // was accepted after all, read it again.
                    if row.replace(session, &stored, None, "true").await?.is_none() {
                        continue;
                    }
                    return Ok(RequestOutcome::Withdrawn);
                }
                RequestStage::Waiting(_) | RequestStage::Accepted => continue,
                RequestStage::Answered(answer) => Ok(answer),
                RequestStage::Failed { class, error, fix } => {
                    let class = FailureClass::from_name(&class).unwrap_or(FailureClass::Definite);
                    let failure = Failure::new(class, error);
                    Err(match fix {
                        Some(fix) => failure.fix(fix),
                        None => failure,
                    })
                }
            };
            return Ok(RequestOutcome::Ran { result, version: reading.version });
        }
    }

    async fn read(&self, session: &SqlSession) -> Result<RequestReading, Failure> {
        #[derive(Deserialize)]
        struct Columns {
            request: Option<String>,
            epoch: i64,
            now_micros: i64,
        }
        let sql = format!(
            "SELECT {} AS request, epoch, {NOW_MICROS_SQL} AS now_micros
             FROM pgoutbox.relay WHERE slot = {}",
            self.row().content_sql(),
            literal(&self.slot)
        );
        let began = Instant::now();
        let Columns { request, epoch, now_micros } =
            session.fetch_one(READING, BRIEF_LOCK_WAIT, &sql).await?;
        let version = ExtraRowSnapshot::new(request.as_deref());
        Ok(RequestReading { version, epoch, now: Timestamp::from_micros(now_micros), began })
    }
}

fn add_delay(time: Timestamp, delay: Duration) -> Timestamp {
    time.plus_micros(i64::try_from(delay.as_micros()).unwrap_or(i64::MAX))
}

fn not_carried_out(reason: &str) -> Failure {
    Failure::transient(format!("the request was not carried out: {reason}"))
        .fix(format!("try again; `{STATUS}` shows the active instance"))
}

fn outcome_unknown(reason: &str) -> Failure {
    Failure::transient(format!("the outcome is unknown: {reason}"))
        .fix(format!("before you repeat the request, list the remaining events: `{PARKED_LIST}`"))
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::instances::{
        ACTIVE_ENTRY_TIMEOUT, EXCHANGE_INTERVAL, LONE_EXCHANGE_INTERVAL,
    };

    use super::*;

    /// Each step comes just after an exchange, and so waits a whole interval for the next.
    #[test]
    fn a_request_to_a_new_standby_meets_every_limit() {
        let time_for_queries = Duration::from_millis(500);

        let standby_is_listed = EXCHANGE_INTERVAL;
        let active_is_listed = standby_is_listed + LONE_EXCHANGE_INTERVAL;
        let active_is_known = active_is_listed + EXCHANGE_INTERVAL + time_for_queries;
        assert!(active_is_known <= ACTIVE_ENTRY_TIMEOUT);

        let request_is_stored = ACTIVE_ENTRY_TIMEOUT + time_for_queries;
        assert!(request_is_stored <= STORE_LIMIT);

        let request_is_accepted = STORE_LIMIT + EXCHANGE_INTERVAL + time_for_queries;
        assert!(request_is_accepted + MIN_RUN_TIME <= RUN_LIMIT);
    }
}
