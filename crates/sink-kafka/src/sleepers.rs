//! Wakes the threads that sleep until their owner has work for them, or is gone.

use std::thread::Thread;

use parking_lot::Mutex;

/// The threads that refer weakly to the owner of this value. Dropping it wakes them, so that they
/// end without polling whether the owner still exists.
///
/// Any blocking call can use up a wakeup. A thread must therefore check for work after such a call,
/// before it parks.
#[derive(Debug, Default)]
pub(super) struct Sleepers(Mutex<Vec<Thread>>);

impl Sleepers {
    pub(super) fn add(&self, thread: &Thread) {
        self.0.lock().push(thread.clone());
        // The thread may have missed a wakeup before it was listed.
        thread.unpark();
    }

    pub(super) fn wake(&self) {
        self.0.lock().iter().for_each(Thread::unpark);
    }
}

impl Drop for Sleepers {
    fn drop(&mut self) {
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_sleeping_thread_ends_with_its_owner() {
        let owner = Arc::new(Sleepers::default());
        let weak_owner = Arc::downgrade(&owner);
        let (sender, has_seen_owner) = sync_channel(2);
        let sleeper = thread::spawn(move || {
            // This uses up the wakeup of `add`.
            thread::park();
            sender.send(true).unwrap();
            while weak_owner.strong_count() > 0 {
                thread::park();
            }
            sender.send(false).unwrap();
        });
        owner.add(sleeper.thread());
        let patience = Duration::from_secs(30);
        assert_eq!(has_seen_owner.recv_timeout(patience), Ok(true));
        drop(owner);
        assert_eq!(has_seen_owner.recv_timeout(patience), Ok(false));
    }
}
