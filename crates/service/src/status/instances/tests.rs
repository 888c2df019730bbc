//! Tests what the status of one instance says about the others. The helper `diagnosed` fills in a
//! status's `problems` and `attention`.

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::{ObstacleStatus, RelayStatus, ReportedFailure};

use super::*;
use crate::status::{Headline, ProblemKind, Tone, short_status_lines, status_lines};

fn instance(name: &str, is_this: bool, is_active: bool) -> InstanceStatus {
    let name = name.to_owned();
    InstanceStatus {
        name,
        is_this,
        is_active,
        has_same_config: Some(true),
        ..InstanceStatus::default()
    }
}

fn status(name: &str, state: State, is_active: bool) -> StatusSnapshot {
    StatusSnapshot {
        instance: name.to_owned(),
        instances: vec![instance(name, /* is_this */ true, is_active)],
        relay: RelayStatus { state, ..RelayStatus::default() },
        ..StatusSnapshot::default()
    }
}

fn standby() -> StatusSnapshot {
    status("b", State::Standby { holder: "pid 7".to_owned() }, /* is_active */ false)
}

/// Returns the short output of `pgoutbox status`, without rates.
fn text_of(status: &StatusSnapshot) -> String {
    Vec::from_iter(short_status_lines(status, None).into_iter().map(|line| line.text)).join("\n")
}

#[test]
fn a_standby_shows_the_problems_of_the_active_instance_but_does_not_count_them() {
    let mut active = status("a", State::Streaming, /* is_active */ true);
    let reason = "no route matches".to_owned();
    let obstacle = ObstacleStatus { reason, events: 3, parked: 3, ..ObstacleStatus::default() };
    active.relay.parked =
        ParkedStatus { events: 3, dead: 1, obstacles: vec![obstacle], ..ParkedStatus::default() };
    let stored = serde_json::to_value(ActiveStatus::of(&active.diagnosed())).unwrap();

    let standby =
        StatusSnapshot { active: serde_json::from_value(stored).unwrap(), ..standby() }.diagnosed();
    // `problems` has only an instance's own problems.
    assert!(standby.problems.is_empty());
    let kinds = Vec::from_iter(standby.attention.iter().map(|entry| entry.kind));
    assert_eq!(kinds, [Some(ProblemKind::Parked), Some(ProblemKind::DeadEvents)]);
    let headline = Headline::of(&standby);
    assert_eq!(headline.tone, Tone::Warning);
    assert!(headline.text.starts_with("on the active instance `a`: no route"), "{headline:?}");
    assert!(text_of(&standby).contains("a: streaming; 3 parked events, 1 dead event"));
}

#[test]
fn a_standby_gives_check_the_problems_of_the_active_instance() {
    let mut active = status("a", State::Streaming, /* is_active */ true);
    active.relay.parked.dead = 1;
    let active = active.diagnosed();
    assert!(active.attention.iter().all(|entry| entry.to_active_problem().is_none()));

    let standby = StatusSnapshot { active: ActiveStatus::of(&active), ..standby() }.diagnosed();
    let problem = standby.attention[0].to_active_problem().unwrap();
    assert_eq!(problem.kind, ProblemKind::DeadEvents);
    assert!(problem.finding().message.starts_with("on the active instance `a`: "));
}

#[test]
fn a_standby_shows_the_figures_of_the_active_instance_or_none() {
    let full_text = |status: &StatusSnapshot| {
        Vec::from_iter(status_lines(status, None).into_iter().map(|line| line.text)).join("\n")
    };
    let mut active = status("a", State::Streaming, /* is_active */ true);
    active.relay.window_events = 61;
    active.relay.parked.events = 9;
    let mut report = ActiveStatus::of(&active).unwrap();
    report.alerts.push(FiringAlert { name: "PgoutboxParked".to_owned(), ..FiringAlert::default() });

    let informed = StatusSnapshot { active: Some(report), ..standby() };
    assert_eq!(informed.undelivered_events(), Some(70));
    let text = full_text(&informed);
    assert!(text.contains("70 events waiting in all"), "{text}");
    assert!(text.contains("PgoutboxParked") && !text.contains("received"), "{text}");

    // The report of release 0.9.0 has neither figure.
    let old_report = serde_json::from_str(r#"{"name": "a", "state": "streaming"}"#).unwrap();
    for active in [None, Some(old_report)] {
        let uninformed = StatusSnapshot { active, ..standby() };
        assert_eq!(uninformed.undelivered_events(), None);
        assert!(full_text(&uninformed).contains("those of the active instance are unknown"));
    }
}

#[test]
fn an_instance_that_cannot_start_does_not_claim_that_delivery_has_stopped() {
    let active = ActiveStatus::of(&status("a", State::Streaming, /* is_active */ true));
    let blocked = State::Blocked { reason: "not ready".to_owned() };
    let status = StatusSnapshot { active, ..status("b", blocked, /* is_active */ false) };
    let effects = Vec::from_iter(status.diagnosed().problems.into_iter().map(|it| it.effect));
    assert_eq!(effects, ["this instance is not ready to take over from `a`"]);
}

#[test]
fn a_standby_without_a_report_says_that_the_parked_events_are_unknown() {
    // The standby has no `ActiveStatus`, as when the active instance is starting.
    let text = text_of(&standby().diagnosed());
    assert!(text.contains("the parked events are unknown"), "{text}");
    assert!(text.contains("it is starting"), "{text}");
}

#[test]
fn another_configuration_is_a_warning_but_no_problem() {
    let mut status = standby();
    let other = instance("a", /* is_this */ false, /* is_active */ true);
    status.instances.push(InstanceStatus { has_same_config: Some(false), ..other });
    let status = status.diagnosed();
    assert_eq!(status.attention_in(Section::Warnings).count(), 1);
    assert_eq!(Headline::of(&status).tone, Tone::Good);

    // The short and the full output each warn once, and mention the difference in `state`.
    for lines in [short_status_lines(&status, None), status_lines(&status, None)] {
        let state = lines.iter().find(|line| line.label == Some("state")).unwrap();
        assert_eq!(state.text, "standby; the instances' configurations differ");
        assert_eq!(state.tone, Tone::Warning);
        let warnings = lines.iter().filter(|line| line.text.contains("than this one"));
        assert_eq!(Vec::from_iter(warnings.map(|line| line.label)), [Some("warning")]);
    }
}

#[test]
fn each_listed_instance_has_a_description() {
    let entry = |name: &str| InstanceEntry {
        name: name.to_owned(),
        version: "1.0.0".to_owned(),
        state: InstanceState::Standby,
        config_digest: name.to_owned(),
        ..InstanceEntry::default()
    };
    let mut roster = Roster::default();
    roster.others.push(InstanceEntry { is_worse: true, ..entry("b") });
    let outdated = InstanceStatus::list(&entry("a"), &roster);
    assert!(outdated[1].description.starts_with("b: unknown (last seen as standby), version"));

    roster.is_current = true;
    let list = InstanceStatus::list(&entry("a"), &roster);
    assert!(list.iter().all(|instance| !instance.can_replace_this_instance));
    assert_eq!(list[0].description, "a: standby, version 1.0.0, this instance");
    assert_eq!(
        list[1].description,
        "b: standby, version 1.0.0, another configuration, has a sink fault that another instance lacks"
    );

    roster.others[0].config_digest = "a".to_owned();
    assert!(InstanceStatus::list(&entry("a"), &roster)[1].can_replace_this_instance);
}

/// A rollout asks `/readyz?rollout` whether an instance can replace another.
#[test]
fn a_rollout_accepts_a_blocked_active_instance_but_no_worse_one() {
    let blocked = || State::Blocked { reason: "outage".to_owned() };
    assert!(status("a", blocked(), /* is_active */ true).is_ready_for_rollout());
    assert!(!status("a", blocked(), /* is_active */ false).is_ready_for_rollout());

    let mut worse = status("a", State::Streaming, /* is_active */ true);
    worse.instances[0].is_worse = true;
    assert!(!worse.is_ready_for_rollout());
}

#[test]
fn a_standbys_refused_reload_does_not_hide_that_of_the_active_instance() {
    let refuse_reload = |mut status: StatusSnapshot| {
        status.reload.refused_since = Some(Timestamp::default());
        status
    };
    let active = refuse_reload(status("a", State::Streaming, /* is_active */ true)).diagnosed();
    let standby = StatusSnapshot { active: ActiveStatus::of(&active), ..refuse_reload(standby()) };

    let instances = Vec::from_iter(standby.diagnosed().attention.into_iter().map(|it| it.instance));
    assert_eq!(instances, [None, Some("a".to_owned())]);
}

#[test]
fn problems_of_one_kind_are_merged_only_if_they_have_the_same_subject() {
    let with_renamed_column = |mut status: StatusSnapshot, table: &str| {
        let failure = ReportedFailure::new(format!("`{table}` has changed"), /* fix */ None);
        status.monitor.columns.outdated_names.push((table.to_owned(), failure));
        status
    };
    let active = status("a", State::Streaming, /* is_active */ true);
    let active = ActiveStatus::of(&with_renamed_column(active, "orders").diagnosed());

    for (own_table, entries) in [("orders", 1), ("users", 2)] {
        let standby = StatusSnapshot { active: active.clone(), ..standby() };
        assert_eq!(with_renamed_column(standby, own_table).diagnosed().attention.len(), entries);
    }
}
