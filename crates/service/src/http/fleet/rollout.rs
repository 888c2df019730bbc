//! Decides whether this process can replace another one, which is the answer to `/readyz?rollout`.
//!
//! Every relay must be ready, with two exceptions, because one broken tenant would otherwise block
//! every upgrade: a relay whose database is unreachable or dropped, and one that is halted while no
//! other instance delivers for it. At least one relay must reach its database, because otherwise
//! the fault is probably this host's.

use pgoutbox_primitives::terminal::escape;
use pgoutbox_relay::status::state::State;

use super::children::{ChildEndpoints, parse_status};
use crate::fleet_status::{MemberState, MemberView};
use crate::status::{Section, StatusSnapshot};

/// What one relay means for a rollout.
#[derive(Debug, PartialEq, Eq)]
enum RolloutVerdict {
    Ready,
    /// The relay neither stops the rollout, nor shows that this host can reach a database.
    Excused,
    /// The relay stops the rollout, for this reason.
    NotReady(String),
}

/// Asks the relays, and returns one line for each reason why the rollout must wait.
pub(super) async fn objections(members: &[MemberView], children: &ChildEndpoints) -> Vec<String> {
    let answers = children.read_all(members, "/status").await;

    let mut objections = Vec::new();
    let mut is_any_ready = false;
    for (member, answer) in members.iter().zip(answers) {
        match judge_member(member.state, parse_status(answer).as_ref()) {
            RolloutVerdict::Ready => is_any_ready = true,
            RolloutVerdict::Excused => {}
            RolloutVerdict::NotReady(reason) => {
                objections.push(format!("{}: {}", escape(&member.name), escape(&reason)));
            }
        }
    }
    if objections.is_empty() && !is_any_ready {
        objections.push("no relay reaches its database".to_owned());
    }
    objections
}

/// `status` is the relay's answer, if it has given one.
fn judge_member(state: MemberState, status: Option<&StatusSnapshot>) -> RolloutVerdict {
    match (state, status) {
        (MemberState::Stopping | MemberState::Stopped | MemberState::Removed, _) => {
            RolloutVerdict::Excused
        }
        (MemberState::Starting | MemberState::Restarting | MemberState::Refused, _) => {
            RolloutVerdict::NotReady(state.name().to_owned())
        }
        (MemberState::Running, None) => RolloutVerdict::NotReady("not responding".to_owned()),
        (MemberState::Running, Some(status)) => judge_status(status),
    }
}

fn judge_status(status: &StatusSnapshot) -> RolloutVerdict {
    if status.is_ready_for_rollout() {
        return RolloutVerdict::Ready;
    }
    if status.this_instance().is_some_and(|instance| instance.is_worse) {
        return RolloutVerdict::NotReady("has a sink fault that another instance lacks".to_owned());
    }
    // A database that refuses a login is reachable, and the other instance may still be logged in.
    if status.monitor.is_login_refused {
        return RolloutVerdict::NotReady("the database refuses the relay's login".to_owned());
    }
    if status.monitor.is_error_from_database {
        return RolloutVerdict::NotReady("the database answers with an error".to_owned());
    }

    let state = &status.relay.state;
    let is_halted = matches!(state, State::Halted { .. });
    if is_halted
        && let Some(other) = status.other_active()
        && other.state != state.name()
    {
        return RolloutVerdict::NotReady(format!("halted here, but not on `{}`", other.name));
    }
    if status.monitor.lag.failure.is_some() {
        return RolloutVerdict::Excused;
    }
    // Until the monitor has a result, the cause of a halt may still be a refused login.
    if is_halted && status.monitor.lag.looked_at.is_some() {
        return RolloutVerdict::Ready;
    }

    let worst_problem = status.attention_in(Section::Problems).next();
    RolloutVerdict::NotReady(match worst_problem {
        Some(problem) => format!("{}: {}", state.name(), problem.cause),
        None => state.name().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::RolloutVerdict::{Excused, NotReady, Ready};
    use super::*;

    fn judge(status: Value) -> RolloutVerdict {
        let status: StatusSnapshot = serde_json::from_value(status).unwrap();
        judge_member(MemberState::Running, Some(&status))
    }

    #[test]
    fn an_unreachable_database_is_excused_and_a_refused_login_is_not() {
        for state in ["starting", "halted"] {
            let with_monitor =
                |monitor: Value| json!({"state": state, "reason": "", "monitor": monitor});
            assert_eq!(judge(with_monitor(json!({"failure": "timed out"}))), Excused);
            let refused = json!({"failure": "wrong password", "is_login_refused": true});
            assert!(matches!(judge(with_monitor(refused)), NotReady(it) if it.contains("login")));
        }
    }

    #[test]
    fn neither_an_error_from_the_database_nor_a_worse_instance_is_excused() {
        let denied = json!({"failure": "permission denied", "is_error_from_database": true});
        let status = json!({"state": "starting", "reason": "", "monitor": denied});
        assert!(matches!(judge(status), NotReady(it) if it.contains("error")));

        let worse = json!([{"is_this": true, "is_worse": true}]);
        for monitor in [json!({"failure": "no"}), json!({"looked_at": "2026-01-02T03:04:05Z"})] {
            let status =
                json!({"state": "halted", "reason": "", "monitor": monitor, "instances": worse});
            assert!(matches!(judge(status), NotReady(it) if it.contains("sink fault")));
        }
    }

    #[test]
    fn a_halted_relay_is_ready_unless_another_instance_delivers() {
        let before_any_sample = json!({"state": "halted", "reason": ""});
        assert!(matches!(judge(before_any_sample), NotReady(_)));

        let monitor = json!({"looked_at": "2026-01-02T03:04:05Z"});
        let beside = |active: Value| json!({"state": "halted", "reason": "", "monitor": monitor, "active": active});
        assert_eq!(judge(beside(Value::Null)), Ready);
        assert_eq!(judge(beside(json!({"name": "old", "state": "halted"}))), Ready);
        assert_eq!(
            judge(beside(json!({"name": "old", "state": "streaming"}))),
            NotReady("halted here, but not on `old`".to_owned())
        );
    }

    #[test]
    fn a_relay_that_should_run_must_answer_that_it_is_ready() {
        assert_eq!(judge(json!({"state": "streaming"})), Ready);
        assert!(matches!(judge(json!({"state": "starting", "reason": ""})), NotReady(_)));
        for state in MemberState::ALL {
            let is_retired = ["stopping", "stopped", "removed"].contains(&state.name());
            assert_eq!(judge_member(state, None) == Excused, is_retired, "{state:?}");
        }
    }
}
