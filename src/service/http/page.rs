//! The page at `/`: a few files that are part of the program, and the data that they show.
//!
//! The data names events and their keys, so it is not for everybody. With a token in the configuration, it needs the
//! token. Without one, it must be asked for by an address, or by a name that nobody outside can give to this machine:
//! else somebody else's page could read it in a visitor's browser (DNS rebinding).

use std::net::IpAddr;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::HeaderMap;
use hyper::http::uri::Authority;
use hyper::{Response, StatusCode, Uri};
use serde::Serialize;

use super::checks::CheckReport;
use super::operator::{RefusedRequest, host, json, refusal, show_token};
use super::{Served, response};
use crate::postgres::monitor::BackfillProgress;
use crate::postgres::store::members::SetStatus;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::journal::{Happening, HourPoint, SeenEvent, Traffic};
use crate::relay::report::state::{ObstacleStatus, SinkStatus};
use crate::service::status::{
    AlertStatus, GapSummary, Headline, Problem, RankedGaps, StatusLine, WalRoom, lines,
};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// What `/page.json` gives.
#[derive(Serialize)]
struct PageAnswer {
    name: String,
    version: String,
    /// Set for a source without a WAL.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    now: Timestamp,
    /// For the next `?after=`: everything that was written down up to here is in this answer.
    last: u64,
    headline: Headline,
    problems: Vec<Problem>,
    /// Those that fire.
    alerts: Vec<AlertStatus>,
    backfill: Option<BackfillProgress>,
    /// This relay's index, if there are several shards.
    shard: Option<u32>,
    /// `None` also while the monitor fails.
    shards: Option<SetStatus>,
    /// What `pgoutbox status` says.
    lines: Vec<StatusLine>,
    unsettled_events: u64,
    room: Option<WalRoom>,
    sinks: Vec<SinkStatus>,
    traffic: Vec<Traffic>,
    gaps: Vec<GapSummary>,
    more_gaps: Option<String>,
    parked: Vec<ParkedCause>,
    more_parked: u64,
    events: Vec<SeenEvent>,
    happened: Vec<Happening>,
    check: CheckReport,
    /// Only where `&hour` asks for it.
    hour: Option<Vec<HourPoint>>,
}

/// Why events wait, and what it takes to ask for them.
#[derive(Serialize)]
struct ParkedCause {
    text: String,
    fix: String,
    /// The oldest one.
    event: String,
    events: u64,
    destination: String,
    code: String,
}

/// The file with this path, and its type.
pub(super) fn file(path: &str) -> Option<Response<Full<Bytes>>> {
    let (kind, text) = match path {
        "/" => ("text/html; charset=utf-8", include_str!("page/index.html")),
        "/page.css" => ("text/css; charset=utf-8", include_str!("page/page.css")),
        "/page.js" => (SCRIPT, include_str!("page/page.js")),
        "/chart.js" => (SCRIPT, include_str!("page/chart.js")),
        "/problems.js" => (SCRIPT, include_str!("page/problems.js")),
        "/dom.js" => (SCRIPT, include_str!("page/dom.js")),
        _ => return None,
    };
    Some(response(StatusCode::OK, kind, text))
}

pub(super) fn data(uri: &Uri, headers: &HeaderMap, served: &Served) -> Response<Full<Bytes>> {
    match authorize(headers, served) {
        Ok(()) => json(StatusCode::OK, &answer(uri.query().unwrap_or_default(), served)),
        Err(refused) => refusal(&refused),
    }
}

/// Whether a request may see events and their keys.
pub(super) fn authorize(headers: &HeaderMap, served: &Served) -> Result<(), RefusedRequest> {
    match &served.status.borrow().config.http_token {
        Some(token) => show_token(headers, token),
        None => check_host(headers),
    }
}

fn check_host(headers: &HeaderMap) -> Result<(), RefusedRequest> {
    if host(headers).is_some_and(is_unmistakable) {
        return Ok(());
    }
    let failure =
        "without `http.token`, the web UI is available only by IP address or unqualified host name";
    let failure = Failure::definite(failure)
        .fix("use the relay's IP address, or set `http.token` in the configuration");
    Err((StatusCode::FORBIDDEN, failure))
}

/// Whether nobody outside can make `host` stand for this machine: an address, or a name without a dot.
fn is_unmistakable(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    !name.is_empty() && (!name.contains(['.', ':']) || name.parse::<IpAddr>().is_ok())
}

fn answer(query: &str, served: &Served) -> PageAnswer {
    let status = served.status.borrow().clone();
    let journal = &status.journal;
    let now = Timestamp::now();
    let answer = status.answer();
    journal.look();
    let asked = |name: &str| query.split('&').find_map(|part| part.strip_prefix(name));
    let after = asked("after=").and_then(|number| number.parse().ok()).unwrap_or(0);
    // Before the lists are read: what comes meanwhile is in the next answer too, and not in none.
    let last = journal.last();

    let headline = Headline::of(&answer);
    let parked = &answer.relay.parked;
    let cause = |it: &ObstacleStatus| ParkedCause {
        text: it.sentence(now),
        fix: it.way_out(),
        event: it.event.clone(),
        events: it.events,
        destination: it.destination.clone(),
        code: it.code.clone(),
    };
    let gaps = RankedGaps::outside_backfill(&answer.monitor);
    let own = status.config.source.sharding().own;
    let before = served.before.lock().0.clone();
    PageAnswer {
        headline,
        lines: lines(&answer, before.as_ref()),
        unsettled_events: answer.relay.window_events,
        room: WalRoom::of(&answer.monitor),
        traffic: with_parked(journal.traffic(), &parked.obstacles),
        gaps: gaps.top(GAPS).collect(),
        more_gaps: gaps.omitted(GAPS),
        parked: parked.obstacles.iter().take(PARKED).map(cause).collect(),
        more_parked: parked.obstacles.len().saturating_sub(PARKED) as u64 + parked.more_obstacles,
        events: journal.events(after),
        happened: journal.happenings(after),
        check: served.checks.report(),
        hour: asked("hour").map(|_| journal.hour()),
        backfill: answer.monitor.backfill,
        shard: (own.of > 1).then_some(own.index),
        shards: answer.monitor.shards.filter(|_| answer.monitor.lag.failure.is_none()),
        problems: answer.problems,
        alerts: answer.alerts,
        sinks: answer.relay.sinks,
        group: answer.relay.group,
        name: answer.name,
        version: answer.version,
        now,
        last,
    }
}

/// Further gaps are only counted.
const GAPS: usize = 10;

/// More causes than these are counted.
const PARKED: usize = 20;

/// Adds the events that a sink has rejected, which it no longer counts.
fn with_parked(mut rows: Vec<Traffic>, obstacles: &[ObstacleStatus]) -> Vec<Traffic> {
    for row in &mut rows {
        for obstacle in obstacles.iter().filter(|it| it.sink == row.sink) {
            if row.destination.as_ref().is_none_or(|it| *it == obstacle.destination) {
                row.waiting += obstacle.events;
                row.oldest = row.oldest.into_iter().chain([obstacle.since]).min();
            }
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_that_nobody_outside_can_name_is_trusted() {
        for own in
            ["localhost:7432", "relay-1", "10.0.0.5:7432", "127.0.0.1", "[::1]:7432", "[fe80::1]"]
        {
            assert!(is_unmistakable(own), "{own}");
        }
        for other in ["", "evil.example", "evil.example:7432", "10.0.0.5.evil.example", "evil."] {
            assert!(!is_unmistakable(other), "{other}");
        }
    }
}
