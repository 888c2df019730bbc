//! Words a fleet's problems, and assigns them their alerts. These texts are public, so they name a
//! command that shows the details instead of quoting a file.

use std::path::Path;

use pgoutbox_config::Severity;
use pgoutbox_primitives::advice::{CHECK, DROP, RELOAD};

use super::plan::{FileRefusal, MemberSummary, MemberTrouble};
use crate::alert::{FleetAlertKind, FleetCondition};
use crate::fleet_status::FleetProblem;

pub(super) fn worst(directory: &Path, member: &MemberSummary) -> Option<FleetProblem> {
    member.troubles.first().map(|trouble| describe(directory, &member.name, trouble))
}

pub(super) fn directory_condition(problem: FleetProblem) -> FleetCondition {
    FleetCondition { kind: FleetAlertKind::Unreadable, relay: None, problem }
}

/// Returns the member's troubles that raise an alert.
pub(super) fn member_conditions(directory: &Path, member: &MemberSummary) -> Vec<FleetCondition> {
    let conditions = member.troubles.iter().filter_map(|trouble| {
        let kind = match trouble {
            MemberTrouble::CrashLoop => FleetAlertKind::Restarting,
            MemberTrouble::Refused(_) | MemberTrouble::EditRefused(_) => FleetAlertKind::Refused,
            MemberTrouble::Leftover | MemberTrouble::LeftStopped => FleetAlertKind::Removed,
            MemberTrouble::Exited => return None,
        };
        let problem = describe(directory, &member.name, trouble);
        Some(FleetCondition { kind, relay: Some(member.name.clone()), problem })
    });
    conditions.collect()
}

fn describe(directory: &Path, name: &str, trouble: &MemberTrouble) -> FleetProblem {
    let check = CHECK.for_member(directory, name);
    let find_cause = format!("the log says why; `{check}` finds most causes");
    let explain = |refusal: &FileRefusal| match refusal {
        FileRefusal::Invalid => (
            "its file is invalid".to_owned(),
            format!("`{check}` shows the mistake; correct it, and run `{RELOAD}`"),
        ),
        FileRefusal::Conflict { rival } => (
            format!("its file has the same slot or consumer group as the relay `{rival}`"),
            format!("give each relay its own `slot` or `group`, and run `{RELOAD}`"),
        ),
        FileRefusal::ByRelay => (
            "its changed file has failed the checks".to_owned(),
            format!("`{}` tries again, and shows why", RELOAD.for_member(directory, name)),
        ),
    };

    let (severity, cause, fix) = match trouble {
        MemberTrouble::CrashLoop => {
            (Severity::Critical, "the relay keeps restarting".to_owned(), find_cause)
        }
        MemberTrouble::Exited => {
            (Severity::Warning, "the relay has exited, and is restarting".to_owned(), find_cause)
        }
        MemberTrouble::Refused(refusal) => {
            let (reason, fix) = explain(refusal);
            (Severity::Critical, format!("the relay cannot start, because {reason}"), fix)
        }
        MemberTrouble::EditRefused(refusal) => {
            let (reason, fix) = explain(refusal);
            let cause = format!("the relay keeps its previous configuration, because {reason}");
            (Severity::Warning, cause, fix)
        }
        MemberTrouble::LeftStopped => {
            let cause = "the relay was stopped for a `drop` that has not finished, so it delivers \
                         nothing, and its database may keep WAL or rows for it";
            let command = DROP.for_member(directory, name);
            let fix = format!("repeat `{command}`, or start the relay again with `{RELOAD}`");
            (Severity::Critical, cause.to_owned(), fix)
        }
        MemberTrouble::Leftover => {
            let cause = "the relay's file was removed without `drop`, so its database may keep \
                         WAL or rows for it";
            let command = DROP.for_member(directory, name);
            let fix = format!("put the file back, run `{command}`, and remove the file again");
            (Severity::Warning, cause.to_owned(), fix)
        }
    };
    FleetProblem { severity, cause, fix: Some(fix) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet_status::MemberState;

    #[test]
    fn each_lasting_trouble_has_an_alert_whose_fix_names_the_relay() {
        let member = MemberSummary {
            name: "acme".to_owned(),
            state: MemberState::Running,
            restarts: 0,
            is_file_refused: true,
            troubles: vec![
                MemberTrouble::CrashLoop,
                MemberTrouble::Refused(FileRefusal::Invalid),
                MemberTrouble::EditRefused(FileRefusal::ByRelay),
                MemberTrouble::Leftover,
                MemberTrouble::LeftStopped,
                MemberTrouble::Exited,
            ],
        };
        let conditions = member_conditions(Path::new("/relays"), &member);
        let alerts = Vec::from_iter(conditions.iter().map(|it| (it.kind, it.problem.severity)));
        let expected = [
            (FleetAlertKind::Restarting, Severity::Critical),
            (FleetAlertKind::Refused, Severity::Critical),
            (FleetAlertKind::Refused, Severity::Warning),
            (FleetAlertKind::Removed, Severity::Warning),
            (FleetAlertKind::Removed, Severity::Critical),
        ];
        assert_eq!(alerts, expected);
        for condition in conditions {
            assert!(condition.problem.fix.unwrap().contains(" -c /relays --name acme`"));
        }
    }
}
