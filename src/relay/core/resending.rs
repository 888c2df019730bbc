//! What a session knows of events that are sent again: which pages are on their way, and which live events their keys have
//! got meanwhile. Pure: the time is an argument.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use foldhash::fast::FixedState;
use tokio::time::Instant;
use tracing::warn;

use super::unsettled::Unsettled;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::resend::{NotedEvent, NotedKey, PageOutcome, Reply};
use crate::routing::RoutedEvent;

/// Transactions that are remembered, since queries may not see them yet. Only as many as there are connections can be in that
/// state, and rarely for longer than a moment.
const RECENT: usize = 10_000;

/// If a key has got more live events than these, others are not held back for them: they are read first.
const FEW: usize = 500;

/// Most live events that are noted: with more, memory would have no bound where a replay is slow and its keys are busy.
const MOST: usize = 50_000;

/// No live event waits for longer.
const LONGEST: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Resending {
    recent: VecDeque<u32>,
    watched: HashMap<u64, WatchedKey, FixedState>,
    pages: HashMap<u32, OpenPage, FixedState>,
    /// Number of the last page, and of the last event.
    last: (u32, u32),
    held: usize,
    noted: usize,
}

#[derive(Debug, Default)]
struct WatchedKey {
    noted: Vec<NotedEvent>,
    /// Since when live events wait, and which.
    held: Option<(Instant, Vec<Unsettled>)>,
}

#[derive(Debug)]
struct OpenPage {
    since: Instant,
    left: usize,
    outcome: PageOutcome,
    done: Reply<Result<PageOutcome, Failure>>,
}

impl Resending {
    /// Events of this transaction are about to be sent.
    pub fn meet(&mut self, xid: u32) {
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(xid);
    }

    pub fn recent(&self) -> Vec<u32> {
        self.recent.iter().copied().collect()
    }

    /// Live events that wait for the end of their key.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Watches these keys and no others. Gives live events that have waited.
    pub fn watch(&mut self, keys: impl IntoIterator<Item = u64>) -> Vec<Unsettled> {
        let held = self.let_go(None);
        self.noted = 0;
        self.watched = keys.into_iter().map(|key| (key, WatchedKey::default())).collect();
        held
    }

    /// Notes a live event of a key that is watched.
    pub fn note(&mut self, event: &RoutedEvent) {
        if let Some(watched) = event.ordering_key.and_then(|key| self.watched.get_mut(&key)) {
            let id = String::from_utf8_lossy(&event.id).into_owned();
            watched.noted.push(NotedEvent { id, xid: event.transaction.id() });
            self.noted += 1;
        }
        if self.noted > MOST {
            // Events that wait are let go in a moment.
            self.watched.retain(|_, watched| watched.held.is_some());
        }
    }

    /// Whether there were too many live events to be noted.
    pub fn has_lost_track(&self) -> bool {
        self.noted > MOST
    }

    /// The same for one that is about to be sent. Gives it back unless it has to wait.
    pub fn pass(&mut self, event: Unsettled) -> Option<Unsettled> {
        if self.watched.is_empty() {
            return Some(event);
        }
        let watched = event.event.ordering_key.and_then(|key| self.watched.get_mut(&key));
        if let Some(WatchedKey { held: Some((_, held)), .. }) = watched {
            held.push(event);
            self.held += 1;
            return None;
        }
        self.note(&event.event);
        Some(event)
    }

    /// Nothing else of this key is to be sent again, but the live events that it has got since it was watched: those are given.
    /// If they are few, further ones wait from `now` on. Without any, the key is done. Second, what had waited for that.
    pub fn end_key(&mut self, key: u64, now: Instant) -> (Option<NotedKey>, Vec<Unsettled>) {
        let Some(watched) = self.watched.get_mut(&key) else { return Default::default() };
        let mut noted = std::mem::take(&mut watched.noted);
        self.noted -= noted.len();
        if sabotage::active(Fault::EndStale) {
            noted.clear();
        }
        if noted.is_empty() {
            let held = self.watched.remove(&key).and_then(|key| key.held);
            let (_, held) = held.unwrap_or((now, Vec::new()));
            self.held -= held.len();
            return (None, held);
        }
        if watched.held.is_none() && noted.len() <= FEW {
            watched.held = Some((now, Vec::new()));
        }
        (Some(NotedKey { ordering_key: key, events: noted }), Vec::new())
    }

    /// Live events that have waited for long enough by `now`, or all of them. They count as noted.
    pub fn let_go(&mut self, now: Option<Instant>) -> Vec<Unsettled> {
        let mut free = Vec::new();
        if self.held == 0 && now.is_some() {
            return free;
        }
        for watched in self.watched.values_mut() {
            let is_over =
                |(since, _): &mut (Instant, _)| now.is_none_or(|now| now - *since >= LONGEST);
            free.extend(watched.held.take_if(is_over).into_iter().flat_map(|(_, held)| held));
        }
        self.held -= free.len();
        free.iter().for_each(|event| self.note(&event.event));
        free.sort_by_key(|event| event.number);
        free
    }

    /// Releases the live events that are held for one key. They count as noted.
    pub fn release_key(&mut self, key: Option<u64>) -> Vec<Unsettled> {
        let held = key.and_then(|key| self.watched.get_mut(&key)?.held.take());
        let Some((_, events)) = held else { return Vec::new() };
        self.held -= events.len();
        events.iter().for_each(|event| self.note(&event.event));
        events
    }

    /// Numbers an event, for a place of its own.
    pub fn number(&mut self) -> u32 {
        self.last.1 = self.last.1.wrapping_add(1);
        self.last.1
    }

    /// A page of so many events, of which others are not sent.
    pub fn open(
        &mut self,
        events: usize,
        since: Instant,
        done: Reply<Result<PageOutcome, Failure>>,
    ) -> u32 {
        self.last.0 = self.last.0.wrapping_add(1);
        let page = OpenPage { since, left: events, outcome: PageOutcome::default(), done };
        self.pages.insert(self.last.0, page);
        self.last.0
    }

    /// An event of this page needs nothing more: it is delivered, or `not_sent` says why it never will be.
    pub fn settle(&mut self, page: u32, not_sent: Option<String>, now: Instant) {
        let Some(open) = self.pages.get_mut(&page) else { return };
        open.left = open.left.saturating_sub(1);
        open.outcome.sent += u64::from(not_sent.is_none());
        open.outcome.not_sent.extend(not_sent);
        self.close(page, now);
    }

    /// The event `id` of this page can never be resent.
    pub fn skip(&mut self, page: u32, id: &[u8], reason: &Failure, now: Instant) {
        let event = String::from_utf8_lossy(id);
        warn!(%event, %reason, "cannot resend an event");
        let fix = reason.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
        self.settle(page, Some(format!("`{event}`: {reason}{fix}")), now);
    }

    /// Tells that the page is done, if it is.
    pub fn close(&mut self, page: u32, now: Instant) {
        if self.pages.get(&page).is_some_and(|open| open.left == 0)
            && let Some(OpenPage { since, outcome, done, .. }) = self.pages.remove(&page)
        {
            // Nobody may wait for it any more.
            done.send(Ok(PageOutcome { took: now - since, ..outcome })).ok();
        }
    }

    /// An event of the page cannot be sent now: the page is sent again.
    pub fn fail(&mut self, page: u32, why: Failure) {
        if let Some(open) = self.pages.remove(&page) {
            open.done.send(Err(why)).ok();
        }
    }
}
