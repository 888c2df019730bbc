//! Implements `pgoutbox status` for a directory of relays, with one line per relay.
//!
//! It makes one request to the supervisor, whose answer is public. So it needs no token and no
//! database, however many relays there are.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use pgoutbox_config::{FleetMember, Severity};
use pgoutbox_net::http_client::RelayPeer;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{counted, show_bytes, show_seconds};
use pgoutbox_service::fleet_status::{FleetProblem, FleetStatus, MemberState, MemberStatus};
use serde_json::Value;
use tokio::time::sleep;

use super::{Format, SAMPLE_INTERVAL, print_unreachable_line, report_no_answer};
use crate::cli::fleet_endpoint::{fetch_fleet_status, is_of_directory, other_listener_fix};
use crate::cli::output_failure;
use crate::cli::screen::{Screen, StatusLine, Tone, print};

/// What a column shows if the relay has not reported its value.
const UNKNOWN: &str = "-";

/// Prints the status of every relay. With `watch`, it repeats until Ctrl-C. `directory` is what the
/// supervisor is expected to run, or `None` if any is accepted.
pub(super) async fn run(
    peer: &RelayPeer,
    directory: Option<&Path>,
    watch: bool,
    format: Format,
) -> Result<ExitCode, Failure> {
    if !watch {
        let answer = fetch(peer, directory).await;
        let (document, status) = answer.map_err(|failure| report_no_answer(failure, format))?;
        let written = match format {
            Format::Json => print(&format!("{document:#}\n")),
            _ => Screen::scrolling().show(&lines(&status, format)),
        };
        written.map_err(output_failure)?;
        return Ok(if has_critical_problem(&status) {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        });
    }

    tokio::select! {
        error = print_repeatedly(peer, directory, format) => match error.kind() {
            io::ErrorKind::BrokenPipe => Ok(ExitCode::SUCCESS),
            _ => Err(output_failure(error)),
        },
        _ = tokio::signal::ctrl_c() => Ok(ExitCode::SUCCESS),
    }
}

/// Prints the status until standard output fails, and returns that error. It continues after a
/// failed request, because the supervisor may come back.
async fn print_repeatedly(peer: &RelayPeer, directory: Option<&Path>, format: Format) -> io::Error {
    let mut screen = Screen::redrawing();
    loop {
        let written = match (fetch(peer, directory).await, format) {
            (Ok((document, _)), Format::Json) => print(&format!("{document}\n")),
            (Ok((_, status)), _) => screen.show(&lines(&status, format)),
            (Err(failure), Format::Json) => print_unreachable_line(&failure),
            (Err(failure), _) => screen.show(&super::failure_lines(&failure)),
        };
        if let Err(error) = written {
            return error;
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Fetches the status, and fails if it is certainly that of another directory. A container may have
/// the same files at another path.
async fn fetch(
    peer: &RelayPeer,
    directory: Option<&Path>,
) -> Result<(Value, FleetStatus), Failure> {
    let (document, status) = fetch_fleet_status(peer).await?;
    let Some(directory) = directory else { return Ok((document, status)) };
    let has_file = |relay: &MemberStatus| {
        FleetMember::new(directory, &relay.name).is_ok_and(|member| member.path().exists())
    };
    if is_of_directory(&status, directory) || status.relays.iter().any(has_file) {
        return Ok((document, status));
    }
    let message = format!("another directory answers at `{}`: `{}`", peer.url, status.directory);
    Err(Failure::fixable(message).fix(other_listener_fix()))
}

fn has_critical_problem(status: &FleetStatus) -> bool {
    let of_relays = status.relays.iter().filter_map(|relay| relay.problem.as_ref());
    status.problem.iter().chain(of_relays).any(|problem| problem.severity == Severity::Critical)
}

/// Returns a heading and a table of the relays, in the supervisor's order.
fn lines(status: &FleetStatus, format: Format) -> Vec<StatusLine> {
    let count = counted(status.relays.len() as u64, "relay");
    let heading = format!("{}, {count}; `--name` shows one in detail", status.directory);
    let mut lines = vec![StatusLine::new("directory", heading)];
    if let Some(problem) = &status.problem {
        lines.push(StatusLine::new("problem", problem.cause.clone()).with_tone(tone(problem)));
        lines.extend(problem.fix.iter().map(|fix| StatusLine::new("", format!("fix: {fix}"))));
    }

    let name_width =
        status.relays.iter().map(|relay| relay.name.len()).fold("NAME".len(), usize::max);
    let row = |[name, state, lag, rate, parked, problem]: [&str; 6]| {
        let text =
            format!("{name:name_width$}  {state:10}  {lag:>8}  {rate:>8}  {parked:>6}  {problem}");
        StatusLine::unlabeled(text.trim_end())
    };
    lines.push(row(["NAME", "STATE", "LAG", "EVENTS/S", "PARKED", "PROBLEM"]));
    for relay in &status.relays {
        let problem = relay.problem.as_ref();
        let line = row(cells(relay).each_ref().map(String::as_str));
        lines.push(line.with_tone(problem.map_or(Tone::Plain, tone)));

        // The relay's own status cannot show the fix if the relay does not run with its file.
        let is_only_known_here = relay.state != MemberState::Running || relay.is_file_refused;
        if (format == Format::Verbose || (format == Format::Short && is_only_known_here))
            && let Some(fix) = problem.and_then(|problem| problem.fix.as_ref())
        {
            lines.push(StatusLine::unlabeled(format!("  fix: {fix}")));
        }
    }
    lines
}

/// Returns a relay's name, state, lag, rate, parked events and problem.
fn cells(relay: &MemberStatus) -> [String; 6] {
    let state = match &relay.relay_state {
        Some(own_state) if relay.state == MemberState::Running => own_state.as_str(),
        _ => relay.state.name(),
    };
    let lag_in_bytes = relay.lag_bytes.map(|bytes| show_bytes(bytes as f64));
    let lag = relay.lag_seconds.map(show_seconds).or(lag_in_bytes);
    let rate = relay.events_per_second.map(|rate| format!("{rate:.1}"));
    let parked = relay.parked.map(|count| count.to_string());
    let [lag, rate, parked] =
        [lag, rate, parked].map(|it| it.unwrap_or_else(|| UNKNOWN.to_owned()));
    let problem = relay.problem.as_ref().map_or_default(|problem| problem.cause.clone());
    [relay.name.clone(), state.to_owned(), lag, rate, parked, problem]
}

fn tone(problem: &FleetProblem) -> Tone {
    match problem.severity {
        Severity::Info => Tone::Plain,
        Severity::Warning => Tone::Warning,
        Severity::Critical => Tone::Bad,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(severity: &str) -> FleetStatus {
        let document = json!({
            "fleet": true, "version": "1", "directory": "/relays",
            "scan": {"started": 1, "settled": 1},
            "relays": [
                {
                    "name": "acme", "state": "refused", "restarts": 0, "is_file_refused": true,
                    "problem": {"severity": severity, "cause": "invalid", "fix": "correct it"},
                },
                {
                    "name": "orders", "state": "running", "relay_state": "streaming", "restarts": 0,
                    "is_file_refused": false, "lag_seconds": 2.0, "events_per_second": 1.5,
                    "parked": 0,
                },
            ],
        });
        serde_json::from_value(document).unwrap()
    }

    fn texts(format: Format) -> Vec<String> {
        lines(&status("critical"), format).into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn a_pipe_gets_one_line_per_relay() {
        let expected = [
            "/relays, 2 relays; `--name` shows one in detail",
            "NAME    STATE            LAG  EVENTS/S  PARKED  PROBLEM",
            "acme    refused            -         -       -  invalid",
            "orders  streaming         2s       1.5       0",
        ];
        assert_eq!(texts(Format::Piped), expected);
    }

    #[test]
    fn a_terminal_also_gets_the_fix_for_a_relay_that_does_not_run() {
        assert_eq!(texts(Format::Short)[3], "  fix: correct it");
    }

    #[test]
    fn only_a_critical_problem_fails_the_command() {
        assert!(has_critical_problem(&status("critical")));
        assert!(!has_critical_problem(&status("warning")));
    }
}
