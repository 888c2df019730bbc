//! Records which events are settled, with one bit per event, for the
//! [`AckTracker`](super::AckTracker).
//!
//! The words before the oldest unsettled event are dropped, so memory is needed only from that
//! event on.

use std::collections::VecDeque;

const BITS_PER_WORD: u64 = u64::BITS as u64;

/// Numbers events from 0, and knows which of them are settled.
#[derive(Debug, Default)]
pub(super) struct SettledBitmap {
    next_number: u64,
    /// The number of the event that the lowest bit of the first word stands for.
    first_number: u64,
    /// A bit that is set stands for a settled event. The first word never has all its bits set.
    words: VecDeque<u64>,
}

impl SettledBitmap {
    /// Adds an unsettled event, and returns its number.
    pub(super) fn add(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        if number >= self.first_number + BITS_PER_WORD * self.words.len() as u64 {
            self.words.push_back(0);
        }
        number
    }

    /// The number that the next event will have.
    pub(super) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Records an event as settled. Does nothing if it already is, or if its number has not been
    /// assigned.
    pub(super) fn settle(&mut self, number: u64) {
        if number >= self.next_number {
            return;
        }
        let Some(bit) = number.checked_sub(self.first_number) else { return };
        let word =
            usize::try_from(bit / BITS_PER_WORD).ok().and_then(|index| self.words.get_mut(index));
        let Some(word) = word else { return };
        *word |= 1 << (bit % BITS_PER_WORD);

        while self.words.front() == Some(&u64::MAX) {
            self.words.pop_front();
            self.first_number += BITS_PER_WORD;
        }
    }

    /// The number of the oldest unsettled event, or `None` if all are settled.
    pub(super) fn oldest_unsettled(&self) -> Option<u64> {
        let oldest = self.first_number + u64::from(self.words.front()?.trailing_ones());
        (oldest < self.next_number).then_some(oldest)
    }
}
