//! Decides whether `pgoutbox wait` keeps waiting for parked events, or fails because they need an
//! operator.

use pgoutbox_config::{Config, PostgresConfig, SourceMode, WalBudget};
use pgoutbox_outbox::ReplacedKey;
use pgoutbox_postgres_store::parked::UndeliveredSummary;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::pause::Pauses;
use pgoutbox_routing::Router;

use super::undeliverable;

/// Judges the parked events in each check of one `pgoutbox wait`.
pub(super) struct ParkedCheck {
    router: Router,
    /// Whether any check has found events that were parked under a column hold which the
    /// configuration has since resolved. The flag stays set after those are delivered, because the
    /// events that were parked behind them may still be waiting, and must not fail the command.
    has_seen_resolved_hold: bool,
}

impl ParkedCheck {
    pub(super) fn new(config: &Config<PostgresConfig>) -> Self {
        Self { router: Router::new(config), has_seen_resolved_hold: false }
    }

    /// Returns the reason to keep waiting for one relay's parked events, if it has any. Fails if
    /// waiting would not help. Each of `groups` summarizes the events that are undelivered for one
    /// kind of reason.
    pub(super) fn obstacle(
        &mut self,
        source: &PostgresConfig,
        catalog: &Catalog,
        groups: &[UndeliveredSummary],
        pauses: &Pauses,
    ) -> Result<Option<String>, Failure> {
        let Some(first) = groups.first() else { return Ok(None) };
        // With a WAL budget, the relay parks events during a broker outage so that the slot can
        // advance. They are delivered when the outage ends, so keep waiting for them.
        let parks_during_outage =
            source.mode == SourceMode::Wal && source.wal_budget != WalBudget::Off;

        let was_ever_paused = pauses.revision > 0;
        let has_pause = !pauses.pauses.is_empty();

        for group in groups {
            // Keep waiting if a pause may explain the events. That includes one that has ended,
            // because the relay needs time to deliver the events that it parked meanwhile.
            // `is_transient` means that the events only wait for an unavailable destination, or
            // behind other events.
            if (group.may_be_paused && was_ever_paused) || (group.is_transient && has_pause) {
                continue;
            }
            // An event under a column hold keeps its stored failure until it is retried, even if
            // the configuration has been corrected. So check whether its shape would still be held,
            // either for a missing or ambiguous column, or for a replaced key column that some rows
            // may not have filled.
            if let Some(shape) = group.held_shape(source, catalog)
                && shape.bindings.hold.is_none()
                && !shape.bindings.replaced_keys.iter().any(ReplacedKey::can_hold)
                && self.router.check_columns(&shape).is_ok()
            {
                self.has_seen_resolved_hold = true;
                continue;
            }
            let is_parked_for_outage = group.is_transient && parks_during_outage;
            let may_follow_resolved_hold = group.is_untried && self.has_seen_resolved_hold;
            if !is_parked_for_outage && !may_follow_resolved_hold {
                let count = count_events_like(group, groups);
                return Err(undeliverable(count, &group.first_id, group.reason.as_deref()));
            }
        }

        let events = counted(count_events_like(first, groups), "parked event");
        Ok(Some(format!("{events} not delivered yet, starting with `{}`", first.first_id)))
    }
}

/// Counts the incomplete events of `groups` if `group` is incomplete, and otherwise the rest. An
/// incomplete event's backfilled row may be parked too, so a total would count it twice.
fn count_events_like(group: &UndeliveredSummary, groups: &[UndeliveredSummary]) -> u64 {
    groups.iter().filter(|it| it.is_incomplete == group.is_incomplete).map(|it| it.events).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(events: u64, is_incomplete: bool) -> UndeliveredSummary {
        let fields = serde_json::json!({
            "events": events, "first_id": "1", "is_incomplete": is_incomplete,
            "is_transient": false, "is_untried": false, "may_be_paused": false,
        });
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn incomplete_events_are_not_added_to_other_parked_events() {
        let groups = [group(50, true), group(1, false), group(319, false)];
        assert_eq!(groups.each_ref().map(|it| count_events_like(it, &groups)), [50, 320, 320]);
    }
}
