//! Decides how far the source may be confirmed.
//!
//! A source can only be told "everything up to here is safe", and brokers acknowledge out of order.
//! So events are numbered in commit order, and a position is confirmed once every event before it is
//! settled. Positions are those of commits and of idle keepalives only, never one inside a transaction (guarantee 1).
//!
//! An event that was settled by a write to the store is confirmed only once that write is durable (guarantee 3).
//! The write's *barrier* is the position that must be durable for this. The barrier is met when the source's stream
//! passes it, or when the store reports it as durable.
//!
//! Intake registers events and positions here, and parking settles the events. The module has no clock and no I/O.

mod book;

use std::collections::VecDeque;

use self::book::Book;
use crate::outbox::Position;

/// Beyond this many pending positions, every second one is dropped. This bounds the memory while one event is stuck.
const POSITIONS: usize = 64 * 1024;

/// Tracks which events of one session are settled, and derives the position that may be confirmed.
#[derive(Debug)]
pub struct Marks {
    book: Book,
    /// The positions that cannot be confirmed yet, oldest first.
    waiting: VecDeque<Mark>,
    /// Each entry is an event number and a barrier. Nothing past that event is confirmed until the barrier is durable.
    writes: Vec<(u64, Position)>,
    /// Every write up to here is known to be durable. This can be far ahead of `received`.
    durable: Position,
    /// The latest position that the source has sent.
    received: Position,
    in_transaction: bool,
    confirmed: Position,
}

/// `position` may be confirmed once every event numbered below `next_event` is settled.
#[derive(Clone, Copy, Debug)]
struct Mark {
    before: u64,
    position: Position,
}

impl Marks {
    /// Starts tracking a stream in which everything up to `confirmed` is settled.
    pub fn new(confirmed: Position) -> Self {
        Self {
            book: Book::default(),
            waiting: VecDeque::new(),
            writes: Vec::new(),
            durable: confirmed,
            received: confirmed,
            in_transaction: false,
            confirmed,
        }
    }

    /// Opens a transaction, to which all events belong until [`Self::commit`].
    pub fn begin(&mut self) {
        self.in_transaction = true;
    }

    /// Registers the next event as unsettled, and returns its number.
    pub fn event(&mut self) -> u64 {
        self.book.add()
    }

    /// Records that the event with this number is settled.
    pub fn settle(&mut self, event: u64) {
        self.book.settle(event);
    }

    /// Confirms nothing past the event with this number until `barrier` is [durable](Self::on_durable). The event, or an
    /// earlier one of its key, depends on a write that a standby may lack until then.
    ///
    /// The confirmed position need not reach the barrier itself. Each event is parked after its own commit, so such a
    /// rule would freeze the position for as long as events keep being parked.
    pub fn depends(&mut self, event: u64, barrier: Position) {
        // An entry is redundant if another one has the same or an earlier event, and the same or a later barrier.
        self.writes.retain(|(known_event, known_barrier)| {
            *known_event < event || *known_barrier > barrier
        });
        let is_redundant = self
            .writes
            .iter()
            .any(|(known_event, known_barrier)| *known_event <= event && *known_barrier >= barrier);
        if !is_redundant {
            self.writes.push((event, barrier));
        }
    }

    /// Confirms no event that is registered from now on until `barrier` is durable.
    pub fn depends_from_here(&mut self, barrier: Position) {
        self.depends(self.book.next(), barrier);
    }

    /// Closes the open transaction, which ends before `position`.
    pub fn commit(&mut self, position: Position) {
        self.in_transaction = false;
        self.progress(position);
    }

    /// Records that every event up to `position` has been registered. A call within a transaction is ignored.
    pub fn progress(&mut self, position: Position) {
        if !self.in_transaction {
            self.received = self.received.max(position);
            // A walsender sends nothing that the standbys in `synchronized_standby_slots` lack.
            self.on_durable(position);

            let next_event = self.book.next();
            match self.waiting.back_mut() {
                // If no event lies between two positions, only the later one is needed.
                Some(last) if last.before == next_event => {
                    last.position = last.position.max(position)
                }
                _ => self.waiting.push_back(Mark { before: next_event, position }),
            }
        }

        if self.waiting.len() > POSITIONS {
            let mut is_kept = false;
            self.waiting.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
    }

    /// Records that every write up to `position` is durable, whether or not the events before it have been read.
    pub fn on_durable(&mut self, position: Position) {
        self.durable = self.durable.max(position);
    }

    /// Whether the oldest pending position has all its events settled. After [`Self::advance`], this means that only an
    /// unmet barrier keeps it from being confirmed.
    pub fn awaits_barrier(&self) -> bool {
        self.waiting
            .front()
            .is_some_and(|pending| pending.before <= self.oldest().unwrap_or(self.book.next()))
    }

    /// Moves the confirmed position as far as it may go.
    pub fn advance(&mut self) {
        let first_unsettled = self.oldest().unwrap_or(self.book.next());
        while let Some(pending) = self.waiting.front()
            && pending.before <= first_unsettled
        {
            let has_unmet_barrier = self
                .writes
                .iter()
                .any(|(event, barrier)| *event < pending.before && *barrier > self.durable);
            if has_unmet_barrier {
                break;
            }
            self.confirmed = self.confirmed.max(pending.position);
            self.waiting.pop_front();
        }
        self.writes.retain(|(_, barrier)| *barrier > self.durable);
    }

    /// The position before which everything is settled. It never decreases.
    pub fn confirmed(&self) -> Position {
        self.confirmed
    }

    /// The last position that the source has reached.
    pub fn received(&self) -> Position {
        self.received
    }

    /// Whether a transaction has begun and its commit has not come.
    pub fn in_transaction(&self) -> bool {
        self.in_transaction
    }

    /// The number of the first event that is not settled.
    pub fn oldest(&self) -> Option<u64> {
        self.book.oldest()
    }

    /// Counts the oldest unsettled event and all later events, settled or not. A restart would read these again.
    pub fn again(&self) -> u64 {
        self.oldest().map_or(0, |oldest| self.book.next() - oldest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(offset: u64) -> Position {
        Position::new(offset, 0)
    }

    #[test]
    fn nothing_inside_a_transaction_is_confirmed() {
        let mut acks = Marks::new(at(1));
        acks.begin();
        let event = acks.event();
        acks.settle(event);
        acks.progress(at(5));
        acks.advance();
        assert_eq!(acks.confirmed(), at(1));
        acks.commit(at(10));
        acks.advance();
        assert_eq!(acks.confirmed(), at(10));
    }

    #[test]
    fn a_commit_waits_for_the_slowest_delivery() {
        let mut acks = Marks::new(at(1));
        acks.begin();
        let events = [(); 3].map(|()| acks.event());
        acks.commit(at(10));
        for (event, confirmed, redeliveries) in [(2, 1, 3), (1, 1, 3), (0, 10, 0)] {
            acks.settle(events[event]);
            acks.advance();
            assert_eq!((acks.confirmed(), acks.again()), (at(confirmed), redeliveries), "{event}");
        }
    }

    #[test]
    fn what_a_write_has_settled_is_confirmed_only_from_that_write_on() {
        let mut acks = Marks::new(at(1));
        for end in [10, 20, 30] {
            acks.begin();
            acks.event();
            acks.commit(at(end));
        }
        // Event 1 was parked by a write whose barrier is 35, so only the commit of event 0 may be confirmed until then.
        (0..3).for_each(|event| acks.settle(event));
        acks.depends(1, at(35));
        acks.advance();
        assert_eq!(acks.confirmed(), at(10));
        acks.progress(at(34));
        acks.advance();
        assert_eq!(acks.confirmed(), at(10));
        acks.progress(at(35));
        acks.advance();
        assert_eq!(acks.confirmed(), at(35));

        // A barrier for future events does not hold back a position that precedes them.
        acks.depends_from_here(at(50));
        acks.progress(at(40));
        acks.advance();
        assert_eq!(acks.confirmed(), at(40));
    }

    #[test]
    fn events_that_are_parked_without_a_pause_do_not_hold_the_position() {
        let mut acks = Marks::new(at(1));
        for event in 0..100 {
            acks.begin();
            acks.event();
            acks.commit(at(10 * event + 10));
            // Each event is parked five commits after its own, with a barrier just past the latest commit.
            if let Some(parked) = event.checked_sub(5) {
                acks.depends(parked, at(10 * event + 15));
                acks.settle(parked);
            }
            acks.advance();
        }
        // Event 94 was parked last, and its barrier is unmet. Event 93 committed at 940.
        assert_eq!(acks.confirmed(), at(940));
    }

    #[test]
    fn one_event_that_waits_for_long_does_not_fill_the_memory() {
        let mut acks = Marks::new(at(1));
        let end = 1_000_000;
        for event in 0..end {
            acks.begin();
            acks.event();
            acks.commit(at(event + 2));
            if event > 0 {
                acks.settle(event);
            }
        }
        acks.advance();
        assert_eq!((acks.confirmed(), acks.again()), (at(1), end));
        assert!(acks.waiting.len() <= POSITIONS);

        // The result is approximate, because some positions were dropped.
        acks.settle(0);
        acks.advance();
        assert!(acks.confirmed() >= at(end - 64));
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
        /// An event, chosen as for `Settle`, is parked with a barrier that lies this far after the last position.
        Write(usize, u64),
        /// The store reports that writes are durable up to this far after the last position.
        Durable(u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            (0usize..5).prop_map(Step::Transaction),
            Just(Step::Progress),
            any::<usize>().prop_map(Step::Settle),
            any::<usize>().prop_map(Step::Settle),
            (any::<usize>(), 0u64..30).prop_map(|(which, after)| Step::Write(which, after)),
            (0u64..30).prop_map(Step::Durable),
        ];
        prop::collection::vec(step, 0..200)
    }

    proptest! {
        /// The model keeps the whole history, and recomputes the confirmed position from it after each step.
        #[test]
        fn generated_histories_agree_with_the_model(steps in steps()) {
            let mut acks = Marks::new(at(1));
            // Each event has `None` while it is unsettled, and then its barrier, which is 0 if it was delivered.
            let mut settled = Vec::<Option<u64>>::new();
            // Each entry has the number of events before a position, and that position.
            let mut positions = Vec::<(usize, u64)>::new();
            let mut end = 1;
            let mut confirmed = 1;
            let mut durable = 1;
            for step in steps {
                match step {
                    Step::Transaction(events) => {
                        acks.begin();
                        for _ in 0..events {
                            prop_assert_eq!(acks.event(), settled.len() as u64);
                            settled.push(None);
                        }
                        end += 10;
                        acks.commit(at(end));
                        positions.push((settled.len(), end));
                    }
                    Step::Progress => {
                        end += 1;
                        acks.progress(at(end));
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
                            acks.depends(which as u64, at(end + after));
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
                confirmed = confirmed.max(safe.unwrap_or(1));
                prop_assert_eq!(acks.confirmed(), at(confirmed));
                let oldest = settled.iter().position(Option::is_none).map(|it| it as u64);
                prop_assert_eq!(acks.oldest(), oldest);
            }
        }
    }
}
