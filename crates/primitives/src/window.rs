//! Implements the window, which limits the memory of the events that are read but not settled.
//!
//! A source reserves space before it allocates a read buffer, so the limit holds at every moment.
//! The window counts whole buffers and not events: an event is a slice of the buffer that it was
//! read into, so even one small unsettled event keeps that whole buffer alive.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Space is reserved in multiples of this size, so that the semaphore's 32-bit permit counts
/// suffice.
const BYTES_PER_PERMIT: usize = 1024;

/// A memory budget from which space is reserved. Clones are cheap, and share the budget.
#[derive(Clone, Debug)]
pub struct Window {
    semaphore: Arc<Semaphore>,
    total_permits: u32,
}

/// Reserved space in a window, which is released when the last clone is dropped. The default value
/// reserves nothing.
#[derive(Clone, Debug, Default)]
pub struct WindowReservation {
    #[expect(dead_code, reason = "held for what its drop does")]
    permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl Window {
    pub fn new(bytes: usize) -> Self {
        let total_permits = permits_for(bytes).max(1);
        Self { semaphore: Arc::new(Semaphore::new(total_permits as usize)), total_permits }
    }

    /// Reserves `bytes`, or returns `None` if there is no room. A request larger than the window
    /// reserves the whole window, because it could otherwise never succeed.
    pub fn try_reserve(&self, bytes: usize) -> Option<WindowReservation> {
        let semaphore = Arc::clone(&self.semaphore);
        let permit =
            semaphore.try_acquire_many_owned(permits_for(bytes).min(self.total_permits)).ok()?;
        Some(WindowReservation { permit: Some(Arc::new(permit)) })
    }

    /// Waits until there is room for `bytes`. It does not keep the space, so a later reservation
    /// can still fail.
    pub async fn wait_for_room(&self, bytes: usize) {
        // The semaphore is never closed, so this cannot fail.
        drop(self.semaphore.acquire_many(permits_for(bytes).min(self.total_permits)).await);
    }

    pub fn reserved_bytes(&self) -> usize {
        let free = self.semaphore.available_permits();
        (self.total_permits as usize).saturating_sub(free) * BYTES_PER_PERMIT
    }
}

fn permits_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX).min(MAX_PERMITS)
}

/// The most permits that a tokio semaphore supports on a 32-bit machine. They amount to 512 GiB.
const MAX_PERMITS: u32 = u32::MAX >> 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_is_released_with_its_last_clone() {
        let window = Window::new(10 * BYTES_PER_PERMIT);
        let reservation = window.try_reserve(6 * BYTES_PER_PERMIT).unwrap();
        let clone = reservation.clone();
        assert!(window.try_reserve(5 * BYTES_PER_PERMIT).is_none());
        drop(reservation);
        assert_eq!(window.reserved_bytes(), 6 * BYTES_PER_PERMIT);
        drop(clone);
        assert_eq!(window.reserved_bytes(), 0);
    }

    #[test]
    fn an_oversized_reservation_takes_the_whole_window() {
        let window = Window::new(4 * BYTES_PER_PERMIT);
        let all = window.try_reserve(1 << 30).unwrap();
        assert!(window.try_reserve(1).is_none());
        drop(all);
        assert!(window.try_reserve(1).is_some());
    }

    #[tokio::test]
    async fn a_waiter_resumes_when_space_is_released() {
        let window = Window::new(BYTES_PER_PERMIT);
        let reservation = window.try_reserve(1).unwrap();
        let other = window.clone();
        let waiter = tokio::spawn(async move { other.wait_for_room(1).await });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        drop(reservation);
        waiter.await.unwrap();
    }
}
