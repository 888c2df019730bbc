//! Decides how far the source may be confirmed.
//!
//! A source can only be told "everything up to here is safe", and brokers acknowledge out of order.
//! So events are numbered in commit order, and a position is confirmed once every event before it is
//! settled. Positions are those of commits and of idle keepalives only, never one inside a transaction
//! (guarantee 1). An event that a write to the database has settled is confirmed only once that write
//! is durable (guarantee 3). Either the source shows that by passing the write, or the store reports it.
//!
//! Pure: no clock, no I/O. The tests below hold it against a slow and obvious model.

mod book;

use std::collections::VecDeque;

use self::book::Book;
use crate::outbox::Position;

/// More positions than these are thinned out: while one event waits for long, others come without end.
const POSITIONS: usize = 64 * 1024;

/// The positions of one session that wait for the events before them.
#[derive(Debug)]
pub struct Marks {
    book: Book,
    waiting: VecDeque<Mark>,
    /// Nothing past the event with this number is confirmed before the position is durable.
    writes: Vec<(u64, Position)>,
    /// Every write up to here is known to be durable. This can be far ahead of `received`.
    durable: Position,
    /// How far the source has come.
    received: Position,
    in_transaction: bool,
    confirmed: Position,
}

/// `position` may be confirmed once every event numbered below `before` is settled.
#[derive(Clone, Copy, Debug)]
struct Mark {
    before: u64,
    position: Position,
}

impl Marks {
    /// Everything up to `confirmed` is settled.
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

    /// The events that follow belong to one transaction, until [`Marks::commit`].
    pub fn begin(&mut self) {
        self.in_transaction = true;
    }

    /// Numbers the next event.
    pub fn event(&mut self) -> u64 {
        self.book.add()
    }

    /// The event with this number needs nothing more.
    pub fn settle(&mut self, event: u64) {
        self.book.settle(event);
    }

    /// Confirms nothing past the event with this number until `position` is [durable](Marks::on_durable). The event, or an
    /// earlier one of its key, depends on a write that a standby may lack until then.
    ///
    /// The confirmed position itself may be before the write. If it had to be past it, it would never move while events
    /// are parked without a pause: each is written after its own commit.
    pub fn depends(&mut self, event: u64, position: Position) {
        // One that begins earlier and lasts longer makes the other needless.
        self.writes.retain(|(first, end)| *first < event || *end > position);
        if !self.writes.iter().any(|(first, end)| *first <= event && *end >= position) {
            self.writes.push((event, position));
        }
    }

    /// The same for events that are still to come.
    pub fn depends_from_here(&mut self, position: Position) {
        self.depends(self.book.next(), position);
    }

    /// The open transaction is whole and ends before `position`.
    pub fn commit(&mut self, position: Position) {
        self.in_transaction = false;
        self.progress(position);
    }

    /// Nothing was published up to `position` but the events numbered so far. Ignored within a
    /// transaction.
    pub fn progress(&mut self, position: Position) {
        if !self.in_transaction {
            self.received = self.received.max(position);
            // A walsender sends nothing that the standbys in `synchronized_standby_slots` lack.
            self.on_durable(position);
        }
        let before = self.book.next();
        match self.waiting.back_mut() {
            _ if self.in_transaction => {}
            // The later of two positions with the same events before them is the one that counts.
            Some(last) if last.before == before => last.position = last.position.max(position),
            _ => self.waiting.push_back(Mark { before, position }),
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

    /// Whether only a write that is not known to be durable keeps [`Marks::advance`] from confirming more.
    pub fn awaits_barrier(&self) -> bool {
        self.waiting
            .front()
            .is_some_and(|mark| mark.before <= self.oldest().unwrap_or(self.book.next()))
    }

    /// Moves the confirmed position as far as it may go.
    pub fn advance(&mut self) {
        let first = self.oldest().unwrap_or(self.book.next());
        while let Some(mark) = self.waiting.front().filter(|mark| mark.before <= first) {
            let is_early =
                |(event, end): &(u64, Position)| *event < mark.before && *end > self.durable;
            if self.writes.iter().any(is_early) {
                break;
            }
            self.confirmed = self.confirmed.max(mark.position);
            self.waiting.pop_front();
        }
        self.writes.retain(|(_, end)| *end > self.durable);
    }

    /// Everything before this is settled. Never goes back.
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

    /// Events from the oldest unsettled one on, settled or not: a restart would read so many again.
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
        let mut marks = Marks::new(at(1));
        marks.begin();
        let event = marks.event();
        marks.settle(event);
        marks.progress(at(5));
        marks.advance();
        assert_eq!(marks.confirmed(), at(1));
        marks.commit(at(10));
        marks.advance();
        assert_eq!(marks.confirmed(), at(10));
    }

    #[test]
    fn a_commit_waits_for_the_slowest_delivery() {
        let mut marks = Marks::new(at(1));
        marks.begin();
        let events = [(); 3].map(|()| marks.event());
        marks.commit(at(10));
        for (event, confirmed, again) in [(2, 1, 3), (1, 1, 3), (0, 10, 0)] {
            marks.settle(events[event]);
            marks.advance();
            assert_eq!((marks.confirmed(), marks.again()), (at(confirmed), again), "{event}");
        }
    }

    #[test]
    fn what_a_write_has_settled_is_confirmed_only_from_that_write_on() {
        let mut marks = Marks::new(at(1));
        for end in [10, 20, 30] {
            marks.begin();
            marks.event();
            marks.commit(at(end));
        }
        // The second was parked, when the server had got to 35.
        (0..3).for_each(|event| marks.settle(event));
        marks.depends(1, at(35));
        marks.advance();
        assert_eq!(marks.confirmed(), at(10));
        marks.progress(at(34));
        marks.advance();
        assert_eq!(marks.confirmed(), at(10));
        marks.progress(at(35));
        marks.advance();
        assert_eq!(marks.confirmed(), at(35));
        marks.depends_from_here(at(50));
        marks.progress(at(40));
        marks.advance();
        assert_eq!(marks.confirmed(), at(40));
    }

    #[test]
    fn events_that_are_parked_without_a_pause_do_not_hold_the_position() {
        let mut marks = Marks::new(at(1));
        for event in 0..100 {
            marks.begin();
            marks.event();
            marks.commit(at(10 * event + 10));
            // Each is written some time after its commit.
            if let Some(parked) = event.checked_sub(5) {
                marks.depends(parked, at(10 * event + 15));
                marks.settle(parked);
            }
            marks.advance();
        }
        assert_eq!(marks.confirmed(), at(940));
    }

    #[test]
    fn one_event_that_waits_for_long_does_not_fill_the_memory() {
        let mut marks = Marks::new(at(1));
        let end = 1_000_000;
        for event in 0..end {
            marks.begin();
            marks.event();
            marks.commit(at(event + 2));
            if event > 0 {
                marks.settle(event);
            }
        }
        marks.advance();
        assert_eq!((marks.confirmed(), marks.again()), (at(1), end));
        assert!(marks.waiting.len() <= POSITIONS);
        marks.settle(0);
        marks.advance();
        assert!(marks.confirmed() >= at(end - 64));
    }

    /// One step of a generated history.
    #[derive(Clone, Debug)]
    enum Step {
        Transaction(usize),
        Progress,
        Settle(usize),
        /// The same, by a write that ends so far after the last position.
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
        /// The obvious model: everything that ever happened, looked through from the start each time.
        #[test]
        fn generated_histories_agree_with_the_model(steps in steps()) {
            let mut marks = Marks::new(at(1));
            let mut settled = Vec::<Option<u64>>::new();
            let (mut positions, mut end, mut confirmed) = (Vec::<(usize, u64)>::new(), 1, 1);
            let mut durable = 1;
            for step in steps {
                match step {
                    Step::Transaction(events) => {
                        marks.begin();
                        for _ in 0..events {
                            prop_assert_eq!(marks.event(), settled.len() as u64);
                            settled.push(None);
                        }
                        end += 10;
                        marks.commit(at(end));
                        positions.push((settled.len(), end));
                    }
                    Step::Progress => {
                        end += 1;
                        marks.progress(at(end));
                        positions.push((settled.len(), end));
                    }
                    Step::Settle(which) if !settled.is_empty() => {
                        let which = which % settled.len();
                        settled[which].get_or_insert(0);
                        marks.settle(which as u64);
                    }
                    Step::Write(which, after) if !settled.is_empty() => {
                        let which = which % settled.len();
                        if settled[which].is_none() {
                            settled[which] = Some(end + after);
                            marks.depends(which as u64, at(end + after));
                            marks.settle(which as u64);
                        }
                    }
                    Step::Durable(after) => {
                        durable = durable.max(end + after);
                        marks.on_durable(at(end + after));
                    }
                    Step::Settle(_) | Step::Write(..) => {}
                }
                marks.advance();
                let is_safe = |(before, _): &&(usize, u64)| {
                    settled[..*before].iter().all(|it| it.is_some_and(|write| write <= end.max(durable)))
                };
                let safe = positions.iter().filter(is_safe).map(|(_, position)| *position).max();
                confirmed = confirmed.max(safe.unwrap_or(1));
                prop_assert_eq!(marks.confirmed(), at(confirmed));
                let oldest = settled.iter().position(Option::is_none).map(|it| it as u64);
                prop_assert_eq!(marks.oldest(), oldest);
            }
        }
    }
}
