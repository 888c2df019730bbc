//! Tests how gaps appear in the status lines, the web UI's headline and the gauges, and that a
//! relay with a gap is not reported as "caught up".

use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{PublicationGap, RelayStatus, ReportedFailure, State};
use pgoutbox_report::lag::LagReport;
use tokio::sync::watch;

use super::*;
use crate::status::{Headline, Status, StatusSnapshot, Tone, status_lines};

const RECOVER: &str = "`pgoutbox recover`";

/// Creates a gap. `rows` is `None` if its size is unknown, and `fix` is `None` if the relay repairs
/// it automatically.
fn gap(table: &str, rows: Option<u64>, fix: Option<&str>) -> TableGap {
    let table = Some(table.to_owned());
    let fix = fix.map(str::to_owned);
    TableGap { table, rows, reason: "added late".to_owned(), fix, ..TableGap::default() }
}

/// Returns the status of a streaming relay whose latest sample of the database has these gaps.
fn streaming(gaps: Vec<TableGap>) -> StatusSnapshot {
    StatusSnapshot {
        relay: RelayStatus { state: State::Streaming, ..RelayStatus::default() },
        monitor: SlotReport {
            lag: LagReport { looked_at: Some(Timestamp::now()), ..LagReport::default() },
            gaps,
            ..SlotReport::default()
        },
        ..StatusSnapshot::default()
    }
}

#[test]
fn a_thousand_gaps_take_a_few_lines_with_the_most_urgent_first() {
    // These 996 gaps and the four below make a thousand.
    let mut gaps = vec![gap("a.small", Some(1), None); 996];
    gaps.extend([
        gap("a.large", Some(100_000), None),
        gap("a.manual", Some(20), Some(RECOVER)),
        gap("a.denied", None, Some("`GRANT SELECT`")),
        TableGap { table: None, ..gap("", Some(0), Some(RECOVER)) },
    ]);
    let previous_status = None;
    // `diagnosed` derives the status's problems, and dates them to 1970.
    let lines = status_lines(&streaming(gaps).diagnosed(), previous_status);

    // Render the lines between the first one, which names the relay, and the one labeled `events`.
    // They list five gaps: first those that need an operator, and then the largest. Rows are
    // counted only up to 100,000, hence "at least".
    let shown = lines[1..].iter().take_while(|line| line.label != Some("events"));
    let shown = Vec::from_iter(shown.map(|line| {
        line.render(/* use_color */ false, /* max_columns */ usize::MAX)
    }));
    insta::assert_snapshot!(shown.join("\n"), @r"
    state       streaming, with 1000 gaps
    critical    the slot has a gap of 0 unprocessed rows (and 999 more gaps)
                  since: 1970-01-01 00:00 UTC
                  effect: these rows count as undelivered until an operator acts
                  fix: `pgoutbox recover`
                  detail: added late
    gaps        table `a.denied` has a gap of unknown size: added late
                  fix: `GRANT SELECT`
    gaps        table `a.manual` has a gap of 20 unprocessed rows: added late
                  fix: `pgoutbox recover`
    gaps        table `a.large` has a gap of at least 100000 unprocessed rows: added late (the relay repairs this automatically)
                table `a.small` has a gap of 1 unprocessed row: added late (the relay repairs this automatically)
                and 995 more gaps (0 needing an operator); `pgoutbox status --json` lists all
    ");
}

#[test]
fn the_headline_of_a_ready_relay_names_the_gap() {
    for state in [State::Streaming, State::Standby { holder: "pid 7".to_owned() }] {
        for (fix, tone) in [(None, Tone::Warning), (Some(RECOVER), Tone::Bad)] {
            let mut status = streaming(vec![gap("a.b", Some(2), fix)]);
            status.relay.state = state.clone();
            // The headline shows the most severe problem, in the color that its tone selects.
            let headline = Headline::of(&status.diagnosed());
            assert_eq!(headline.text, "table `a.b` has a gap of 2 unprocessed rows");
            assert_eq!(
                (headline.tone, headline.fix.as_deref()),
                (tone, fix.or(Some("no action is needed")))
            );
        }
    }
}

#[test]
fn the_fix_of_an_unpublished_table_does_not_name_another_table() {
    const INIT: &str = "`pgoutbox init --url ADMIN`";
    const ALTER: &str = "`ALTER PUBLICATION …`";
    let unpublished = |table, rows| {
        let error = "the publication does not cover it";
        let failure = Some(ReportedFailure::new(error, Some(INIT.to_owned())));
        TableGap { failure, ..gap(table, Some(rows), Some(INIT)) }
    };

    for (reason, expected_fix) in [
        ("table `a.small` is not in publication `p`", INIT),
        ("table `a.large` is not in publication `p`", ALTER),
        ("table `a.child` inherits from `a.large` but is not in publication `p`", ALTER),
        ("publication `p` does not publish inserts", ALTER),
    ] {
        let mut status = streaming(vec![unpublished("a.small", 1), unpublished("a.large", 150)]);
        status.relay.publication_gap =
            Some(PublicationGap { reason: reason.to_owned(), fix: Some(ALTER.to_owned()) });
        let problems = status.diagnosed().problems;
        let problem = problems.iter().find(|it| it.cause.starts_with("table `a.large` has a gap"));
        assert_eq!(problem.unwrap().fix, expected_fix, "{reason}");
    }
}

#[test]
fn neither_streaming_nor_polling_is_caught_up_while_events_may_remain() {
    let mut wal = streaming(Vec::new());
    let mut polling = streaming(Vec::new());
    // Both relays start out caught up. One has confirmed the end of the WAL, an arbitrary LSN, and
    // the other has no unprocessed rows.
    wal.monitor.wal_position = Lsn::new(8);
    wal.relay.confirmed = Lsn::new(8).into();
    polling.monitor.unsent_events = Some(0);

    let is_caught_up_after = |status: &StatusSnapshot, change: fn(&mut StatusSnapshot)| {
        let mut status = status.clone();
        change(&mut status);
        let previous_status = None;
        status_lines(&status, previous_status).iter().any(|line| line.text.contains("caught up"))
    };

    for status in [&wal, &polling] {
        assert!(is_caught_up_after(status, |_| ()));
        assert!(!is_caught_up_after(status, |it| it.monitor.gaps.push(gap("a.b", Some(0), None))));
        assert!(!is_caught_up_after(status, |it| it.relay.parked.events = 1));
        assert!(!is_caught_up_after(status, |it| {
            let fix = None;
            // The publication omits changes that the relay needs.
            it.relay.publication_gap = Some(PublicationGap { reason: String::new(), fix });
        }));
    }
    assert!(!is_caught_up_after(&polling, |it| it.monitor.unsent_events = Some(1)));
    // A standby instance does not know whether events are parked.
    assert!(!is_caught_up_after(&polling, |it| it.relay.state =
        State::Standby { holder: String::new() }));
}

#[tokio::test]
async fn gauges_count_gaps_and_omit_what_is_unknown() {
    // This returns three gauges: the number of gaps, the number of gaps that need an operator, and
    // the sum of their known row counts. A gauge that `/metrics` omits is `None`.
    let gap_gauges = |monitor: SlotReport| {
        let relay = watch::Sender::new(RelayStatus::default()).subscribe();
        let reports = watch::Sender::new(monitor).subscribe();
        let text =
            Status { monitor: reports, ..Status::example(relay).unwrap() }.metrics().unwrap();
        ["table_gaps", "manual_table_gaps", "table_gap_rows"].map(|name| {
            // The relay of `Status::example` is named `orders`.
            let prefix = format!("pgoutbox_{name}{{relay=\"orders\"}} ");
            text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok())
        })
    };

    let gaps =
        vec![gap("a", None, None), gap("b", Some(3), Some(RECOVER)), gap("c", Some(4), None)];
    assert_eq!(gap_gauges(streaming(gaps[..1].to_vec()).monitor), [Some(1), Some(0), None]);
    assert_eq!(gap_gauges(streaming(gaps).monitor), [3, 1, 7].map(Some));
    assert_eq!(gap_gauges(streaming(Vec::new()).monitor), [Some(0); 3]);
    // The default report stands for a database that has not been sampled yet.
    assert_eq!(gap_gauges(SlotReport::default()), [None; 3]);
}
