//! Reports outcomes and live acknowledgements to the resender, and knows which keys they have paused.

use std::collections::{HashMap, HashSet};

use foldhash::fast::FixedState;

use crate::primitives::sabotage::{self, Fault};
use crate::relay::resend::{ReportSender, ResendOutcome, ResendReport, ResendTicket};
use crate::routing::Destination;

/// Bounds the reports for a key whose destinations contain event IDs.
const MAX_DESTINATIONS: usize = 16;

#[derive(Debug, Default)]
pub struct ResendReporter {
    reports: Option<ReportSender>,
    paused: HashSet<u64, FixedState>,
    /// Smaller tickets precede the current watch.
    first_ticket: ResendTicket,
    next_ticket: ResendTicket,
    in_flight: usize,
    /// By watched key: the destinations whose live acknowledgement was reported since its last outcome.
    reported: HashMap<u64, Vec<Destination>, FixedState>,
    incomplete: HashMap<u64, Vec<String>, FixedState>,
}

impl ResendReporter {
    pub fn watch(&mut self, keys: &[u64], incomplete: Vec<(u64, String)>, reports: ReportSender) {
        (self.reports, self.first_ticket) = (Some(reports), self.next_ticket);
        self.paused.clear();
        self.reported = keys.iter().map(|key| (*key, Vec::new())).collect();
        self.incomplete.clear();
        for (key, destination) in incomplete {
            self.incomplete.entry(key).or_default().push(destination);
        }
    }

    pub fn needs_acks(&self) -> bool {
        self.in_flight > 0 || !self.reported.is_empty() || !self.incomplete.is_empty()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub fn resume(&mut self, key: u64) {
        self.paused.remove(&key);
    }

    pub fn must_withhold(&self, ticket: ResendTicket, key: Option<u64>) -> bool {
        let is_paused = key.is_some_and(|key| self.paused.contains(&key));
        ticket < self.first_ticket || is_paused && !sabotage::active(Fault::ResendPastFailure)
    }

    pub fn on_accepted(&mut self, ticket: ResendTicket) {
        self.next_ticket = ticket + 1;
        self.in_flight += 1;
    }

    pub fn on_outcome(&mut self, ticket: ResendTicket, key: Option<u64>, outcome: ResendOutcome) {
        self.in_flight -= 1;
        if ticket >= self.first_ticket {
            self.paused.extend(key.filter(|_| outcome.pauses_key));
            key.and_then(|key| self.reported.get_mut(&key)).into_iter().for_each(Vec::clear);
            self.report(ResendReport::Outcome(ticket, outcome));
        }
    }

    pub fn on_live_ack(&mut self, key: u64, destination: &Destination) {
        let is_awaited = self
            .incomplete
            .get_mut(&key)
            .is_some_and(|it| it.extract_if(.., |name| *name == destination.name()).count() > 0);
        let reported = self
            .reported
            .get_mut(&key)
            .filter(|it| it.len() < MAX_DESTINATIONS && !it.contains(destination));
        if reported.map(|it| it.push(destination.clone())).is_some() || is_awaited {
            self.report(ResendReport::LiveAck(key, destination.name().into_owned()));
        }
    }

    pub fn report(&self, report: ResendReport) {
        // The resender ends before a draining session does.
        self.reports.as_ref().and_then(|it| it.try_send(report).ok());
    }
}
