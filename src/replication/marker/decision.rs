//! What slot and marker together mean (docs/guarantees.md, 12 and 13).

use super::rollback::PROBE_TIMELINE;
use super::{Marker, Server, Unsent, read, server};
use crate::config::SourceConfig;
use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::postgres::SqlSession;
use crate::replication::slot::SlotInfo;

/// What slot and marker together mean.
#[derive(Clone, Debug)]
pub enum Decision {
    Run,
    /// Go on, and write the marker: the cluster was promoted, and the slot came along.
    RunOnNewTimeline,
    /// Go on, and write the marker: `pg_upgrade` made another system of it, and carried the slot over.
    RunUpgraded,
    /// Another client made the slot: write a marker for it, report it, go on.
    Adopt,
    /// The relay has polled its tables so far: it makes the slot once it has read them up to there.
    RunFromTables,
    /// There is no slot, and never was.
    NeverMade(Failure),
    Stop(Mismatch, Failure),
}

/// Why the relay must not run with this slot and marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The marker is of another system.
    OtherSystem,
    /// The slot existed, and no longer does.
    Gone,
    /// It stands where the relay never was: another one was made under its name.
    Strange,
}

/// What the slot `name` means together with its marker, which comes along if there is one; `found` is the
/// slot, if it exists.
pub async fn judge(
    session: &SqlSession,
    name: &str,
    source: &SourceConfig,
    found: Option<&SlotInfo>,
) -> Result<(Decision, Option<Marker>), Failure> {
    let server = server(session).await?;
    let Some(marker) = read(session, name).await? else {
        let decision = match found {
            Some(_) => Decision::Adopt,
            None => Decision::NeverMade(
                Failure::fixable(format!("slot `{name}` does not exist and was never created"))
                    .fix("create it with `pgoutbox init`, or start with `pgoutbox run --init`"),
            ),
        };
        return Ok((decision, None));
    };
    let decision = match decide(&marker, found, &server) {
        Ok(decision) => decision,
        Err(mismatch) => {
            let failure = refusal(session, name, source, mismatch, &marker, found).await?;
            Decision::Stop(mismatch, failure)
        }
    };
    Ok((decision, Some(marker)))
}

fn decide(marker: &Marker, slot: Option<&SlotInfo>, server: &Server) -> Result<Decision, Mismatch> {
    if marker.system_identifier != server.system_identifier {
        let is_upgraded = marker.home.is_some() && marker.home == server.home;
        return match slot {
            Some(_) if is_upgraded => Ok(Decision::RunUpgraded),
            None if is_upgraded && marker.polls => Ok(Decision::RunFromTables),
            None if is_upgraded => Err(Mismatch::Gone),
            _ => Err(Mismatch::OtherSystem),
        };
    }
    if marker.polls {
        return Ok(Decision::RunFromTables);
    }
    let slot = slot.ok_or(Mismatch::Gone)?;
    if marker.limit.is_some_and(|limit| slot.confirmed_flush_lsn > Some(limit)) {
        return Err(Mismatch::Strange);
    }
    let is_current = [server.timeline, PROBE_TIMELINE].contains(&marker.timeline);
    Ok(if is_current { Decision::Run } else { Decision::RunOnNewTimeline })
}

/// Why the relay does not run, what may be missing, and the fix.
pub async fn refusal(
    session: &SqlSession,
    name: &str,
    source: &SourceConfig,
    mismatch: Mismatch,
    marker: &Marker,
    found: Option<&SlotInfo>,
) -> Result<Failure, Failure> {
    let server = server(session).await?;
    // What was published by another server says nothing about the rows of this one.
    let known = (mismatch != Mismatch::OtherSystem).then_some(marker);
    let unsent = Unsent::count(session, source, known).await?;
    let Marker { system_identifier, timeline, created_lsn, limit, .. } = marker;
    let timeline = if *timeline == PROBE_TIMELINE { &server.timeline } else { timeline };
    let fix = unsent.fix();
    Ok(match mismatch {
        Mismatch::OtherSystem => Failure::definite(format!(
            "slot `{name}` was created on system {system_identifier}, but this is system {}: a \
             copy of the database or a different server; {unsent}",
            server.system_identifier
        ))
        .fix(format!("connect to the original server; to continue on this one: {fix}")),
        Mismatch::Gone => {
            let made = match &marker.created_at {
                Some(time) => format!("created at {time}, position {created_lsn},"),
                None => format!("adopted at position {created_lsn}"),
            };
            let now = match *timeline == server.timeline {
                true => String::new(),
                false => format!(", and the current timeline is {}", server.timeline),
            };
            Failure::definite(format!(
                "slot `{name}` no longer exists: it was {made} on timeline {timeline} of system \
                 {system_identifier}{now}; {unsent}"
            ))
            .fix(fix)
        }
        Mismatch::Strange => {
            let position = found.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default();
            let why = match limit {
                None | Some(Lsn::ZERO) => "the original slot was dropped".to_owned(),
                Some(limit) => format!(
                    "it starts at {position}, but the relay confirmed nothing past {limit} \
                     (unless it could not update `pgoutbox.relay` before it stopped)"
                ),
            };
            Failure::definite(format!(
                "slot `{name}` is not the slot that this relay last read: {why}; {unsent}"
            ))
            .fix(fix)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker() -> Marker {
        Marker {
            system_identifier: "71".to_owned(),
            timeline: 3,
            created_lsn: Lsn::new(10),
            created_at: Some("2026-11-29 10:00:00+00".to_owned()),
            limit: Some(Lsn::new(20)),
            published: None,
            home: Some(7),
            polls: false,
        }
    }

    fn server(system_identifier: &str, timeline: u32) -> Server {
        Server { system_identifier: system_identifier.to_owned(), timeline, home: Some(8) }
    }

    fn slot_at(position: u64) -> SlotInfo {
        SlotInfo { confirmed_flush_lsn: Some(Lsn::new(position)), ..SlotInfo::default() }
    }

    #[test]
    fn slot_and_marker_run_up_to_the_limit() {
        let server = server("71", 3);
        let decided = |slot| decide(&marker(), Some(&slot), &server);
        assert!(matches!(decided(slot_at(20)), Ok(Decision::Run)));
        assert_eq!(decided(slot_at(21)).unwrap_err(), Mismatch::Strange);
        let unlimited = Marker { limit: None, ..marker() };
        let decision = decide(&unlimited, Some(&slot_at(21)), &server);
        assert!(matches!(decision, Ok(Decision::Run)));
    }

    #[test]
    fn a_marker_alone_or_of_another_system_stops() {
        assert_eq!(decide(&marker(), None, &server("71", 4)).unwrap_err(), Mismatch::Gone);
        for slot in [Some(&slot_at(1)), None] {
            let decision = decide(&marker(), slot, &server("72", 3));
            assert_eq!(decision.unwrap_err(), Mismatch::OtherSystem);
        }
    }

    #[test]
    fn a_relay_that_has_polled_needs_no_slot() {
        let marker = Marker { polls: true, ..marker() };
        for slot in [Some(&slot_at(99)), None] {
            let decision = decide(&marker, slot, &server("71", 3));
            assert!(matches!(decision, Ok(Decision::RunFromTables)));
        }
        assert_eq!(decide(&marker, None, &server("72", 3)).unwrap_err(), Mismatch::OtherSystem);
    }

    #[test]
    fn an_upgraded_system_goes_on_if_it_has_the_slot() {
        let server = Server { home: Some(7), ..server("72", 1) };
        let decision = decide(&marker(), Some(&slot_at(99)), &server);
        assert!(matches!(decision, Ok(Decision::RunUpgraded)));
        assert_eq!(decide(&marker(), None, &server).unwrap_err(), Mismatch::Gone);
    }

    #[test]
    fn a_new_timeline_with_the_slot_runs_and_updates_the_marker() {
        let decision = decide(&marker(), Some(&slot_at(1)), &server("71", 4));
        assert!(matches!(decision, Ok(Decision::RunOnNewTimeline)));
    }
}
