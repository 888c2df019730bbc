//! Implements the window, which limits the memory of the events that are read but not settled.
//!
//! A source reserves space before it allocates a read buffer, so the limit holds at every moment. The window counts whole
//! buffers and not events: an event is a slice of the buffer that it was read into, so even one small unsettled event
//! keeps that whole buffer alive.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Space is reserved in multiples of this size, so that the semaphore's 32-bit permit counts suffice.
const UNIT: usize = 1024;

/// A memory budget from which space is reserved. Clones are cheap, and share the budget.
#[derive(Clone, Debug)]
pub struct Window {
    semaphore: Arc<Semaphore>,
    units: u32,
}

/// Reserved space in a window, which is released when the last clone is dropped. The default value reserves nothing.
#[derive(Clone, Debug, Default)]
pub struct Share {
    #[expect(dead_code, reason = "held for what its drop does")]
    permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl Window {
    pub fn new(bytes: usize) -> Self {
        let total_permits = units(bytes).max(1);
        Self { semaphore: Arc::new(Semaphore::new(total_permits as usize)), units: total_permits }
    }

    /// Reserves `bytes`, or returns `None` if there is no room. A request larger than the window reserves the whole window.
    pub fn try_take(&self, bytes: usize) -> Option<Share> {
        let semaphore = Arc::clone(&self.semaphore);
        let permit = semaphore.try_acquire_many_owned(units(bytes).min(self.units)).ok()?;
        Some(Share { permit: Some(Arc::new(permit)) })
    }

    /// Waits until there is room for `bytes`. It does not keep the space, so a later reservation can still fail.
    pub async fn has_room(&self, bytes: usize) {
        // The semaphore is never closed, so this cannot fail.
        drop(self.semaphore.acquire_many(units(bytes).min(self.units)).await);
    }

    pub fn held(&self) -> usize {
        let free = self.semaphore.available_permits();
        (self.units as usize).saturating_sub(free) * UNIT
    }
}

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX).min(MAX_UNITS)
}

/// The most permits that a tokio semaphore supports on a 32-bit machine. They amount to 512 GiB.
const MAX_UNITS: u32 = u32::MAX >> 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_given_back_with_its_last_clone() {
        let window = Window::new(10 * UNIT);
        let reservation = window.try_take(6 * UNIT).unwrap();
        let clone = reservation.clone();
        assert!(window.try_take(5 * UNIT).is_none());
        drop(reservation);
        assert_eq!(window.held(), 6 * UNIT);
        drop(clone);
        assert_eq!(window.held(), 0);
    }

    #[test]
    fn a_share_larger_than_the_window_takes_all_of_it() {
        let window = Window::new(4 * UNIT);
        let all = window.try_take(1 << 30).unwrap();
        assert!(window.try_take(1).is_none());
        drop(all);
        assert!(window.try_take(1).is_some());
    }

    #[tokio::test]
    async fn room_is_waited_for() {
        let window = Window::new(UNIT);
        let reservation = window.try_take(1).unwrap();
        let other = window.clone();
        let waiter = tokio::spawn(async move { other.has_room(1).await });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        drop(reservation);
        waiter.await.unwrap();
    }
}
