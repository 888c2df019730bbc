//! Handles `POST /resend`, `POST /resend/cancel` and `GET /resend` with the code of `pgoutbox
//! resend`.
//!
//! Counting the events can outlast an HTTP connection, so a request runs in the background, and the
//! client polls for its outcome. A request covers all shards, and a standby accepts it too, because
//! each active relay finds the stored resend itself.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(feature = "cassandra")]
use pgoutbox_admin::cassandra::GroupResends;
use pgoutbox_admin::resend::{ResendJobs, ResendOptions, ResendPlan, ResendStore, is_no_resend};
use pgoutbox_config::{Config, SourceConfig, unquoted_table_name};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::{ParkedError, ParkedRequest};
use pgoutbox_report::resend::ResendStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::EndpointState;
use super::command::run_command;
use super::operator::operator_name;
use super::trace::LOOKUP_TIMEOUT;
use crate::status::{Status, Tone};

/// The time limit of counting, so that a request that hangs cannot block later ones.
const COUNT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const MAX_LISTED_DESTINATIONS: usize = 50;

/// The options of `pgoutbox resend`, except those that redirect events to another destination, with
/// which a client could divert payloads.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ResendBody {
    ids: Vec<String>,
    key: Option<String>,
    table: Option<String>,
    event_type: Option<String>,
    aggregate_type: Option<String>,
    since: Option<String>,
    until: Option<String>,
    all: bool,
    /// Whether to resend only the selected events, as `--only` does. By default, the later events
    /// of their keys are resent too, so that each key's newest event arrives last.
    only: bool,
    /// The most events to resend per second.
    rate: Option<NonZeroU32>,
    dry_run: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct CancelBody {
    /// Whether to stop at once, even if that leaves keys incomplete.
    force: bool,
    /// If set, the request is refused unless the latest resend was requested at this time.
    requested_at: Option<Timestamp>,
}

/// The latest `POST /resend` that this endpoint has accepted, if any.
pub(super) type LatestResendRequest = Arc<Mutex<Option<ResendRequestReport>>>;

#[derive(Clone, Debug, Serialize)]
pub(super) struct ResendRequestReport {
    /// Requests are numbered from 1, so that a client can recognize its own.
    number: u64,
    state: ResendRequestState,
    plan: Option<Value>,
    /// Why the request has failed. A [`ParkedError`] can describe any failure.
    error: Option<ParkedError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ResendRequestState {
    Counting,
    /// A dry run has finished.
    Planned,
    /// The resend is stored, and the relay carries it out.
    Started,
    Failed,
}

/// What a request does with the backend's stored resends.
enum ResendAction {
    /// Counts the selected events, and then stores the resend unless `is_dry_run` is set.
    Plan {
        options: Box<ResendOptions>,
        is_dry_run: bool,
    },
    Cancel(CancelBody),
    ReadProgress,
}

impl ResendBody {
    /// Requires a filter or `all`, but not both, as the command does. `table` does not count as a
    /// filter.
    fn into_options(self) -> Result<ResendOptions, Failure> {
        let filters = [&self.key, &self.event_type, &self.aggregate_type, &self.since, &self.until];
        let has_filter = !self.ids.is_empty() || filters.into_iter().any(Option::is_some);
        if has_filter == self.all {
            return Err(invalid_selection());
        }
        Ok(ResendOptions {
            ids: self.ids,
            key: self.key,
            table: self.table.as_deref().map(unquoted_table_name),
            event_type: self.event_type,
            aggregate_type: self.aggregate_type,
            since: self.since,
            until: self.until,
            all: self.all,
            only: self.only,
            rate: self.rate.map(NonZeroU32::get),
            ..ResendOptions::default()
        })
    }
}

/// Begins to count the selected events, and returns the request's number. Unless it is a dry run,
/// the resend then starts.
pub(super) fn start(
    body: ResendBody,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Result<Value, Failure> {
    let is_dry_run = body.dry_run;
    let action = ResendAction::Plan { options: Box::new(body.into_options()?), is_dry_run };

    let mut report = register_request(&endpoint.resend_request)?;
    let answer = json!({"number": report.number});
    let latest = Arc::clone(&endpoint.resend_request);
    let current_status = endpoint.status.clone();
    let config = Arc::clone(&endpoint.status.borrow().config);
    tokio::spawn(async move {
        match run(action, config, COUNT_TIMEOUT).await {
            Ok(plan) => {
                if is_dry_run {
                    report.state = ResendRequestState::Planned;
                } else {
                    report.state = ResendRequestState::Started;
                    log_action(&current_status, peer, "requested a resend");
                }
                report.plan = Some(plan);
            }
            Err(failure) => {
                report.state = ResendRequestState::Failed;
                report.error = Some(ParkedError::from_failure(&failure));
            }
        }
        *latest.lock() = Some(report);
        // Even a request that has failed may have committed its resend.
        if !is_dry_run {
            wake_relay(current_status).await;
        }
    });
    Ok(answer)
}

pub(super) async fn cancel(
    body: CancelBody,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Result<Value, Failure> {
    let config = Arc::clone(&endpoint.status.borrow().config);
    let was_counting = endpoint.resend_request.lock().as_ref().is_some_and(is_counting);
    match run(ResendAction::Cancel(body), config, LOOKUP_TIMEOUT).await {
        Ok(answer) => {
            log_action(&endpoint.status, peer, "canceled the resend");
            tokio::spawn(wake_relay(endpoint.status.clone()));
            Ok(answer)
        }
        // The request that is being counted may yet start a resend, so the answer must not say that
        // there is none.
        Err(failure) if was_counting && is_no_resend(&failure) => Err(still_counting()),
        Err(failure) => Err(failure),
    }
}

/// Returns the latest request to this endpoint, and the progress of the latest resend, wherever
/// that was requested.
pub(super) async fn progress(endpoint: &EndpointState) -> Result<Value, Failure> {
    let config = Arc::clone(&endpoint.status.borrow().config);
    // The request is read first, so that a started request never appears with the progress of an
    // earlier resend.
    let request = endpoint.resend_request.lock().clone();
    // Lookups run one at a time, because each opens a database connection.
    let _guard = endpoint.lookup_lock.lock().await;
    let resend = run(ResendAction::ReadProgress, config, LOOKUP_TIMEOUT).await?;
    Ok(json!({"request": request, "resend": resend}))
}

/// Makes a new request the latest one. Only one may count at a time, because counting can scan the
/// whole outbox.
fn register_request(latest: &LatestResendRequest) -> Result<ResendRequestReport, Failure> {
    let mut latest = latest.lock();
    if latest.as_ref().is_some_and(is_counting) {
        return Err(still_counting());
    }
    let number = latest.as_ref().map_or(1, |previous| previous.number + 1);
    let report = ResendRequestReport {
        number,
        state: ResendRequestState::Counting,
        plan: None,
        error: None,
    };
    *latest = Some(report.clone());
    Ok(report)
}

fn is_counting(request: &ResendRequestReport) -> bool {
    request.state == ResendRequestState::Counting
}

fn log_action(status: &watch::Receiver<Status>, peer: IpAddr, action: &str) {
    let text = format!("{} {action}", operator_name(None, peer));
    status.borrow().journal.log_activity(Tone::Plain, text);
}

/// Makes this process's relay read the stored resend now, instead of at its next periodic check.
async fn wake_relay(current_status: watch::Receiver<Status>) {
    let status = current_status.borrow().clone();
    if let Err(failure) = status.requests.send_request(ParkedRequest::Resend).await {
        log::debug!(%failure, "the resend waits for the active relay's next check");
    }
}

/// Connects to the configured backend, and carries out `action`.
async fn run(
    action: ResendAction,
    config: Arc<Config>,
    time_limit: Duration,
) -> Result<Value, Failure> {
    let command = move || async move {
        // The `--shard` with which this process was started must not narrow the request.
        let config = Config { shard_flag: None, ..Config::clone(&config) };
        match &config.source {
            SourceConfig::Postgres(source) => {
                let jobs = Box::pin(ResendJobs::open(&config.for_postgres(source))).await?;
                Box::pin(execute(action, &jobs, &config)).await
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                let jobs = Box::pin(GroupResends::open(&config, source)).await?;
                Box::pin(execute(action, &jobs, &config)).await
            }
        }
    };
    run_command(time_limit, command).await
}

async fn execute(
    action: ResendAction,
    jobs: &impl ResendStore,
    config: &Config,
) -> Result<Value, Failure> {
    match action {
        ResendAction::Plan { options, is_dry_run } => {
            let plan = jobs.plan(&options).await?.ok_or_else(invalid_selection)?;
            if plan.forecast.sendable == 0 {
                return Err(nothing_sendable(&plan));
            }
            if !is_dry_run {
                jobs.apply(&plan.request).await?;
            }
            Ok(describe_plan(&plan, config))
        }
        ResendAction::Cancel(CancelBody { force, requested_at }) => {
            if let Some(seen) = requested_at
                && jobs.latest().await?.requested_at != seen
            {
                return Err(another_resend());
            }
            let note = jobs.cancel(force).await?;
            Ok(json!({"note": note}))
        }
        ResendAction::ReadProgress => match jobs.latest().await {
            Ok(resend) => Ok(describe_progress(&resend)),
            Err(failure) if is_no_resend(&failure) => Ok(Value::Null),
            Err(failure) => Err(failure),
        },
    }
}

fn describe_plan<R>(plan: &ResendPlan<R>, config: &Config) -> Value {
    let forecast = &plan.forecast;
    let mut destinations = Vec::new();
    for count in forecast.destinations().iter().take(MAX_LISTED_DESTINATIONS) {
        let sink = config.sinks.get(usize::from(count.sink.0)).map(|(name, _)| name);
        destinations.push(
            json!({"sink": sink, "destination": count.routed.name(), "events": count.events}),
        );
    }
    json!({
        "events": plan.events,
        "keys": plan.keys,
        "sendable": forecast.sendable,
        "parked": forecast.parked,
        "skipped": forecast.skipped,
        "dead": forecast.dead,
        "unrouted": forecast.unrouted,
        "uncertain": forecast.uncertain,
        "later_events": forecast.later_events,
        "destinations": destinations,
        "notes": plan.notes,
    })
}

fn describe_progress(resend: &ResendStatus) -> Value {
    let progress = &resend.progress;
    let state = match progress.ended_at {
        None if resend.is_canceled => "canceling",
        None => "running",
        Some(_) if resend.is_canceled => "canceled",
        Some(_) => "done",
    };
    json!({
        "state": state,
        "requested_at": resend.requested_at,
        // A resend also repeats the events that are written to its keys while it runs, so it can
        // exceed its plan.
        "events": resend.events.max(progress.sent),
        "sent": progress.sent,
        "not_sent": progress.not_sent,
        "reasons": progress.refused,
        "omitted_keys": progress.left_out,
        "incomplete_keys": progress.stopped,
        "waiting_for": progress.waits,
        "ended_at": progress.ended_at,
    })
}

fn nothing_sendable<R>(plan: &ResendPlan<R>) -> Failure {
    let failure = if plan.forecast.parked > 0 {
        Failure::fixable("their keys have parked events")
            .fix("retry or skip the parked events, and then resend their keys")
    } else if let Some(fix) = plan.forecast.fix_for_set_aside_events() {
        Failure::fixable("a resend leaves out skipped and dead events").fix(fix)
    } else {
        Failure::fixable("no route delivers them")
            .fix("add a route for the events, reload the relay, and resend them")
    };
    failure.while_doing("the selected events cannot be resent")
}

fn invalid_selection() -> Failure {
    Failure::configuration("a resend needs either a filter or `all`")
        .fix("filter by `ids`, `key`, `event_type`, `aggregate_type`, `since` or `until`, or set only `all`")
}

fn still_counting() -> Failure {
    Failure::definite("the events of an earlier resend request are still being counted")
        .fix("repeat this request when the count has finished")
}

fn another_resend() -> Failure {
    Failure::definite(
        "nothing was canceled, because another resend has followed the one that you saw",
    )
    .fix("look at its progress, and decide again")
}
