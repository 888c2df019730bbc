//! Decides how far the source may be confirmed.
//!
//! A source can only be told "everything up to here is safe", and brokers acknowledge out of order.
//! So events are numbered in commit order, and a position is confirmed once every event before it
//! is settled. Only two kinds of position are confirmed: that of a commit, and one that an idle
//! source reports between transactions. A position inside a transaction never is, so that a restart
//! cannot lose the rest of the transaction.
//!
//! An event that was settled by a write to the store, such as parking it, is confirmed only once
//! that write is *durable*, which means that it would survive a database failover. The write's
//! *barrier* is the position that must be durable for this. The barrier is met when the source's
//! stream reaches it, or when the store reports it as durable.
//!
//! There is no clock and no I/O.

mod bitmap;

use std::collections::VecDeque;

use pgoutbox_outbox::Position;

use self::bitmap::SettledBitmap;

/// Beyond this many pending positions, every second one is dropped. This bounds the memory while
/// one event is stuck. Dropping a position is safe, because confirming any later position covers it
/// too.
const MAX_PENDING_POSITIONS: usize = 64 * 1024;

/// Tracks which events of one session are settled, and derives the position that may be confirmed.
#[derive(Debug)]
pub struct AckTracker {
    events: SettledBitmap,
    /// The positions that cannot be confirmed yet, oldest first.
    pending: VecDeque<PendingPosition>,
    /// Each entry is an event number and a barrier. Nothing past that event is confirmed until the
    /// barrier is durable.
    barriers: Vec<(u64, Position)>,
    /// Every write up to here is known to be durable. This can be far ahead of `received`.
    durable: Position,
    /// The latest position that the source has sent.
    received: Position,
    in_transaction: bool,
    confirmable: Position,
}

/// `position` may be confirmed once every event numbered below `next_event` is settled.
#[derive(Clone, Copy, Debug)]
struct PendingPosition {
    next_event: u64,
    position: Position,
}

impl AckTracker {
    /// Starts tracking a stream in which everything up to `confirmable` is settled.
    pub fn new(confirmable: Position) -> Self {
        Self {
            events: SettledBitmap::default(),
            pending: VecDeque::new(),
            barriers: Vec::new(),
            durable: confirmable,
            received: confirmable,
            in_transaction: false,
            confirmable,
        }
    }

    /// Opens a transaction, to which all events belong until [`Self::commit`].
    pub fn begin_transaction(&mut self) {
        self.in_transaction = true;
    }

    /// Registers the next event as unsettled, and returns its number.
    pub fn register_event(&mut self) -> u64 {
        self.events.add()
    }

    pub fn settle(&mut self, event: u64) {
        self.events.settle(event);
    }

    /// Keeps the event with this number, and all later ones, from being confirmed until `barrier`
    /// is [durable](Self::on_durable). The caller has either parked the event, or removed
    /// earlier events of its key from the store. A failover could undo that write before it is
    /// durable.
    ///
    /// A barrier does not wait for the events before it to be settled, because that could stop
    /// confirmation for good. For example, event B commits before the barrier of event A, and is
    /// parked too, with a later barrier. A would then wait for B, B for the next event, and so on.
    pub fn add_barrier(&mut self, event: u64, barrier: Position) {
        // An entry is redundant if another one has the same or an earlier event, and the same or a
        // later barrier.
        self.barriers.retain(|(known_event, known_barrier)| {
            *known_event < event || *known_barrier > barrier
        });
        let is_redundant = self
            .barriers
            .iter()
            .any(|(known_event, known_barrier)| *known_event <= event && *known_barrier >= barrier);
        if !is_redundant {
            self.barriers.push((event, barrier));
        }
    }

    /// Confirms no event that is registered from now on until `barrier` is durable.
    pub fn add_barrier_for_future_events(&mut self, barrier: Position) {
        self.add_barrier(self.events.next_number(), barrier);
    }

    /// Closes the open transaction. `position` is just after its commit, so confirming it confirms
    /// the whole transaction.
    pub fn commit(&mut self, position: Position) {
        self.in_transaction = false;
        self.on_position(position);
    }

    /// Records that every event up to `position` has been registered. A call within a transaction
    /// is ignored.
    pub fn on_position(&mut self, position: Position) {
        if !self.in_transaction {
            self.received = self.received.max(position);
            // Any position that the source sends is durable. PostgreSQL streams WAL to the relay
            // only after the failover standbys, which `synchronized_standby_slots`
            // lists, have received it.
            self.on_durable(position);

            let next_event = self.events.next_number();
            match self.pending.back_mut() {
                // If no event lies between two positions, only the later one is needed.
                Some(last) if last.next_event == next_event => {
                    last.position = last.position.max(position);
                }
                _ => self.pending.push_back(PendingPosition { next_event, position }),
            }
        }

        if self.pending.len() > MAX_PENDING_POSITIONS {
            let mut is_kept = false;
            self.pending.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
    }

    /// Records that every write up to `position` is durable, whether or not the events before it
    /// have been read.
    pub fn on_durable(&mut self, position: Position) {
        self.durable = self.durable.max(position);
    }

    /// Whether the oldest pending position has all its events settled. After [`Self::advance`],
    /// this means that only an unmet barrier keeps it from being confirmed.
    pub fn awaits_barrier(&self) -> bool {
        self.pending.front().is_some_and(|pending| {
            pending.next_event <= self.oldest_unsettled().unwrap_or(self.events.next_number())
        })
    }

    /// Moves the confirmable position as far as it may go.
    pub fn advance(&mut self) {
        let first_unsettled = self.oldest_unsettled().unwrap_or(self.events.next_number());
        while let Some(pending) = self.pending.front()
            && pending.next_event <= first_unsettled
        {
            let has_unmet_barrier = self
                .barriers
                .iter()
                .any(|(event, barrier)| *event < pending.next_event && *barrier > self.durable);
            if has_unmet_barrier {
                break;
            }
            self.confirmable = self.confirmable.max(pending.position);
            self.pending.pop_front();
        }
        self.barriers.retain(|(_, barrier)| *barrier > self.durable);
    }

    /// The position that may be confirmed, as of the last [`Self::advance`]: every event before it
    /// is settled, and their barriers are durable. The
    /// position never decreases.
    pub fn confirmable_position(&self) -> Position {
        self.confirmable
    }

    pub fn received(&self) -> Position {
        self.received
    }

    pub fn in_transaction(&self) -> bool {
        self.in_transaction
    }

    /// The number of the first event that is not settled.
    pub fn oldest_unsettled(&self) -> Option<u64> {
        self.events.oldest_unsettled()
    }

    /// Counts the oldest unsettled event and all later events, settled or not. A restart would read
    /// these again.
    pub fn events_since_oldest_unsettled(&self) -> u64 {
        self.oldest_unsettled().map_or(0, |oldest| self.events.next_number() - oldest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The position at the LSN `offset` of a streaming source.
    fn at(offset: u64) -> Position {
        // The sequence counts the rows that polling or a backfill has read, so it is always 0 in a
        // stream.
        let sequence = 0;
        Position::new(offset, sequence)
    }

    #[test]
    fn nothing_inside_a_transaction_is_confirmed() {
        let mut acks = AckTracker::new(at(1));
        acks.begin_transaction();
        let event = acks.register_event();
        acks.settle(event);
        acks.on_position(at(5));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(1));
        acks.commit(at(10));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(10));
    }

    #[test]
    fn a_commit_waits_for_the_slowest_delivery() {
        let mut acks = AckTracker::new(at(1));
        acks.begin_transaction();
        let events = [(); 3].map(|()| acks.register_event());
        acks.commit(at(10));
        // The events settle in reverse order. Until event 0 does, a restart would redeliver all
        // three.
        for (event, confirmable, redeliveries) in [(2, 1, 3), (1, 1, 3), (0, 10, 0)] {
            acks.settle(events[event]);
            acks.advance();
            assert_eq!(
                (acks.confirmable_position(), acks.events_since_oldest_unsettled()),
                (at(confirmable), redeliveries),
                "{event}"
            );
        }
    }

    #[test]
    fn a_parked_event_is_confirmed_only_once_its_barrier_is_durable() {
        let mut acks = AckTracker::new(at(1));
        for end in [10, 20, 30] {
            acks.begin_transaction();
            acks.register_event();
            acks.commit(at(end));
        }
        // Event 1 was parked by a write whose barrier is 35, so only the commit of event 0 may be
        // confirmed until then.
        (0..3).for_each(|event| acks.settle(event));
        acks.add_barrier(1, at(35));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(10));
        acks.on_position(at(34));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(10));
        acks.on_position(at(35));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(35));

        // A barrier for future events does not hold back a position that precedes them.
        acks.add_barrier_for_future_events(at(50));
        acks.on_position(at(40));
        acks.advance();
        assert_eq!(acks.confirmable_position(), at(40));
    }

    #[test]
    fn the_position_advances_while_events_are_parked_continuously() {
        let mut acks = AckTracker::new(at(1));
        for event in 0..100 {
            acks.begin_transaction();
            acks.register_event();
            acks.commit(at(10 * event + 10));
            // Each event is parked five commits after its own, with a barrier just past the latest
            // commit.
            if let Some(parked) = event.checked_sub(5) {
                acks.add_barrier(parked, at(10 * event + 15));
                acks.settle(parked);
            }
            acks.advance();
        }
        // Event `n` commits at `10 * n + 10`, so the stream has reached 1000. Event 94 was parked
        // last, and its barrier of 1005 is unmet. Confirmation therefore stops at the
        // commit of event 93.
        assert_eq!(acks.confirmable_position(), at(940));
    }

    #[test]
    fn a_stuck_event_does_not_make_pending_positions_grow_without_limit() {
        let mut acks = AckTracker::new(at(1));
        // Each event has its own commit, from position 2 on. All but event 0 are settled at once.
        let end = 1_000_000;
        for event in 0..end {
            acks.begin_transaction();
            acks.register_event();
            acks.commit(at(event + 2));
            if event > 0 {
                acks.settle(event);
            }
        }
        acks.advance();
        assert_eq!(
            (acks.confirmable_position(), acks.events_since_oldest_unsettled()),
            (at(1), end)
        );
        assert!(acks.pending.len() <= MAX_PENDING_POSITIONS);

        // The last commit may be among the dropped positions, so the check allows a margin of 64
        // commits.
        acks.settle(0);
        acks.advance();
        assert!(acks.confirmable_position() >= at(end - 64));
    }

    /// One step of a generated history.
    #[derive(Clone, Debug)]
    enum Step {
        /// The source sends a transaction with this many events.
        Transaction(usize),
        /// The source sends an idle position.
        Progress,
        /// The event with this number, modulo the number of events, is delivered.
        Settle(usize),
        /// An event, chosen as for `Settle`, is parked with a barrier that lies this far after the
        /// last position.
        Write(usize, u64),
        /// The store reports that writes are durable up to this far after the last position.
        Durable(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            (0usize..5).prop_map(Step::Transaction),
            Just(Step::Progress),
            // This is listed twice to make deliveries twice as likely as each other step.
            any::<usize>().prop_map(Step::Settle),
            any::<usize>().prop_map(Step::Settle),
            (any::<usize>(), 0u64..30).prop_map(|(which, after)| Step::Write(which, after)),
            (0u64..30).prop_map(Step::Durable),
        ];
        prop::collection::vec(step, 0..200)
    }

    proptest! {
        /// The model keeps the whole history, and recomputes the confirmed position from it after
        /// each step.
        #[test]
        fn generated_histories_agree_with_the_model(steps in steps()) {
            let mut acks = AckTracker::new(at(1));
            // Each event has `None` while it is unsettled, and then its barrier, which is 0 if it
            // was delivered.
            let mut settled = Vec::<Option<u64>>::new();
            // Each entry has the number of events before a position, and that position.
            let mut positions = Vec::<(usize, u64)>::new();
            // The latest position that the source has sent.
            let mut end = 1;
            let mut confirmable = 1;
            let mut durable = 1;
            for step in steps {
                match step {
                    Step::Transaction(events) => {
                        acks.begin_transaction();
                        for _ in 0..events {
                            prop_assert_eq!(acks.register_event(), settled.len() as u64);
                            settled.push(None);
                        }
                        end += 10;
                        acks.commit(at(end));
                        positions.push((settled.len(), end));
                    }
                    Step::Progress => {
                        end += 1;
                        acks.on_position(at(end));
                        positions.push((settled.len(), end));
                    }
                    Step::Settle(which) if !settled.is_empty() => {
                        let which = which % settled.len();
                        settled[which].get_or_insert(0);
                        acks.settle(which as u64);
                    }
                    Step::Write(which, after) if !settled.is_empty() => {
                        let which = which % settled.len();
                        if settled[which].is_none() {
                            settled[which] = Some(end + after);
                            acks.add_barrier(which as u64, at(end + after));
                            acks.settle(which as u64);
                        }
                    }
                    Step::Durable(after) => {
                        durable = durable.max(end + after);
                        acks.on_durable(at(end + after));
                    }
                    Step::Settle(_) | Step::Write(..) => {}
                }
                acks.advance();

                let is_durably_settled =
                    |event: &Option<u64>| event.is_some_and(|barrier| barrier <= end.max(durable));
                let is_safe = |(events_before, _): &&(usize, u64)| {
                    settled[..*events_before].iter().all(is_durably_settled)
                };
                let safe = positions.iter().filter(is_safe).map(|(_, position)| *position).max();
                confirmable = confirmable.max(safe.unwrap_or(1));
                prop_assert_eq!(acks.confirmable_position(), at(confirmable));
                let oldest = settled.iter().position(Option::is_none).map(|it| it as u64);
                prop_assert_eq!(acks.oldest_unsettled(), oldest);
            }
        }
    }
}
