//! Implements `pgoutbox reload`, which makes a running relay read its configuration file again, and
//! waits for the outcome.
//!
//! The command polls `/status`, which needs no token and so keeps answering when a reload changes
//! `http.token`. Once the attempt has an outcome, `GET /reload` adds the error, and says whether
//! the relay has read the same text as this command. [`directory`] reloads a directory of relays.

mod delivery;
mod directory;

use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use hyper::{Response, StatusCode};
use pgoutbox_config::{HttpTls, RelayAccess};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_duration;
use pgoutbox_relay::control::ParkedError;
use pgoutbox_relay::status::state::State;
use pgoutbox_service::status::{
    ReloadAccepted, ReloadOutcome, ReloadReport, ReloadStatus, StatusSnapshot,
};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use self::delivery::InstancesAfterReload;
use super::endpoint::{fetch_status, relay_at_url, request_failure, with_member_path};
use super::screen::{print, print_note};
use super::token::{TokenSource, with_token};
use super::{ConfigArgs, duration, local_connect_address, output_failure, runtime};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The way to reload a relay without its token.
const SIGNAL_FIX: &str = "run the command on the relay's host, and add `--pid` with its process \
                          ID; under systemd, run `systemctl reload pgoutbox`";

const EXAMPLES: &str = "\
The relay tests the new configuration while it keeps delivering, and keeps the current one if the test fails.
Shards on this host are reloaded in turn, until one fails. With a standby, run this on each host, on the standby's first.
An active instance keeps the stream. The command names it, and the instances that have another configuration.
For a directory, new files start a relay, changed ones reload it, and removed ones stop it. With --name, only that relay
is reloaded; if it is not running, the whole directory is.

Exit codes: 0 once the new configuration has started; 2 if it is invalid; 1 if it is refused for another reason,
if the relay's file differs from this one, if the relay has lost the stream to another configuration, or on a timeout.

Examples:
  pgoutbox reload -c orders.yaml
  pgoutbox reload -c /etc/pgoutbox/relays
  pgoutbox reload -c orders.yaml --relay http://10.0.0.7:7432
  pgoutbox reload -c orders.yaml --pid 4711";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ReloadArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// HTTP address of the relay, if it is not the file's `http.listen`
    #[arg(long = "relay", alias = "url", value_name = "URL")]
    url: Option<String>,
    /// Send SIGHUP to this relay process instead of an HTTP request; use it after changing the
    /// `http` section or the database
    #[arg(long, value_name = "PID", value_parser = parse_pid)]
    pid: Option<Pid>,
    /// Stop waiting after this timeout; the reload continues
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration)]
    timeout: Duration,
}

/// Identifies the relay's first reload attempt that reads the file after this command's request. If
/// the status already shows a later attempt, the command uses that one's outcome.
#[derive(Clone, Copy)]
enum AwaitedAttempt {
    Number(u64),
    /// The time of the SIGHUP. A signal returns no attempt number, but the relay runs on this host
    /// and so shares this command's clock.
    StartedAfter(Timestamp),
}

enum Progress {
    /// There is no outcome yet. The failure says why, and is reported on a timeout.
    Waiting(Failure),
    /// The relay runs with the new configuration, and has this status.
    Started(Box<StatusSnapshot>),
    Failed(Failure),
}

pub(super) fn run(arguments: ReloadArgs) -> Result<ExitCode, Failure> {
    let runtime = runtime()?;
    if let Some(path) = arguments.config.directory() {
        arguments.config.reject_shard_option("reload -c DIRECTORY")?;
        return runtime.block_on(Box::pin(directory::run(path, &arguments)));
    }

    let file = arguments.config.read()?;
    let access = file.parse_access(arguments.config.shard)?;
    let file_digest = file.digest();
    let tokens = TokenSource::of_access(&access);

    for url in select_urls(&arguments, &access)? {
        let peer = relay_at_url(&url, /* config */ None)?;
        let peer = RelayPeer {
            url: with_member_path(&peer.url, &access.path),
            tls: access.tls.as_ref().map_or_default(HttpTls::client_settings),
            ..peer
        };
        let url = peer.url.clone();
        if let Some(member) = arguments.config.member()?
            && runtime.block_on(directory::lacks_process(&peer, &member.name))
        {
            let name = &member.name;
            print_note(&format!("relay `{name}` is not running, so its directory is reloaded"));
            return runtime.block_on(Box::pin(directory::run(&member.directory, &arguments)));
        }

        // With `--pid`, the endpoint may be unreachable until the reload.
        let before = runtime.block_on(fetch_status(&peer));
        let was_active = before.as_ref().is_ok_and(|(_, status)| status.is_active());
        let document = before.map(|(document, _)| document);
        let request = request_reload(&peer, document, &arguments, &access, &tokens);
        let attempt = runtime.block_on(Box::pin(request))?;
        let peer = runtime.block_on(tokens.authorize_reads(peer));
        let status =
            runtime.block_on(wait_for_outcome(&peer, attempt, &file_digest, arguments.timeout))?;

        let state = &status.relay.state;
        let state_name = state.name();
        print(&format!("reloaded  the relay at {url}; its state is `{state_name}`\n"))
            .map_err(output_failure)?;
        if let State::Halted { reason, .. } | State::Blocked { reason } = state {
            print_note(reason);
        }

        let instances = runtime.block_on(Box::pin(InstancesAfterReload::observe(&peer, *status)));
        print(&instances.describe()).map_err(output_failure)?;
        // The command fails if this instance has lost the stream to one that may lack the new
        // configuration.
        if was_active {
            instances.require_new_configuration(&url)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the URL of each process to reload.
fn select_urls(arguments: &ReloadArgs, access: &RelayAccess) -> Result<Vec<String>, Failure> {
    if let Some(url) = &arguments.url {
        return Ok(vec![url.clone()]);
    }
    if access.addresses.is_empty() {
        return Err(Failure::configuration("cannot query the relay: `http.listen` is `off`")
            .fix("send SIGHUP to the relay, and read the outcome in its log"));
    }
    if arguments.pid.is_some() && access.addresses.len() > 1 {
        return Err(Failure::configuration(
            "`--pid` names one process, but there are several shards",
        )
        .fix("add `--shard` with the index of that process"));
    }

    let scheme = if access.tls.is_some() { "https" } else { "http" };
    let addresses = access.addresses.iter().copied().map(local_connect_address);
    Ok(addresses.map(|address| format!("{scheme}://{address}")).collect())
}

/// Asks the relay to reload. `status` is the result of requesting `/status` just before.
async fn request_reload(
    peer: &RelayPeer,
    status: Result<Value, Failure>,
    arguments: &ReloadArgs,
    access: &RelayAccess,
    tokens: &TokenSource,
) -> Result<AwaitedAttempt, Failure> {
    if let Some(pid) = arguments.pid {
        let now = Timestamp::now();
        send_reload_signal(pid)?;
        return Ok(AwaitedAttempt::StartedAfter(now));
    }

    let url = &peer.url;
    let document = status.map_err(|failure| {
        failure.fix(
            "check that the relay is running at this address; if you have changed `http.listen` or \
             `http.tls`, add `--pid` with the relay's process ID",
        )
    })?;
    if arguments.url.is_none() {
        refuse_other_relay(url, &document, access)?;
    }
    require_reload_status(url, &document)?;

    let is_named_by_operator = arguments.url.is_some();
    let authorized = tokens.authorize_changes(peer, is_named_by_operator).await;
    let peer = authorized.map_err(with_signal_fix)?;
    let post = async |peer: &RelayPeer| {
        let response = peer.post_json("/reload", Bytes::from_static(b"{}")).await;
        response.map_err(|error| request_failure(url, error))
    };
    let mut response = post(&peer).await?;
    // Until the reload that adds `http.token`, the relay demands its stored token.
    if response.status() == StatusCode::UNAUTHORIZED
        && let Ok(Some(stored)) = tokens.read_stored().await
    {
        response = post(&with_token(peer, Some(stored.secret))).await?;
    }
    if response.status() == StatusCode::UNAUTHORIZED {
        let message = match access.token {
            Some(_) => format!("the relay at `{url}` has a different `http.token` than the file"),
            None => format!("the relay at `{url}` needs an `http.token`, which the file lacks"),
        };
        return Err(Failure::definite(message).fix(SIGNAL_FIX));
    }
    let accepted: ReloadAccepted = parse_response(url, &response)?;
    Ok(AwaitedAttempt::Number(accepted.attempt))
}

fn send_reload_signal(pid: Pid) -> Result<(), Failure> {
    kill_process(pid, Signal::HUP).map_err(|error| {
        Failure::definite(format!("cannot send SIGHUP to process {}", pid.as_raw_nonzero()))
            .cause(error)
            .fix("check the process ID, and run the command as the relay's user or as root")
    })
}

/// Adds the way to reload without the token to a `failure` to get it.
fn with_signal_fix(failure: Failure) -> Failure {
    let fix = match failure.known_fix() {
        _ if failure.class() == FailureClass::Transient => format!(
            "if the database is down, wait for it or restart the relay, because a reload tests the \
             database too; otherwise {SIGNAL_FIX}"
        ),
        Some(other_fix) => format!("{SIGNAL_FIX}; or {other_fix}"),
        None => SIGNAL_FIX.to_owned(),
    };
    failure.fix(fix)
}

/// Fails if `status` identifies another relay than the file does. All relays listen on the same
/// port by default.
fn refuse_other_relay(url: &str, status: &Value, access: &RelayAccess) -> Result<(), Failure> {
    for (property, pointer, expected) in [
        ("name", "/name", &access.name),
        ("slot", "/source/slot", &access.slot),
        ("group", "/group", &access.group),
    ] {
        if let Some(expected) = expected.as_deref()
            && let Some(actual) = status.pointer(pointer).and_then(Value::as_str)
            && actual != expected
        {
            let message = format!(
                "the relay at `{url}` has {property} `{actual}`, but the file has `{expected}`"
            );
            let fix = if property == "name" {
                "if it is the right relay, restart it; a reload cannot change `name`".to_owned()
            } else {
                format!("if it is the right relay, add `--relay {url}`")
            };
            return Err(Failure::fixable(message).fix(fix));
        }
    }
    Ok(())
}

/// Fails if `status` comes from a version that does not report its reloads.
fn require_reload_status(url: &str, status: &Value) -> Result<(), Failure> {
    if status.get("reload").is_some() {
        return Ok(());
    }
    Err(Failure::definite(format!("the relay at `{url}` is too old to report on a reload"))
        .fix("send SIGHUP to the relay, and read the outcome in its log"))
}

/// Polls for up to `limit`, and returns the status with which the relay has started with the new
/// configuration.
async fn wait_for_outcome(
    peer: &RelayPeer,
    attempt: AwaitedAttempt,
    file_digest: &str,
    limit: Duration,
) -> Result<Box<StatusSnapshot>, Failure> {
    let mut obstacle = Failure::transient(format!("the relay at `{}` is not responding", peer.url));
    let poll_until_done = Box::pin(async {
        loop {
            match poll_progress(peer, attempt, file_digest).await {
                Progress::Started(status) => return Ok(status),
                Progress::Failed(failure) => return Err(failure),
                Progress::Waiting(reason) => obstacle = reason,
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    if let Ok(outcome) = timeout(limit, poll_until_done).await {
        return outcome;
    }
    let message = format!("timed out after {}: {obstacle}", show_duration(limit));
    Err(Failure::transient(message).fix("read the outcome in the relay's log"))
}

async fn poll_progress(peer: &RelayPeer, attempt: AwaitedAttempt, file_digest: &str) -> Progress {
    let url = &peer.url;
    let waiting =
        |what: &str| Progress::Waiting(Failure::transient(format!("the relay at `{url}` {what}")));

    // If the reload changes `http.listen` or `http.tls`, the endpoint is unreachable until it has
    // been applied.
    let (document, status) = match fetch_status(peer).await {
        Ok(answer) => answer,
        Err(failure) => return Progress::Waiting(failure),
    };
    if let Err(failure) = require_reload_status(url, &document) {
        return Progress::Failed(failure);
    }

    let reload = status.reload;
    let has_begun = match attempt {
        AwaitedAttempt::Number(number) => reload.attempt >= number,
        AwaitedAttempt::StartedAfter(signal) => reload.started_at.is_some_and(|at| at >= signal),
    };
    if !has_begun {
        return waiting("has not begun to reload");
    }
    if reload.outcome == Some(ReloadOutcome::Pending) {
        return waiting("is still testing the configuration, or finishing its in-flight events");
    }

    let is_applied = reload.outcome == Some(ReloadOutcome::Applied);
    let response = match peer.get(&format!("/reload?sha256={file_digest}")).await {
        Ok(response) => response,
        Err(error) => return Progress::Waiting(request_failure(url, error)),
    };
    let report: ReloadReport = match parse_response(url, &response) {
        Ok(report) => report,
        Err(failure) if is_applied && response.status() != StatusCode::UNAUTHORIZED => {
            let context = "the relay has reloaded, but its file cannot be compared with this one";
            return Progress::Failed(failure.while_doing(context));
        }
        // Without the token, only the public part of the outcome is known. The database may be
        // down, and a relay that has refused the reload still requires its previous token.
        Err(_) => ReloadReport { status: reload, ..ReloadReport::default() },
    };
    if report.status != reload {
        return waiting("has begun another reload");
    }
    if report.is_same_file == Some(false) {
        return Progress::Failed(different_file_failure(url, is_applied));
    }
    if !is_applied {
        return Progress::Failed(refusal_failure(url, report));
    }

    match &status.relay.state {
        State::Starting { reason } | State::Stopping { reason } => {
            waiting(&format!("has applied the configuration, but is not delivering: {reason}"))
        }
        _ => Progress::Started(Box::new(status)),
    }
}

fn different_file_failure(url: &str, is_applied: bool) -> Failure {
    let verb = if is_applied { "applied" } else { "refused" };
    Failure::fixable(format!("the relay at `{url}` has {verb} a file that differs from this one"))
        .fix("update the relay's file, or wait until its ConfigMap is updated, and reload again")
}

/// Describes a refused reload. The failure's class selects the exit code.
fn refusal_failure(url: &str, report: ReloadReport) -> Failure {
    let ReloadStatus { outcome, line, .. } = report.status;
    let cause = match (report.error, line) {
        (Some(error), _) => error,
        (None, Some(line)) => format!("line {line} is invalid; the relay's log has the error"),
        (None, None) => "the relay's log has the error".to_owned(),
    };
    let is_invalid = outcome == Some(ReloadOutcome::Invalid);
    let class = if is_invalid { FailureClass::Configuration } else { FailureClass::Fixable };
    Failure::new(class, format!("the relay at `{url}` keeps its current configuration: {cause}"))
        .fix(report.fix.unwrap_or_else(|| "correct the error, and reload again".to_owned()))
}

/// Parses a successful response from `/reload`, or returns the error that the relay has sent
/// instead.
fn parse_response<T: DeserializeOwned>(
    url: &str,
    response: &Response<Bytes>,
) -> Result<T, Failure> {
    let invalid_response = |error: serde_json::Error| {
        Failure::definite(format!("invalid response from `{url}/reload`")).cause(error)
    };
    if response.status().is_success() {
        return serde_json::from_slice(response.body()).map_err(invalid_response);
    }
    // Despite its name, `ParkedError` is also the body of a failed request to `/reload`.
    let error: ParkedError = serde_json::from_slice(response.body()).map_err(invalid_response)?;
    Err(error.into_failure())
}

/// Parses the value of `--pid`. It must be positive, because any other number would signal a whole
/// group of processes.
fn parse_pid(text: &str) -> Result<Pid, &'static str> {
    let number = text.parse::<i32>().ok().filter(|number| *number > 0);
    number.and_then(Pid::from_raw).ok_or("expected a process ID")
}
