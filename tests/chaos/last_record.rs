//! Checks that each key ends on its newest event. Webhooks and NATS deduplicate; Kafka and RabbitMQ do not.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::Result;
use crate::brokers::Broker;
use crate::common::blocking::pause;
use crate::faults::Fault;
use crate::ledger::Outcome;
use crate::oracle::Owed;
use crate::relay::Instance;
use crate::walk::Walk;

/// How long after a freeze or a stalled link the requests in flight may still arrive.
const LATE_ARRIVALS: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct LastRecords {
    /// By relay, sink and key. Only those since the last settle point that the guarantee covers.
    events: BTreeMap<(usize, usize, String), usize>,
    late_until: Option<Instant>,
}

impl LastRecords {
    pub fn record(&mut self, key: (usize, usize, String), number: usize, is_exempt: bool) {
        match is_exempt || self.late_until.is_some() {
            true => self.events.remove(&key),
            false => self.events.insert(key, number),
        };
    }

    pub fn allow_for(&mut self, fault: &Fault) {
        if matches!(fault, Fault::Frozen { .. } | Fault::Stalled { .. }) {
            self.late_until = Some(Instant::now() + LATE_ARRIVALS);
        }
    }

    /// All sinks have been read since this moment.
    pub fn consumed(&mut self, since: Instant) {
        self.late_until.take_if(|until| *until < since);
    }
}

impl Walk<'_> {
    /// Waits, because a relay may still be repeating events. Earlier releases lack this guarantee.
    pub fn check_last_records(&mut self) -> Result {
        self.await_resends()?;
        let deadline = Instant::now() + self.options.timeout;
        while let Some(stale) = self.stale_key()?.filter(|_| self.options.old_binary.is_none()) {
            if Instant::now() > deadline {
                return self.reject("rewound: a key ends on an old event", &stale);
            }
            self.attend(stale[0].0, 1)?;
            pause(500);
            self.consume(true)?;
        }
        let checked = std::mem::take(&mut self.last_records.events).len();
        self.totals.add("walks", "last records checked", checked);
        Ok(())
    }

    fn has_open_resend(&self) -> Result<bool> {
        let open = self.sql.rows("SELECT slot FROM pgoutbox.relay WHERE resend ? 'asked_at' AND resend ->> 'ended_at' IS NULL")?.concat();
        Ok(self
            .live_relays()
            .into_iter()
            .flat_map(|it| self.slots(it))
            .any(|it| open.contains(&it)))
    }

    /// Whether the relay's status names the key, or a whole table.
    fn is_reported(&self, relay: usize, key: &str) -> bool {
        self.relays[relay].instances.iter().filter_map(Instance::status).any(|status| {
            let mut entries = status["monitor"]["incomplete_keys"].as_array().into_iter().flatten();
            entries.any(|it| it["key"].as_str().is_none_or(|it| it.ends_with(key)))
        })
    }

    pub fn await_resends(&mut self) -> Result {
        let deadline = Instant::now() + 2 * self.options.timeout;
        while self.has_open_resend()? {
            if Instant::now() > deadline {
                return Err("stalled: a resend does not end".into());
            }
            self.live_relays().into_iter().try_for_each(|relay| self.attend(relay, 1))?;
            for relay in self.live_relays() {
                self.cli(relay, &["resend", "--no-wait"], 3000)?;
            }
            pause(300);
        }
        self.consume(true)
    }

    /// The last and the newest event of such a key.
    fn stale_key(&self) -> Result<Option<[Owed; 2]>> {
        for (key @ &(relay, sink, _), &last) in &self.last_records.events {
            let (old, new) = (&self.events[last], &self.events[self.newest[key]]);
            // After a route has moved, the rest of the key goes to the other sink.
            let has_moved =
                new.duties.get(&relay).is_none_or(|it| it.deliveries.iter().any(|to| *to != sink));
            // A receiver that deduplicates accepts only the repeats that first went to the other sink.
            let was_unknown = matches!(self.scenario.sinks[sink], Broker::Http | Broker::Nats)
                && old
                    .duties
                    .get(&relay)
                    .is_some_and(|it| it.resends == 0 && it.deliveries[0] != sink);
            if last == new.number
                || was_unknown
                || has_moved
                || self.relays[relay].dropped
                || [old.outcome, new.outcome] != [Outcome::Committed; 2]
            {
                continue;
            }
            let is_ordered = [old, new].iter().all(|it| it.has_sequence && !it.has_cached_sequence);
            let is_covered = match new.source {
                Some(table) => is_ordered && self.present(table)?.contains(&new.number),
                None => self.relays[relay].exposed.is_none() && !self.relays[relay].polls,
            };
            if is_covered && !self.is_reported(relay, &new.key) {
                return Ok(Some([(relay, last), (relay, new.number)]));
            }
        }
        Ok(None)
    }
}
