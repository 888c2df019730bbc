//! Lets the WAL reader sleep while the stream is silent and nothing is due, instead of ticking.
//!
//! A sleep ends with data from the server, with a change in any channel that the reader obeys, or
//! at the reader's next deadline.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use tokio::sync::watch;
use tokio::time::Instant;

use super::super::standbys::StandbySample;
use super::super::{MAX_READER_PAUSE, ReaderStop};
use super::visibility::OVERDUE_SNAPSHOT_AGE;
use super::{Channels, Reader};
use crate::progress::Permit;

/// The state of the reader's sleeps.
#[derive(Debug)]
pub(super) struct Sleeper {
    interrupt: Interrupt,
    inputs: Inputs,
    is_asleep: bool,
}

/// The channels that end a sleep. These receivers serve nothing else, so they also show a change
/// that came just before the sleep.
#[derive(Debug)]
struct Inputs {
    confirmed: watch::Receiver<Position>,
    stop_request: watch::Receiver<Option<ReaderStop>>,
    permit: watch::Receiver<Arc<Permit>>,
    shutting_down_since: watch::Receiver<Option<Instant>>,
    standbys: watch::Receiver<StandbySample>,
}

/// A socket that becomes readable when a future is woken, so that one system call can wait for both
/// that future and the server.
#[derive(Debug)]
struct Interrupt {
    receiver: UnixStream,
    waker: Waker,
}

struct InterruptSender(UnixStream);

impl Reader {
    /// Sleeps if nothing is due. Call this only while the socket was last found empty. Returns
    /// whether to read from it, which is so if data has arrived or the reader must stay awake.
    pub(super) fn sleep_if_idle(&mut self, sleeper: &mut Sleeper) -> Result<bool, Failure> {
        let mut must_read = true;
        if let Some(timeout) = self.time_to_sleep() {
            // The guard must get any request for a check before the sleep.
            self.share_progress();
            sleeper.set_asleep(true, &self.channels);
            let stream = &mut self.stream;
            let wait = |interrupt: BorrowedFd<'_>| stream.wait_for_data(interrupt, timeout);
            let waited = sleeper.interrupt.wait_unless_ready(sleeper.inputs.changed(), wait);
            must_read = waited.unwrap_or(Ok(false))?;
        }
        if must_read {
            sleeper.set_asleep(false, &self.channels);
        }
        Ok(must_read)
    }

    /// Returns the time until the next deadline, or `None` if the reader has work in progress.
    fn time_to_sleep(&mut self) -> Option<Duration> {
        let has_update =
            self.is_status_requested || self.position_to_report() > self.progress.flushed();
        let link = &self.channels.link;
        let is_busy = has_update
            || self.transaction.is_some()
            || !self.changes.is_empty()
            || self.paused_since.is_some()
            || link.shutting_down_since.borrow().is_some();
        if is_busy {
            return None;
        }

        let now = Instant::now();
        // A longer sleep could be mistaken for a suspension of the process. This limit also bounds
        // the harm of a lost wakeup.
        let mut wake_at = self.feedback.quiet_until()?.min(now + MAX_READER_PAUSE / 2);
        if let Some(contact) = link.contact.lock().deadlines(self.server.wal_sender_timeout) {
            wake_at = wake_at.min(contact.query_at);
        }
        if let Some(age) = link.standbys.latest.borrow().snapshot_age() {
            wake_at = wake_at.min(now + OVERDUE_SNAPSHOT_AGE.saturating_sub(age));
        }
        (wake_at > now).then(|| wake_at - now)
    }
}

impl Sleeper {
    pub(super) fn new(channels: &Channels) -> Result<Self, Failure> {
        let interrupt = Interrupt::new()
            .map_err(|error| Failure::transient("cannot create a socket").cause(error))?;
        let inputs = Inputs {
            confirmed: channels.confirmed.clone(),
            stop_request: channels.stop_request.clone(),
            permit: channels.permit.clone(),
            shutting_down_since: channels.link.shutting_down_since.subscribe(),
            standbys: channels.link.standbys.latest.subscribe(),
        };
        Ok(Self { interrupt, inputs, is_asleep: false })
    }

    /// Tells the relay whether the reader sleeps. It still counts as asleep if it only wakes to
    /// find that there is nothing to do.
    pub(super) fn set_asleep(&mut self, is_asleep: bool, channels: &Channels) {
        if self.is_asleep != is_asleep {
            self.is_asleep = is_asleep;
            channels.link.is_reader_asleep.send_replace(is_asleep);
        }
    }
}

impl Inputs {
    /// Waits until a channel has changed or closed.
    async fn changed(&mut self) {
        tokio::select! {
            _ = self.confirmed.changed() => {}
            _ = self.stop_request.changed() => {}
            _ = self.permit.changed() => {}
            _ = self.shutting_down_since.changed() => {}
            _ = self.standbys.changed() => {}
        }
    }
}

impl Interrupt {
    fn new() -> io::Result<Self> {
        let (receiver, sender) = UnixStream::pair()?;
        receiver.set_nonblocking(true)?;
        sender.set_nonblocking(true)?;
        Ok(Self { receiver, waker: Waker::from(Arc::new(InterruptSender(sender))) })
    }

    /// Returns `None` if `future` is ready. Otherwise it calls `wait` with a descriptor that
    /// becomes readable when `future` is woken, and returns its result.
    fn wait_unless_ready<T>(
        &mut self,
        future: impl Future<Output = ()>,
        wait: impl FnOnce(BorrowedFd<'_>) -> T,
    ) -> Option<T> {
        // Discard the wakeups of earlier futures. The read fails if there are none.
        drop(self.receiver.read(&mut [0; 64]));
        let mut future = pin!(future);
        let is_pending = future.as_mut().poll(&mut Context::from_waker(&self.waker)).is_pending();
        is_pending.then(|| wait(self.receiver.as_fd()))
    }
}

impl Wake for InterruptSender {
    fn wake(self: Arc<Self>) {
        // The write fails only if the socket is readable already, or the reader is gone.
        drop((&self.0).write_all(&[0]));
    }
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    fn is_readable(descriptor: BorrowedFd<'_>) -> bool {
        let mut polled = [PollFd::new(&descriptor, PollFlags::IN)];
        poll(&mut polled, Some(&Timespec::default())).unwrap() > 0
    }

    async fn changed(receiver: &mut watch::Receiver<u32>) {
        receiver.changed().await.unwrap();
    }

    #[test]
    fn a_change_interrupts_the_wait_is_not_lost_and_counts_once() {
        let mut interrupt = Interrupt::new().unwrap();
        let (sender, mut receiver) = watch::channel(0);
        let before_and_after = interrupt.wait_unless_ready(changed(&mut receiver), |descriptor| {
            let before = is_readable(descriptor);
            sender.send_replace(1);
            (before, is_readable(descriptor))
        });
        assert_eq!(before_and_after, Some((false, true)));
        assert_eq!(interrupt.wait_unless_ready(changed(&mut receiver), is_readable), None);
        assert_eq!(interrupt.wait_unless_ready(changed(&mut receiver), is_readable), Some(false));
    }
}
