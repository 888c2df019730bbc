//! Tracks, for one ordering key, which destinations a resend may leave with an old event as the
//! last one that they received.
//!
//! A resend *rewinds* a key at a destination when an old event arrives there. The key is
//! *incomplete* at that destination if its newest events then fail to follow.

use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteCause, MissingEvents};

use super::interface::ResendRow;

/// How many destinations are tracked for one key. Any further ones count as a single unknown
/// destination.
const MAX_DESTINATIONS: usize = 64;

/// What each destination has received of one key, and what it lacks.
#[derive(Debug, Default)]
pub(super) struct Completeness {
    destinations: Vec<DestinationState>,
    /// Whether a destination counts as rewound although nothing was seen to arrive there.
    assumes_rewound: bool,
    /// The places of the rows that were left out because their events are skipped or dead.
    set_aside_places: Vec<i64>,
}

#[derive(Debug, Default)]
struct DestinationState {
    /// `None` stands for an unknown destination.
    name: Option<String>,
    last_arrival: LastArrival,
    /// The place of the last row that the destination acknowledged.
    acknowledged_place: Option<i64>,
    /// The events after that row that the destination will not receive.
    missing: Option<MissingEvents>,
}

/// The kind of the last event that may have reached a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LastArrival {
    #[default]
    Unknown,
    Resent,
    Live,
}

impl Completeness {
    /// The state of a key that may already be rewound anywhere, such as after a restart. It is
    /// known to lack `missing`.
    pub(super) fn resumed(missing: &[MissingEvents]) -> Self {
        let destinations = missing.iter().map(|events| DestinationState {
            name: events.destination.clone(),
            missing: Some(events.clone()),
            ..DestinationState::default()
        });
        Self { destinations: destinations.collect(), assumes_rewound: true, ..Self::default() }
    }

    /// Records that a resent event has or may have reached the destination.
    pub(super) fn on_arrival(&mut self, destination: Option<&str>) {
        self.update(destination, |state| state.last_arrival = LastArrival::Resent);
    }

    /// Records that the destination has acknowledged a live event, so that the key is no longer
    /// rewound there.
    pub(super) fn on_live_ack(&mut self, destination: &str) {
        self.update(Some(destination), |state| {
            // Beyond `MAX_DESTINATIONS`, `update` passes the state of the unknown destination. That
            // state stays as it is, because it can stand for several destinations, and
            // only one of them has received the live event.
            if state.name.is_some() {
                state.last_arrival = LastArrival::Live;
            }
        });
    }

    /// Records that the resend has given up on the key's remaining rows. If the key is rewound at
    /// any destination, it then counts as rewound even where nothing has arrived, because one
    /// consumer often reads several destinations.
    pub(super) fn on_stop(&mut self) {
        if self.destinations.iter().any(|state| state.last_arrival == LastArrival::Resent) {
            self.assumes_rewound = true;
        }
    }

    /// Records that the destination has acknowledged `row`, which supersedes the earlier rows that
    /// it lacks.
    pub(super) fn on_acknowledged(&mut self, destination: Option<&str>, row: &ResendRow) {
        // A row that was deleted before it could be resent cannot be routed, so `on_missing` may
        // have recorded it under the unknown destination. This newer row supersedes it,
        // whichever destination has acknowledged it.
        for unknown in self.destinations.iter_mut().filter(|state| state.name.is_none()) {
            unknown.missing.take_if(|missing| missing.cause == IncompleteCause::Deleted);
        }
        self.update(destination, |state| {
            state.acknowledged_place = Some(row.place);
            state.missing = None;
        });
    }

    /// Records that no destination needs `row`, because its event is skipped or dead.
    pub(super) fn on_set_aside(&mut self, row: &ResendRow) {
        self.set_aside_places.push(row.place);
    }

    /// Records that `row` will not be delivered.
    pub(super) fn on_missing(
        &mut self,
        destination: Option<&str>,
        row: &ResendRow,
        cause: IncompleteCause,
    ) {
        // A row without a destination may belong to any, including one whose route was removed.
        if destination.is_none() {
            for state in &mut self.destinations {
                state.add_missing(row, cause);
            }
        }
        // Record the row under its own destination, or under the unknown one if it has none. Skip
        // that for a deleted row if the loop above has already recorded it somewhere.
        if cause != IncompleteCause::Deleted || self.destinations.is_empty() {
            self.update(destination, |state| state.add_missing(row, cause));
        }
    }

    /// The missing events of each destination at which the key is rewound.
    pub(super) fn incomplete(&self) -> impl Iterator<Item = &MissingEvents> {
        self.destinations
            .iter()
            .filter(|state| self.is_rewound(state))
            .filter_map(|state| state.missing.as_ref())
    }

    /// Returns whether this resend makes up for `earlier`, the events that a previous resend left
    /// missing. Their destination must now lack nothing, and must have acknowledged a row at or
    /// after `earlier.place`.
    ///
    /// If their destination is unknown, no destination may lack events, and at least one must have
    /// acknowledged such a row.
    pub(super) fn covers(&self, earlier: &MissingEvents) -> bool {
        let mut relevant = self
            .destinations
            .iter()
            .filter(|state| earlier.destination.is_none() || state.name == earlier.destination);
        let lacks_nothing = relevant.clone().all(|state| state.missing.is_none());
        lacks_nothing && relevant.any(|state| state.has_reached(earlier.place))
    }

    /// Returns whether the last of the events that a previous resend left missing is now skipped or
    /// dead, and this resend leaves no other event missing.
    pub(super) fn has_set_aside_last_of(&self, earlier: &MissingEvents) -> bool {
        earlier.cause != IncompleteCause::Deleted
            && self.set_aside_places.contains(&earlier.place)
            && self.destinations.iter().all(|state| state.missing.is_none())
    }

    fn is_rewound(&self, state: &DestinationState) -> bool {
        match state.last_arrival {
            LastArrival::Unknown => self.assumes_rewound,
            LastArrival::Resent => true,
            LastArrival::Live => false,
        }
    }

    fn is_tracked(&self, name: Option<&str>) -> bool {
        self.destinations.iter().any(|state| state.name.as_deref() == name)
    }

    /// Applies `change` to the state of a destination, which is added if it is new.
    fn update(&mut self, mut name: Option<&str>, change: impl FnOnce(&mut DestinationState)) {
        if self.destinations.len() >= MAX_DESTINATIONS && !self.is_tracked(name) {
            name = None;
        }
        if !self.is_tracked(name) {
            // Avoid spare capacity to save memory: a resend tracks thousands of keys at once, and
            // most have only one destination.
            self.destinations.reserve_exact(1);
            self.destinations.push(DestinationState {
                name: name.map(str::to_owned),
                ..DestinationState::default()
            });
        }
        if let Some(state) = self.destinations.iter_mut().find(|it| it.name.as_deref() == name) {
            change(state);
        }
    }
}

impl DestinationState {
    fn has_reached(&self, place: i64) -> bool {
        self.acknowledged_place.is_some_and(|acknowledged| acknowledged >= place)
    }

    /// Extends the missing events to `row`. They are stored as the ID of the first one that still
    /// exists, at which a later resend must start, and the place that it must reach.
    fn add_missing(&mut self, row: &ResendRow, cause: IncompleteCause) {
        let event = match self.missing.take() {
            Some(earlier) if earlier.cause != IncompleteCause::Deleted => earlier.event,
            _ => row.id.clone(),
        };
        // A deleted row can never be resent, so a later resend must reach a place beyond it to
        // complete the key.
        let place =
            if cause == IncompleteCause::Deleted { row.place.saturating_add(1) } else { row.place };
        self.missing = Some(MissingEvents { destination: self.name.clone(), event, place, cause });
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::row;
    use super::*;

    const ORDERS: Option<&str> = Some("orders");

    fn acknowledged_up_to(place: i64) -> Completeness {
        let mut key = Completeness::default();
        key.on_arrival(ORDERS);
        key.on_acknowledged(ORDERS, &row(place));
        key
    }

    #[test]
    fn a_rewound_key_is_incomplete_until_a_live_event_arrives() {
        let mut key = acknowledged_up_to(1);
        key.on_missing(ORDERS, &row(2), IncompleteCause::Rejected);
        key.on_missing(ORDERS, &row(3), IncompleteCause::Rejected);
        let missing = key.incomplete().next().unwrap();
        assert_eq!(missing.event, row(2).id);
        assert_eq!(missing.place, 3);

        key.on_live_ack("orders");
        assert_eq!(key.incomplete().count(), 0);
    }

    #[test]
    fn an_untouched_destination_is_incomplete_only_if_the_key_stops() {
        let mut key = acknowledged_up_to(1);
        key.on_missing(Some("invoices"), &row(2), IncompleteCause::Rejected);
        assert_eq!(key.incomplete().count(), 0);

        key.on_stop();
        assert_eq!(key.incomplete().count(), 1);
    }

    #[test]
    fn a_missing_event_that_was_skipped_since_is_no_longer_needed() {
        let mut earlier = acknowledged_up_to(1);
        earlier.on_missing(ORDERS, &row(2), IncompleteCause::Rejected);
        earlier.on_missing(ORDERS, &row(3), IncompleteCause::Rejected);
        let missing = earlier.incomplete().next().unwrap();

        let mut repair = acknowledged_up_to(2);
        assert!(!repair.has_set_aside_last_of(missing));
        repair.on_set_aside(&row(3));
        assert!(repair.has_set_aside_last_of(missing));
        repair.on_missing(ORDERS, &row(4), IncompleteCause::Rejected);
        assert!(!repair.has_set_aside_last_of(missing));
    }

    #[test]
    fn only_a_newer_row_replaces_a_deleted_one() {
        let mut key = acknowledged_up_to(1);
        let unknown_destination = None;
        key.on_missing(unknown_destination, &row(2), IncompleteCause::Deleted);
        let missing = key.incomplete().next().unwrap();
        assert!(!acknowledged_up_to(2).covers(missing));
        assert!(acknowledged_up_to(3).covers(missing));
    }
}
