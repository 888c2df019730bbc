//! Which events are settled: a bit for each, from the first that is not.

use std::collections::VecDeque;

const BITS: u64 = u64::BITS as u64;

/// Numbers events from 0, and knows which of them are settled.
#[derive(Debug, Default)]
pub(super) struct Book {
    next: u64,
    /// The number of the first bit.
    first: u64,
    /// A bit that is set stands for a settled event. No word at the front has all bits set.
    words: VecDeque<u64>,
}

impl Book {
    /// Takes in one more event, and gives its number.
    pub(super) fn add(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        if number >= self.first + BITS * self.words.len() as u64 {
            self.words.push_back(0);
        }
        number
    }

    /// The number that the next event will have.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn settle(&mut self, number: u64) {
        let Some(bit) = number.checked_sub(self.first) else { return };
        let word = usize::try_from(bit / BITS).ok().and_then(|index| self.words.get_mut(index));
        let Some(word) = word.filter(|_| number < self.next) else { return };
        *word |= 1 << (bit % BITS);
        while self.words.front() == Some(&u64::MAX) {
            self.words.pop_front();
            self.first += BITS;
        }
    }

    /// The first event that is not settled.
    pub(super) fn oldest(&self) -> Option<u64> {
        let oldest = self.first + u64::from(self.words.front()?.trailing_ones());
        (oldest < self.next).then_some(oldest)
    }
}
