//! Decides at which destinations one key may end on an old event.

use super::interface::ResendRow;
use crate::postgres::store::incomplete::{IncompleteCause, MissingEvents};

/// Further destinations of a key count as one unknown destination.
const MAX_DESTINATIONS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Completeness {
    destinations: Vec<DestinationState>,
    /// Any destination may have got an old event, as before a restart.
    may_be_rewound: bool,
}

#[derive(Debug, Default)]
struct DestinationState {
    name: Option<String>,
    /// Whether its last record may be a resent event. `None` until something arrives.
    is_rewound: Option<bool>,
    /// The place of the last row that it acknowledged.
    acknowledged: Option<i64>,
    missing: Option<MissingEvents>,
}

impl Completeness {
    pub(super) fn resumed(missing: &[MissingEvents]) -> Self {
        let state = |it: &MissingEvents| DestinationState {
            name: it.destination.clone(),
            missing: Some(it.clone()),
            ..DestinationState::default()
        };
        Self { destinations: missing.iter().map(state).collect(), may_be_rewound: true }
    }

    pub(super) fn on_arrival(&mut self, destination: Option<&str>) {
        self.update(destination, |it| it.is_rewound = Some(true));
    }

    pub(super) fn on_live_ack(&mut self, destination: &str) {
        self.update(Some(destination), |it| {
            it.is_rewound = if it.name.is_some() { Some(false) } else { it.is_rewound }
        });
    }

    /// One consumer often reads several destinations, so a key that stops halfway is rewound at all of them.
    pub(super) fn on_stop(&mut self) {
        self.may_be_rewound |= self.destinations.iter().any(|it| it.is_rewound == Some(true));
    }

    pub(super) fn on_acknowledged(&mut self, destination: Option<&str>, row: &ResendRow) {
        for unknown in self.destinations.iter_mut().filter(|it| it.name.is_none()) {
            unknown.missing.take_if(|it| it.cause == IncompleteCause::Deleted);
        }
        self.update(destination, |it| (it.acknowledged, it.missing) = (Some(row.place), None));
    }

    /// A row without a destination may belong to any, including one whose route was removed.
    pub(super) fn on_missing(
        &mut self,
        destination: Option<&str>,
        row: &ResendRow,
        cause: IncompleteCause,
    ) {
        // Only a newer row can replace a deleted one.
        let place = row.place.saturating_add((cause == IncompleteCause::Deleted).into());
        let record = |it: &mut DestinationState| {
            let event = it
                .missing
                .take()
                .filter(|it| it.cause != IncompleteCause::Deleted)
                .map_or_else(|| row.id.clone(), |it| it.event);
            it.missing = Some(MissingEvents { destination: it.name.clone(), event, place, cause });
        };
        if destination.is_none() {
            self.destinations.iter_mut().for_each(record);
        }
        if cause != IncompleteCause::Deleted || self.destinations.is_empty() {
            self.update(destination, record);
        }
    }

    pub(super) fn incomplete(&self) -> impl Iterator<Item = &MissingEvents> {
        self.destinations
            .iter()
            .filter(|it| it.is_rewound.unwrap_or(self.may_be_rewound))
            .filter_map(|it| it.missing.as_ref())
    }

    /// Whether the destination has acknowledged what an earlier resend left missing, and everything since.
    pub(super) fn covers(&self, earlier: &MissingEvents) -> bool {
        let relevant = || {
            self.destinations
                .iter()
                .filter(|it| earlier.destination.is_none() || it.name == earlier.destination)
        };
        relevant().all(|it| it.missing.is_none())
            && relevant().any(|it| it.acknowledged >= Some(earlier.place))
    }

    fn update(&mut self, name: Option<&str>, change: impl FnOnce(&mut DestinationState)) {
        let is_known = |name| self.destinations.iter().any(|it| it.name.as_deref() == name);
        let name = name.filter(|_| self.destinations.len() < MAX_DESTINATIONS || is_known(name));
        if !is_known(name) {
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
