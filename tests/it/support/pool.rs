//! Servers that tests may stop, kill and freeze, each lent to one test at a time: to start one costs more
//! than most tests do. One that nobody waits for ends, since an idle JVM is not cheap either.

use std::ops::{Deref, DerefMut};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use tokio::sync::{Semaphore, SemaphorePermit};

/// All servers of one kind.
pub(crate) struct Pool<T> {
    idle: Mutex<Vec<T>>,
    /// One for each server that may run.
    places: Semaphore,
    waiting: AtomicUsize,
}

/// A server that is a test's own until it is dropped. Where the test has failed, it goes as well.
pub(crate) struct Lent<T: 'static> {
    server: Option<T>,
    pool: &'static Pool<T>,
    _place: SemaphorePermit<'static>,
}

impl<T> Pool<T> {
    pub(crate) const fn new(most: usize) -> Self {
        Self {
            idle: Mutex::new(Vec::new()),
            places: Semaphore::const_new(most),
            waiting: AtomicUsize::new(0),
        }
    }

    /// Waits for a place and lends an idle server after `heal` has undone the last test's faults.
    /// Starts a new server if none is idle or `heal` fails.
    pub(crate) async fn lend(
        &'static self,
        start: impl AsyncFnOnce() -> T,
        heal: impl AsyncFnOnce(&mut T) -> Result<(), String>,
    ) -> Lent<T> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let place = self.places.acquire().await.unwrap();
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        let mut idle = self.idle.lock().unwrap().pop();
        if let Some(server) = &mut idle
            && let Err(error) = heal(server).await
        {
            eprintln!("replacing a pooled server: {error}");
            idle = None;
        }
        let server = match idle {
            Some(server) => server,
            None => start().await,
        };
        Lent { server: Some(server), pool: self, _place: place }
    }
}

impl<T> Deref for Lent<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.server.as_ref().unwrap()
    }
}

impl<T> DerefMut for Lent<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.server.as_mut().unwrap()
    }
}

impl<T> Drop for Lent<T> {
    fn drop(&mut self) {
        let is_wanted = self.pool.waiting.load(Ordering::SeqCst) > 0 && !thread::panicking();
        let server = self.server.take().filter(|_| is_wanted);
        self.pool.idle.lock().unwrap().extend(server);
    }
}
