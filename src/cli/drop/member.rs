//! Stops a relay of a directory before it is dropped. Its supervisor would restart it after any
//! other kind of stop.

use std::time::Duration;

use bytes::Bytes;
use pgoutbox_admin::drop::DropOptions;
use pgoutbox_admin::other_server_warning;
use pgoutbox_config::{Config, FleetMember};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::advice::{PARKED_LIST, RELOAD};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::control::ParkedError;
use pgoutbox_service::fleet_status::{FleetStatus, MemberState};

use crate::cli::endpoint::{configured_relay, fetch_status, request_failure, supervisor_url};
use crate::cli::fleet_endpoint::wait_for_fleet_status;
use crate::cli::screen::print_note;
use crate::cli::token::TokenSource;

/// How much longer than its `grace_period` a relay may take to stop.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// Returns the member that a drop with `options` removes. It is `None` outside a directory, and if
/// the options select another slot or another server.
pub(super) async fn to_be_dropped<'a>(
    config: &'a Config,
    options: &DropOptions,
) -> Option<&'a FleetMember> {
    let member = config.member.as_ref()?;
    let Some(postgres) = config.postgres() else { return Some(member) };
    if options.slot.is_some() && options.slot != postgres.source.slot {
        return None;
    }
    if let Some(url) = &options.url
        && other_server_warning(&postgres, url).await.is_some()
    {
        return None;
    }
    Some(member)
}

/// A relay that runs under a supervisor, and has proved that it uses the configured database.
pub(super) struct RunningMember {
    name: String,
    /// The relay's address, with its token.
    peer: RelayPeer,
    /// The number of undelivered events in its table of parked events.
    parked: u64,
    grace_period: Duration,
}

impl RunningMember {
    /// Returns `None` if no such relay answers at the configured address.
    pub(super) async fn find(config: &Config, member: &FleetMember) -> Option<Self> {
        let peer = configured_relay(config).ok()?;
        let (_document, status) = Box::pin(fetch_status(&peer)).await.ok()?;
        let tokens = TokenSource::of(config);
        let is_named_by_operator = false;
        let Ok(peer) = Box::pin(tokens.authorize_changes(&peer, is_named_by_operator)).await else {
            print_note(&format!(
                "the relay at `{}` is not stopped, because it has not shown that it uses the \
                 database of this configuration",
                peer.url
            ));
            return None;
        };
        let parked = status.relay.parked.events + status.relay.parked.dead;
        Some(Self { name: member.name.clone(), peer, parked, grace_period: config.grace_period })
    }

    /// Fails if the relay has parked events, which only a running relay can deliver or skip.
    pub(super) fn require_nothing_parked(&self) -> Result<(), Failure> {
        if self.parked == 0 {
            return Ok(());
        }
        let events = counted(self.parked, "parked event");
        Err(Failure::fixable(format!("relay `{}` has {events}", self.name)).fix(format!(
            "deliver them first (`{PARKED_LIST}` shows the causes), or discard them by adding \
             `--force` to this command"
        )))
    }

    /// Has the supervisor stop the relay and keep it stopped, and waits until its process is gone.
    pub(super) async fn stop(&self) -> Result<(), Failure> {
        let url = &self.peer.url;
        let response = self.peer.post_json("/stop", Bytes::from_static(b"{}")).await;
        let response = response.map_err(|error| request_failure(url, error))?;
        if !response.status().is_success() {
            let failure = match serde_json::from_slice::<ParkedError>(response.body()) {
                Ok(error) => error.into_failure(),
                Err(_) => Failure::definite(format!("`{url}/stop` returned {}", response.status())),
            };
            return Err(failure.while_doing("cannot stop the relay, so nothing was dropped"));
        }

        let supervisor = RelayPeer {
            url: supervisor_url(url).unwrap_or(url).to_owned(),
            credentials: None,
            tls: self.peer.tls.clone(),
        };
        let is_stopped = |status: &FleetStatus| {
            let mut entries = status.relays.iter().filter(|relay| relay.name == self.name);
            entries.all(|relay| matches!(relay.state, MemberState::Stopped | MemberState::Removed))
        };
        let limit = self.grace_period + STOP_MARGIN;
        let waiting = wait_for_fleet_status(&supervisor, limit, "the relay to stop", is_stopped);
        Box::pin(waiting).await.map_err(|failure| {
            failure.fix(format!("repeat this command, or start the relay again with `{RELOAD}`"))
        })?;
        print_note(&format!("relay `{}` has stopped", self.name));
        Ok(())
    }

    /// Has the supervisor undo [`Self::stop`], after a drop has failed.
    pub(super) async fn start_again(&self) {
        let response = self.peer.post_json("/start", Bytes::from_static(b"{}")).await;
        if response.is_ok_and(|response| response.status().is_success()) {
            print_note(&format!(
                "the supervisor starts relay `{}` again, if it finds its state in the database",
                self.name
            ));
        } else {
            print_note(&format!(
                "the relay was not dropped, and stays stopped; `{RELOAD}` starts it again"
            ));
        }
    }
}

/// Says what a dry run cannot show while the relay runs.
pub(super) fn announce_stop(force: bool) {
    let condition =
        if force { "" } else { ", and is dropped only if no event is then undelivered" };
    print_note(&format!("the relay is running; it would be stopped first{condition}"));
}

pub(super) fn advise_removal(member: &FleetMember) {
    // `RELOAD` would select the relay, whose file is gone by then.
    let reload = shell::command(["pgoutbox", "reload", "-c", &member.directory.to_string_lossy()]);
    print_note(&format!("now remove `{}`, and run `{reload}`", member.path().display()));
}
