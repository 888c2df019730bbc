//! Lends servers that tests may stop, kill and freeze, each to one test at a time.
//!
//! Starting a broker costs more CPU than most tests do, so a returned server stays alive for the
//! next test. An idle JVM is not free either, so a server that no test borrows for
//! [`MAX_IDLE_TIME`] is stopped.

use std::ops::{Deref, DerefMut};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::common::blocking::pause_ms;

/// How long a returned server keeps running. Tests run in the order of their names, so those that
/// borrow a server come in groups, and this time is long enough to keep the server between the
/// tests of a group.
const MAX_IDLE_TIME: Duration = Duration::from_secs(120);

/// All servers of one kind.
pub struct Pool<T> {
    idle: Mutex<Vec<Idle<T>>>,
    /// One permit for each server that may run.
    permits: Semaphore,
}

struct Idle<T> {
    server: T,
    since: Instant,
}

/// A server that belongs to one test. Dropping this value returns the server to the pool, unless
/// the test has failed, in which case the server is stopped.
pub struct Lent<T: Send + 'static> {
    /// This is `None` only after `drop` has returned the server to the pool.
    server: Option<T>,
    pool: &'static Pool<T>,
    _permit: SemaphorePermit<'static>,
}

impl<T: Send> Pool<T> {
    pub const fn new(max_servers: usize) -> Self {
        Self { idle: Mutex::new(Vec::new()), permits: Semaphore::const_new(max_servers) }
    }

    /// Waits for a permit and lends an idle server after `heal` has undone the last test's faults.
    /// Starts a new server if none is idle or `heal` fails.
    pub async fn lend(
        &'static self,
        start: impl AsyncFnOnce() -> T,
        heal: impl AsyncFnOnce(&mut T) -> Result<(), String>,
    ) -> Lent<T> {
        let permit = self.permits.acquire().await.unwrap();
        let mut reused = self.idle.lock().unwrap().pop().map(|idle| idle.server);
        if let Some(server) = &mut reused
            && let Err(error) = heal(server).await
        {
            eprintln!("replacing a pooled server: {error}");
            reused = None;
        }
        let server = match reused {
            Some(server) => server,
            None => start().await,
        };
        Lent { server: Some(server), pool: self, _permit: permit }
    }

    /// Adds `server` to the idle servers, and stops it after [`MAX_IDLE_TIME`] unless it has been
    /// borrowed since.
    fn take_back(&'static self, server: T) {
        self.idle.lock().unwrap().push(Idle { server, since: Instant::now() });

        // This needs a thread, because the test's runtime ends with the test.
        thread::spawn(move || {
            pause_ms(MAX_IDLE_TIME.as_millis().try_into().unwrap());
            self.idle.lock().unwrap().retain(|idle| idle.since.elapsed() < MAX_IDLE_TIME);
        });
    }
}

impl<T: Send> Deref for Lent<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.server.as_ref().unwrap()
    }
}

impl<T: Send> DerefMut for Lent<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.server.as_mut().unwrap()
    }
}

impl<T: Send> Drop for Lent<T> {
    fn drop(&mut self) {
        if !thread::panicking()
            && let Some(server) = self.server.take()
        {
            self.pool.take_back(server);
        }
    }
}
