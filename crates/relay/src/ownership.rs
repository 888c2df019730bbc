//! Says who has the stream.
//!
//! The backend reports a [`Holder`] while it waits, and the supervisor turns that, and the start
//! and end of each session, into one [`Ownership`]. Jobs, instance entries, metrics and the status
//! all derive from that value. Nothing leads back from a displayed [`State`] to it.

use super::instances::{Fitness, InstanceChannel, TestedFault};
use super::status::state::State;

/// How this instance relates to the stream.
///
/// This is what the process believes, and a frozen one may have been replaced without knowing it.
/// Whatever cannot be undone must therefore also check the stored epoch or lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Ownership {
    /// The instance has no session, and knows of no other holder. It is starting, reconnecting,
    /// yielding or halted.
    #[default]
    Unowned,
    /// The instance leaves the stream to others, because a sink cannot start.
    LacksBroker,
    /// A live instance has the stream. This one may or may not be fit to take over.
    Standby { holder: String },
    /// A process that delivers nothing for this relay keeps the stream from it.
    Obstructed,
    /// The instance runs a session, or has closed one to open the next at once.
    Owner,
    /// The process is about to exit.
    Gone,
}

impl Ownership {
    pub const fn is_owner(&self) -> bool {
        matches!(self, Self::Owner)
    }

    pub const fn is_standby(&self) -> bool {
        matches!(self, Self::Standby { .. })
    }

    /// Whether another process is known to have the stream.
    pub const fn is_waiting(&self) -> bool {
        matches!(self, Self::Standby { .. } | Self::Obstructed)
    }
}

/// Who has the stream, as a backend finds while it opens it.
#[derive(Clone, Debug)]
pub enum Holder {
    /// A live instance of this relay, with a description for operators.
    Instance(String),
    /// Another client, or an instance that has stopped answering.
    Other { reason: String },
    /// The stream is free, and this instance yields it to one that may deliver better.
    Nobody,
    /// This process has taken the stream, but needs time to prepare its session.
    ThisProcess { reason: String },
}

impl Holder {
    /// Publishes the ownership that follows from this holder, and returns the state to show.
    ///
    /// The state `standby` passes the readiness probe, and in a rolling update an orchestrator then
    /// stops the active instance. A successor that cannot reach its brokers would interrupt
    /// delivery, so only a fit instance shows that state.
    pub(super) fn publish(self, instances: &InstanceChannel) -> State {
        let (ownership, state_if_fit) = match self {
            Self::Instance(holder) => {
                (Ownership::Standby { holder: holder.clone() }, State::Standby { holder })
            }
            Self::Other { reason } => (Ownership::Obstructed, State::Blocked { reason }),
            Self::Nobody => (Ownership::Unowned, State::default()),
            Self::ThisProcess { reason } => (Ownership::Unowned, State::Starting { reason }),
        };
        let is_waiting = ownership.is_waiting();
        instances.set_ownership(ownership);
        // The fitness matters only while it, or another process, keeps this instance waiting.
        if !is_waiting && !instances.must_yield() {
            return state_if_fit;
        }
        match instances.fitness_tracker().fitness {
            Fitness::Fit => state_if_fit,
            // The default state is `Starting`.
            Fitness::Untested => State::default(),
            Fitness::NotYetCompared(fault) => not_ready("", &fault),
            Fitness::Worse(it) => not_ready(&format!("{}: ", it.describe()), &it.fault),
        }
    }
}

/// Returns the state of a standby with `fault`, whose error follows `prefix`. `Blocked` fails the
/// readiness probe, so that an orchestrator keeps the active instance. If the active instance stops
/// anyway, the standby still takes over, because it may be able to deliver some events.
fn not_ready(prefix: &str, TestedFault { error, fix, .. }: &TestedFault) -> State {
    let fix = fix.as_ref().map_or_default(|fix| format!("; fix: {fix}"));
    State::Blocked { reason: format!("not ready to take over: {prefix}{error}{fix}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_stands_by_whatever_state_its_fitness_shows() {
        let instances = InstanceChannel::default();
        let shown = || Holder::Instance("pid 7".to_owned()).publish(&instances).name();
        assert_eq!(shown(), "starting");
        assert!(instances.ownership().is_standby());
        assert!(instances.fitness_tracker().needs_test);

        instances.record_test(vec![TestedFault::default()]);
        assert_eq!(shown(), "blocked");
        assert!(instances.ownership().is_standby());

        instances.record_test(Vec::new());
        assert_eq!(shown(), "standby");
    }

    #[test]
    fn only_a_live_instance_makes_this_one_a_standby() {
        let instances = InstanceChannel::default();
        instances.record_test(Vec::new());
        for (holder, ownership, state) in [
            (Holder::Other { reason: "psql".to_owned() }, Ownership::Obstructed, "blocked"),
            (Holder::Nobody, Ownership::Unowned, "starting"),
            (Holder::ThisProcess { reason: "reading".to_owned() }, Ownership::Unowned, "starting"),
        ] {
            assert_eq!(holder.publish(&instances).name(), state);
            assert_eq!(instances.ownership(), ownership);
        }
    }
}
