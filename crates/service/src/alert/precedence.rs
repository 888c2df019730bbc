//! Decides which default alerts are held back, so that one incident pages once.
//!
//! An alert is *held back* while a critical alert for its cause is firing: it stays pending, and
//! fires as soon as that alert is resolved. A rule that is disabled, pending or less than critical
//! holds nothing back, so an incident always has a page. Custom rules take no part in this.
//!
//! The rules in `deploy/prometheus` make the same decisions, except that they cannot see why a
//! relay has halted.

use pgoutbox_config::{AlertRule, Severity};

use crate::status::Readings;

const PUBLICATION_GAP: &str = "PgoutboxPublicationGap";
const SYNCHRONOUS_WALSENDER: &str = "PgoutboxSynchronousWalsender";
const BROKER_UNREACHABLE: &str = "PgoutboxBrokerUnreachable";
const HALTED: &str = "PgoutboxHalted";
const TABLE_GAP: &str = "PgoutboxTableGap";
const WAL_STATUS_EXTENDED: &str = "PgoutboxWalStatusExtended";
const WAL_STATUS_UNRESERVED: &str = "PgoutboxWalStatusUnreserved";
const NO_RELAY_ACTIVE: &str = "PgoutboxNoRelayActive";
const WINDOW_FULL: &str = "PgoutboxWindowFull";
const NOTHING_DELIVERED: &str = "PgoutboxNothingDelivered";

/// Each alert that can be held back, with the alerts for its possible causes. An alert is listed
/// after all of its causes, so no two alerts can hold each other back.
const CAUSES: [(&str, &[&str]); 7] = [
    (HALTED, &[PUBLICATION_GAP, SYNCHRONOUS_WALSENDER]),
    (TABLE_GAP, &[PUBLICATION_GAP]),
    // A lost slot raises the alert for a halt, even before the relay has halted.
    (WAL_STATUS_EXTENDED, &[HALTED]),
    (WAL_STATUS_UNRESERVED, &[HALTED]),
    (NO_RELAY_ACTIVE, &[SYNCHRONOUS_WALSENDER, BROKER_UNREACHABLE, HALTED]),
    // A publication gap leaves the other tables running, so it does not explain these two.
    (WINDOW_FULL, &[BROKER_UNREACHABLE, HALTED]),
    (
        NOTHING_DELIVERED,
        &[SYNCHRONOUS_WALSENDER, BROKER_UNREACHABLE, HALTED, NO_RELAY_ACTIVE, WINDOW_FULL],
    ),
];

/// Returns a key that sorts `rule` after every rule that can hold it back.
pub(super) fn evaluation_order(rule: &AlertRule) -> Option<usize> {
    CAUSES.iter().position(|(name, _)| *name == rule.name)
}

/// Whether the alert of `firing` holds back that of `rule`.
pub(super) fn holds_back(firing: &AlertRule, rule: &AlertRule, readings: &Readings) -> bool {
    let is_possible_cause = CAUSES
        .iter()
        .any(|(name, causes)| *name == rule.name && causes.contains(&firing.name.as_str()));
    if !is_possible_cause || firing.severity != Severity::Critical {
        return false;
    }
    // An alert with other labels may be routed to other people.
    if !routing_labels(firing).eq(routing_labels(rule)) {
        return false;
    }

    match (firing.name.as_str(), rule.name.as_str()) {
        // While another sink is connected, the outage does not explain why everything has stopped.
        (BROKER_UNREACHABLE, _) => readings.relay.sinks.iter().all(|sink| !sink.connected),
        // Any other cause of the halt is an incident of its own.
        (PUBLICATION_GAP, HALTED) => {
            let relay = &readings.relay;
            let gap = relay.publication_gap.as_ref();
            gap.is_some_and(|gap| relay.state.reason() == Some(gap.reason.as_str()))
                && !readings.is_slot_lost()
        }
        // A slot that can still be saved needs an action of its own.
        (_, WAL_STATUS_EXTENDED | WAL_STATUS_UNRESERVED) => readings.is_slot_lost(),
        _ => true,
    }
}

fn routing_labels(rule: &AlertRule) -> impl Iterator<Item = (&String, &String)> {
    rule.labels.iter().filter(|(name, _)| !matches!(name.as_str(), "alertname" | "severity"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_is_a_critical_default_rule_that_is_evaluated_before_its_symptoms() {
        let defaults = AlertRule::defaults(/* runbooks */ "");
        let default = |name: &str| defaults.iter().find(|rule| rule.name == name).unwrap();
        for (symptom, causes) in CAUSES {
            for cause in causes {
                assert_eq!(default(cause).severity, Severity::Critical, "{cause}");
                assert!(
                    evaluation_order(default(cause)) < evaluation_order(default(symptom)),
                    "{cause} must precede {symptom}"
                );
            }
        }
    }
}
