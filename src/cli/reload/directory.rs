//! Implements `pgoutbox reload` for a directory, which makes its supervisor apply the files, and
//! waits for the outcome.
//!
//! The request needs the token in `_fleet.yaml`, or that of any running relay. The supervisor's
//! status does not say why a file is invalid, so the command reads the files for that.

use std::path::Path;
use std::process::ExitCode;

use bytes::Bytes;
use hyper::StatusCode;
use pgoutbox_config::{ConfigFile, FLEET_FILE, FleetConfig, FleetDirectory, FleetMember, Secret};
use pgoutbox_net::http_client::{RelayPeer, encode_url_component};
use pgoutbox_primitives::advice;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_service::fleet_status::{FleetProblem, FleetStatus, MemberState, MemberStatus};
use pgoutbox_service::status::ReloadAccepted;
use tokio::time::{Instant, sleep, timeout};

use super::{ReloadArgs, parse_response, send_reload_signal};
use crate::cli::endpoint::{fetch_status, member_path, request_failure, supervisor_url};
use crate::cli::fleet_endpoint::{
    fetch_fleet_status, is_of_directory, supervisor_peer, wait_for_fleet_status,
};
use crate::cli::screen::print_line;
use crate::cli::token::{PROOF_RETRY_DELAY, PROOF_TIMEOUT, TokenSource, with_token};
use crate::cli::{output_failure, print_failure};

/// The way to reload a directory without a token.
const SIGNAL_FIX: &str = "run the command on the relays' host, and add `--pid` with the process ID \
                          of `pgoutbox run`; under systemd, run `systemctl reload pgoutbox-fleet`";

pub(super) async fn run(directory: &Path, arguments: &ReloadArgs) -> Result<ExitCode, Failure> {
    advice::set_config_file(directory);
    let config = FleetConfig::load(directory)?;
    let url = arguments.url.as_deref().map(|url| url.trim_end_matches('/'));
    let peer = supervisor_peer(&config, url.map(|url| supervisor_url(url).unwrap_or(url)))?;
    let (_document, before) = fetch_fleet_status(&peer).await?;

    let scan = if let Some(pid) = arguments.pid {
        send_reload_signal(pid)?;
        before.scan.started.saturating_add(1)
    } else {
        let is_named_by_operator = url.is_some();
        let is_recognized = is_named_by_operator || is_of_directory(&before, directory);
        let request = ScanRequest { peer: &peer, directory, status: &before };
        let sending = Box::pin(request.send(config.http_token.as_ref(), is_recognized));
        timeout(arguments.timeout, sending).await.unwrap_or_else(|_| {
            Err(Failure::transient("timed out before the reload was accepted").fix(SIGNAL_FIX))
        })?
    };

    let is_settled = |status: &FleetStatus| status.scan.settled >= scan;
    let awaited = "the directory to be applied";
    let status = wait_for_fleet_status(&peer, arguments.timeout, awaited, is_settled).await?;
    report(&peer.url, directory, &status)
}

/// Returns whether the supervisor that forwards to `relay` answers, and runs no process for the
/// relay `name`. Only a reload of the directory starts one.
pub(super) async fn lacks_process(relay: &RelayPeer, name: &str) -> bool {
    let Some(url) = supervisor_url(&relay.url) else { return false };
    let supervisor = RelayPeer { url: url.to_owned(), ..relay.clone() };
    let Ok((_document, status)) = fetch_fleet_status(&supervisor).await else { return false };
    !status.relays.iter().any(|it| it.name == name && it.pid.is_some())
}

/// A request that the supervisor at `peer`, which has answered with `status`, apply its files.
struct ScanRequest<'a> {
    peer: &'a RelayPeer,
    /// The files as this command sees them.
    directory: &'a Path,
    status: &'a FleetStatus,
}

impl ScanRequest<'_> {
    /// Sends the request, and returns the number of the scan. `fleet_token` is the token in
    /// `_fleet.yaml`. Unless the supervisor `is_recognized`, one of its relays must first prove
    /// that it is the right one.
    async fn send(
        &self,
        fleet_token: Option<&Secret>,
        is_recognized: bool,
    ) -> Result<u64, Failure> {
        if is_recognized
            && let Some(token) = fleet_token
            && let Some(scan) = self.post("/reload", token).await?
        {
            return Ok(scan);
        }

        let found = self.find_proven_token().await;
        let (name, stored_token) = found.map_err(|failure| {
            failure.while_doing("nothing was reloaded, for lack of a token").fix(SIGNAL_FIX)
        })?;
        // Until the reload that adds `http.token`, the relays demand their stored tokens.
        let path = format!("/reload?relay={}", encode_url_component(name));
        for token in fleet_token.into_iter().chain([&stored_token]) {
            if let Some(scan) = self.post(&path, token).await? {
                return Ok(scan);
            }
        }
        let url = &self.peer.url;
        let message =
            format!("the relays at `{url}` have another `http.token` than `{FLEET_FILE}`");
        Err(Failure::definite(message).fix(SIGNAL_FIX))
    }

    /// Returns the number of the scan, or `None` if `token` is rejected.
    async fn post(&self, path: &str, token: &Secret) -> Result<Option<u64>, Failure> {
        let url = &self.peer.url;
        let peer = with_token(self.peer.clone(), Some(token.clone()));
        let response = peer.post_json(path, Bytes::from_static(b"{}")).await;
        let response = response.map_err(|error| request_failure(url, error))?;
        if response.status() == StatusCode::UNAUTHORIZED {
            return Ok(None);
        }
        let accepted: ReloadAccepted = parse_response(url, &response)?;
        Ok(Some(accepted.attempt))
    }

    /// Returns the name and the stored token of a relay that proves that it uses the database of
    /// its file. If none does, the failure is that of the last relay.
    async fn find_proven_token(&self) -> Result<(&str, Secret), Failure> {
        // The worst relays come first, and their databases are the most likely to be down.
        let healthiest_first = self.status.relays.iter().rev();
        let running = Vec::from_iter(healthiest_first.filter(|it| it.pid.is_some()));
        let deadline = Instant::now() + PROOF_TIMEOUT;
        let mut failure = Failure::fixable("no relay is running");
        loop {
            for relay in &running {
                match Box::pin(self.proven_token_of(&relay.name)).await {
                    Ok(token) => return Ok((relay.name.as_str(), token)),
                    Err(error) => failure = error.while_doing(&format!("relay `{}`", relay.name)),
                }
            }
            if running.is_empty() || Instant::now() >= deadline {
                return Err(failure);
            }
            sleep(PROOF_RETRY_DELAY).await;
        }
    }

    async fn proven_token_of(&self, name: &str) -> Result<Secret, Failure> {
        let file = ConfigFile::read_member(&FleetMember::new(self.directory, name)?)?;
        let tokens = TokenSource::of_access(&file.parse_access(/* shard_flag */ None)?);
        let url = format!("{}{}", self.peer.url, member_path(name));
        let (_document, status) = fetch_status(&RelayPeer { url, ..self.peer.clone() }).await?;
        tokens.stored_token_for(&status).await
    }
}

/// Prints the outcome that `status` reports, and returns the exit code.
fn report(url: &str, directory: &Path, status: &FleetStatus) -> Result<ExitCode, Failure> {
    if let Some(problem) = &status.problem {
        return Err(refusal(problem).while_doing("the directory was not applied"));
    }

    let count = counted(status.relays.len() as u64, "relay");
    print_line(&format!("reloaded  the directory at {url}; it has {count}"))
        .map_err(output_failure)?;
    for MemberStatus { name, problem, .. } in &status.relays {
        let Some(FleetProblem { severity, cause, .. }) = problem else { continue };
        print_line(&format!("{:9} {name}: {cause}", severity.name())).map_err(output_failure)?;
    }

    let was_refused =
        |relay: &&MemberStatus| relay.is_file_refused || relay.state == MemberState::Refused;
    let refused = Vec::from_iter(status.relays.iter().filter(was_refused));
    if refused.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }

    // Only the errors of refused files count, because this process may lack the others' secrets.
    let fleet = FleetDirectory::read(directory)?;
    let mut errors = fleet.conflicts();
    for entry in fleet.entries {
        if let Err(failure) = entry.loaded {
            errors.insert(entry.member.name, failure);
        }
    }
    for relay in &refused {
        let error = errors.get(&relay.name).cloned();
        let failure = error.unwrap_or_else(|| {
            let check = advice::CHECK.for_member(directory, &relay.name);
            Failure::fixable("the log of the relays has the error")
                .fix(format!("`{check}` may show it too; correct it, and reload again"))
        });
        print_failure(&failure.while_doing(&format!("relay `{}` was refused", relay.name)));
    }
    let has_invalid_file = refused.iter().any(|relay| errors.contains_key(&relay.name));
    Ok(ExitCode::from(if has_invalid_file { 2 } else { 1 }))
}

fn refusal(FleetProblem { cause, fix, .. }: &FleetProblem) -> Failure {
    let fix = fix.as_deref().unwrap_or("read the error in the log of the relays");
    Failure::fixable(cause.as_str()).fix(fix)
}
