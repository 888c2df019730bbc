//! From a queue back to its sink.

use std::collections::{HashMap, HashSet};

use tokio::time::Instant;

use super::queue::{Awake, NOWHERE, ParkingQueue, ParkingStage};
use super::{Cause, HeldEvent, Parking, QueueId, Tried};
use crate::outbox::Place;
use crate::relay::parked::{ParkedEvent, ParkedPage, ParkedTotals};
use crate::routing::{Destination, SinkIndex};

/// Most events from the table that are on their way at once.
const LOADED: usize = 1000;
/// Most queues that are read from the table at once.
const QUEUES: usize = 100;
/// The most queues of one obstacle that a step passes over because they wait for the stream.
const MAX_DEFERRED: usize = 1000;

/// What is tried now.
#[derive(Debug, Default)]
pub struct Tries {
    /// From memory, in order.
    pub events: Vec<(Tried, HeldEvent)>,
    /// Queues to be read from the table, by their first events, and how many events of each.
    pub load: Vec<Place>,
    pub rows: usize,
}

impl Parking {
    /// When [`Parking::tries`] has something to do.
    pub fn next_due(&self) -> Option<Instant> {
        self.obstacles.next_due()
    }

    /// What is to be tried now: of each obstacle that is due its oldest queue; once one has been delivered, all of
    /// them, as far as there is room.
    pub fn tries(&mut self, now: Instant) -> Tries {
        let mut tries = Tries { rows: 1, ..Tries::default() };
        for id in std::mem::take(&mut self.urgent) {
            if let Some(queue) = self.queues.get(&id).copied()
                && !self.start(id, queue, &mut tries, true)
            {
                self.urgent.push(id);
            }
        }
        let due = self.obstacles.all.iter().filter(|(_, obstacle)| obstacle.is_due(now));
        let due: Vec<u32> = due.map(|(id, _)| *id).collect();
        for id in due {
            let most = self.obstacles.most_tries(id);
            let (mut tried, mut deferred, all) = (0, 0, self.obstacles.queues(id));
            while tried < most.min(all - deferred)
                && deferred < MAX_DEFERRED
                && let Some(queue_id) = self.obstacles.next_queue(id)
            {
                let queue = self.queues.get(&queue_id).copied();
                // It may have been tried, or wait for something else by now.
                let Some(queue) = queue.filter(|queue| queue.obstacle == id) else { continue };
                if queue.stored > 0 && !self.is_abreast {
                    // It waits for the stream, which may need the room that the queues behind it take in the window.
                    self.obstacles.add_queue(id, queue_id);
                    deferred += 1;
                } else if self.start(queue_id, queue, &mut tries, most == usize::MAX) {
                    tried += 1;
                } else {
                    self.obstacles.return_queue(id, queue_id);
                    break;
                }
            }
        }
        if !tries.load.is_empty() && tries.rows > 1 {
            tries.rows = ((LOADED - self.sending.min(LOADED)) / tries.load.len()).max(1);
        }
        // An unrouted event must be back in its queue before later events of its key look for it.
        tries.events.sort_by_key(|(_, event)| event.number);
        tries
    }

    /// Sends a queue on its way; `false` if it has to wait for others. Of one that is only tried, one event is read.
    fn start(
        &mut self,
        id: QueueId,
        queue: ParkingQueue,
        tries: &mut Tries,
        is_whole: bool,
    ) -> bool {
        let awake = self.awake.get(&id);
        if awake.is_some_and(|awake| !matches!(awake.stage, ParkingStage::Rests)) {
            return true;
        }
        if queue.stored == 0 {
            let is_free = awake.is_none_or(|awake| awake.writing == 0);
            if is_free {
                tries.events.extend(self.release(id, queue));
            }
            return is_free;
        }
        if !self.is_abreast {
            return false;
        }
        // One that came again has to be in the table first, and one that is still on its way may come back. Others need not
        // wait for that.
        if awake.is_some_and(|awake| awake.is_late(&queue) || awake.out > 0) {
            self.obstacles.add_queue(queue.obstacle, id);
            return true;
        }
        // A load would return delivered events whose removal is not submitted yet.
        let is_busy = self.has_delivered() || !self.loading.is_empty() && tries.load.is_empty();
        if is_busy || tries.load.len() >= QUEUES || self.sending >= LOADED / 2 {
            return false;
        }
        let awake = self.awake.entry(id).or_default();
        (awake.stage, awake.from) = (ParkingStage::Loads { first: queue.first }, queue.first);
        awake.until = queue.first;
        self.queues.insert(id, ParkingQueue { first: NOWHERE, ..queue });
        self.loading.push(id);
        tries.load.push(queue.first);
        tries.rows = if is_whole { LOADED } else { tries.rows };
        self.obstacles.go(queue.obstacle, 1);
        true
    }

    /// Ends a queue whose events are all in memory: they may go.
    fn release(&mut self, id: QueueId, queue: ParkingQueue) -> Vec<(Tried, HeldEvent)> {
        self.queues.remove(&id);
        let Awake { waiting, .. } = self.awake.remove(&id).unwrap_or_default();
        self.waiting -= waiting.len();
        self.obstacles.go(queue.obstacle, waiting.len());
        let era = self.era;
        let with_try = |event: HeldEvent| {
            let is_stored = event.is_copied;
            (Tried { queue: id, obstacle: queue.obstacle, is_stored, page: 0, era }, event)
        };
        waiting.into_iter().map(with_try).collect()
    }

    /// Takes what was read from the table, and gives it to be sent. A queue that is not there any more is empty.
    pub fn loaded(&mut self, pages: Vec<ParkedPage>) -> Vec<(Tried, ParkedEvent)> {
        self.page = self.page.wrapping_add(1).max(1);
        let (page_id, mut events) = (self.page, Vec::new());
        let mut pages: HashMap<Place, ParkedPage> =
            pages.into_iter().map(|page| (page.first, page)).collect();
        for id in std::mem::take(&mut self.loading) {
            let Some(queue) = self.queues.get(&id).copied() else { continue };
            let unrouted = self.first_unrouted(id).unwrap_or(NOWHERE);
            let Some(awake) = self.awake.get_mut(&id) else { continue };
            let ParkingStage::Loads { first } = awake.stage else { continue };
            let Some(mut page) = pages.remove(&first) else {
                // There was no room for it.
                self.obstacles.back(queue.obstacle, 1);
                self.rest(id, first);
                self.obstacles.return_queue(queue.obstacle, id);
                continue;
            };
            self.obstacles.back(queue.obstacle, 1);
            let first = page.events.first().map_or(first, |event| event.place);
            if awake.waiting.iter().any(|event| event.place < first) {
                // An earlier one was refused meanwhile.
                self.rest(id, first);
                self.obstacles.return_queue(queue.obstacle, id);
                continue;
            }
            if page.events.is_empty() {
                // Its first event is gone, but there may be others.
                self.rest(id, first);
                self.is_unsure = true;
                continue;
            }
            // An event that was in flight while its neighbors were stored must be stored before the later ones are sent.
            let held = awake.waiting.iter().map(|event| event.place).min().unwrap_or(NOWHERE);
            // Putting back an event that follows an unrouted one would recall the earlier events of its page.
            let last = held.min(unrouted.max(first));
            let left = page.events.partition_point(|event| event.place <= last);
            page.next = page.events.drain(left..).next().map(|event| event.place).or(page.next);
            awake.until = page.events.last().map_or(first, |event| event.place);
            awake.stage = ParkingStage::Sends { page: page_id, left, next: page.next };
            awake.out = left;
            self.sending += left;
            self.obstacles.go(queue.obstacle, left);
            let (obstacle, era) = (queue.obstacle, self.era);
            let tried = Tried { queue: id, obstacle, is_stored: true, page: page_id, era };
            events.extend(page.events.into_iter().map(|event| (tried, event)));
        }
        events
    }

    /// Reading has failed: the queues rest until they are due again.
    pub fn not_loaded(&mut self, now: Instant) {
        for id in std::mem::take(&mut self.loading) {
            let stage = self.awake.get(&id).map(|awake| &awake.stage);
            let Some(ParkingStage::Loads { first }) = stage else { continue };
            if let Some(obstacle) = self.rest(id, *first) {
                self.obstacles.return_queue(obstacle, id);
                self.obstacles.back(obstacle, 1);
                self.obstacles.failed(obstacle, now);
            }
        }
    }

    /// Nothing of the queue is on its way, and what the table has of it begins at `first`, or at what was written
    /// meanwhile. Gives what it waits for.
    fn rest(&mut self, id: QueueId, first: Place) -> Option<u32> {
        if let Some(awake) = self.awake.get_mut(&id) {
            awake.stage = ParkingStage::Rests;
            if awake.is_idle() {
                self.awake.remove(&id);
            }
        }
        let queue = self.queues.get_mut(&id)?;
        queue.first = queue.first.min(first);
        Some(queue.obstacle)
    }

    /// An event that had waited has been delivered, or needs nothing more. `is_live`: the position waited for it.
    pub fn delivered(&mut self, tried: Tried, place: Place, is_live: bool) {
        let Tried { queue: id, obstacle, is_stored, page: of, era } = tried;
        if era == self.era {
            self.obstacles.opened(obstacle);
            self.obstacles.back(obstacle, 1);
        }
        if is_stored {
            self.delivered.0.push(place);
        }
        if is_live {
            return;
        }
        self.arrived(tried);
        if let Some(queue) = self.queues.get_mut(&id) {
            // Only reading finds out that nothing is left: some may be counted twice.
            queue.stored = queue.stored.saturating_sub(1).max(1);
        }
        if let Some(Awake { stage, .. }) = self.awake.get_mut(&id)
            && let ParkingStage::Sends { page, left, next } = stage
            && *page == of
        {
            *left -= 1;
            if *left == 0 {
                *stage = ParkingStage::Removes { next: *next };
                self.delivered.1.push(id);
                // Something still waits for it.
                if let Some(queue) = self.queues.get(&id) {
                    self.obstacles.go(queue.obstacle, 1);
                }
            }
        }
    }

    /// An event from the table was refused: its queue rests, and begins with it the next time. What else of the queue
    /// is on its way is to be called back.
    pub fn put_back(&mut self, tried: Tried, place: Place, cause: Cause, now: Instant) {
        let is_sent = self.is_sent(tried);
        self.called_back(tried, place, false);
        let obstacle = self.obstacles.meet(cause, now);
        if is_sent && let Some(queue) = self.queues.get_mut(&tried.queue) {
            queue.obstacle = obstacle;
            self.rest(tried.queue, place);
            // Its own event may be to blame: the others have their turn first.
            self.obstacles.add_queue(obstacle, tried.queue);
        }
    }

    /// An event from the table is no longer on its way.
    fn arrived(&mut self, tried: Tried) {
        self.sending = self.sending.saturating_sub(1);
        if let Some(awake) = self.awake.get_mut(&tried.queue) {
            awake.out = awake.out.saturating_sub(1);
            if awake.is_idle() {
                self.awake.remove(&tried.queue);
            }
        }
    }

    /// Whether the event is of what is being sent of its queue.
    fn is_sent(&self, tried: Tried) -> bool {
        let of_it = |awake: &Awake| matches!(awake.stage, ParkingStage::Sends { page, .. } if page == tried.page);
        self.awake.get(&tried.queue).is_some_and(of_it)
    }

    /// Whether an event has to leave its sink's order: a live one whose queue waits, or one from the table whose
    /// queue was put back.
    pub fn calls_back(
        &self,
        id: QueueId,
        tried: Option<Tried>,
        place: Place,
        is_live: bool,
    ) -> bool {
        match tried {
            Some(tried) if !is_live => !self.is_sent(tried),
            _ if self.is_blocked_after(id, place) => false,
            _ => self.queues.get(&id).is_some_and(|queue| {
                // Even if it precedes the stored events being retried, an earlier one may have been rejected since.
                let held = self.awake.get(&id).and_then(Awake::first_held);
                !self.is_before(id, place)
                    || queue.first < place
                    || held.is_some_and(|held| held < place)
            }),
        }
    }

    /// If an event was refused that is before those of the table which are on their way, these have to wait for it.
    pub(super) fn call_back_after(&mut self, id: QueueId, place: Place) {
        if self.is_before(id, place)
            && let Some(&Awake { stage: ParkingStage::Sends { .. }, from, .. }) =
                self.awake.get(&id)
            && let Some(obstacle) = self.rest(id, from)
        {
            self.obstacles.add_queue(obstacle, id);
        }
    }

    /// Whether an event precedes any stored event that is being retried: it was sent before that one.
    fn is_before(&self, id: QueueId, place: Place) -> bool {
        let of_it =
            |awake: &Awake| !matches!(awake.stage, ParkingStage::Rests) && place < awake.until;
        self.awake.get(&id).is_some_and(of_it)
    }

    /// An event that had waited leaves its sink's order without being delivered.
    pub fn called_back(&mut self, tried: Tried, place: Place, is_live: bool) {
        if tried.era == self.era {
            self.obstacles.back(tried.obstacle, 1);
        }
        if is_live {
            return;
        }
        self.arrived(tried);
        // A later one may have been put back before it.
        if tried.era == self.era
            && !self.is_sent(tried)
            && let Some(queue) = self.queues.get_mut(&tried.queue)
        {
            queue.first = queue.first.min(place);
        }
    }

    /// A destination has taken an event.
    pub fn took(&mut self, sink: SinkIndex, destination: &Destination) {
        self.obstacles.took(sink, destination);
    }

    /// Forgets obstacles that nothing waits for any more.
    pub fn forget(&mut self) {
        // A queue whose load found nothing is in no obstacle's list, but `replace` still needs its cause.
        if !self.is_unsure {
            self.obstacles.forget();
        }
    }

    /// Whether [`Parking::took`] wants to know.
    pub fn counts_refusals(&self) -> bool {
        self.obstacles.has_refusals()
    }

    /// A sink, or a destination of it, says that it is free again.
    pub fn hurry(&mut self, sink: SinkIndex, destination: &str, now: Instant) {
        self.obstacles.hurry(sink, destination, now);
    }

    /// The store may have changed in an unknown way, and must be read again.
    pub fn invalidate(&mut self) {
        self.is_unsure = true;
    }

    /// Whether the table has to be read anew.
    pub fn is_unsure(&self) -> bool {
        self.is_unsure
    }

    /// Whether an event that had waited is on its way.
    pub fn is_trying(&self) -> bool {
        self.obstacles.all.values().any(|obstacle| obstacle.trying > 0)
    }

    /// Whether delivered events are still in the table, and nobody removes them yet.
    pub fn has_delivered(&self) -> bool {
        !self.delivered.0.is_empty()
    }

    /// The events that [`Parking::has_delivered`] refers to.
    pub fn delivered_places(&self) -> &[Place] {
        &self.delivered.0
    }

    /// Delivered events to be removed from the table, if that is not under way; at the end of a queue that may be none.
    pub fn take_delivered(&mut self) -> Option<Vec<Place>> {
        let (places, queues) = &mut self.delivered;
        if self.removing.is_some() || places.is_empty() && queues.is_empty() {
            return None;
        }
        self.removing = Some(std::mem::take(queues));
        Some(std::mem::take(places))
    }

    /// They are out of the table. Gives the events that waited in memory for that.
    pub fn removed(&mut self, events: usize) -> Vec<(Tried, HeldEvent)> {
        let ParkedTotals { events: before, bytes } = self.totals;
        let left = before.saturating_sub(events as u64);
        self.totals = ParkedTotals { events: left, bytes: bytes / before.max(1) * left };
        let mut released = Vec::new();
        let advanced = self.removing.take().unwrap_or_default();
        self.wake_successors(&advanced);
        for id in advanced {
            let Some(queue) = self.queues.get(&id).copied() else { continue };
            self.obstacles.back(queue.obstacle, 1);
            let Some(awake) = self.awake.get_mut(&id) else { continue };
            let ParkingStage::Removes { next } = awake.stage else { continue };
            match next {
                Some(next) => {
                    self.rest(id, next);
                    self.obstacles.return_queue(queue.obstacle, id);
                }
                None => released.extend(self.release(id, queue)),
            }
        }
        released.sort_by_key(|(_, event)| event.number);
        released
    }

    /// The queues that an operator wants to have tried at once: those that begin with these events.
    pub fn retry(&mut self, firsts: &HashSet<Place>) {
        let begins =
            |(id, queue): (&QueueId, &ParkingQueue)| firsts.contains(&queue.first).then_some(*id);
        self.urgent.extend(self.queues.iter().filter_map(begins));
    }
}
