//! The contract between the relay and a database.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use super::receipt::ReceiptBatch;
use super::report::journal::Journal;
use super::report::state::State;
use super::resend::Resender;
use super::source::{Batch, Source};
use super::store::{Store, StoreContent};
use crate::config::{Config, SourceConfig};
use crate::outbox::Position;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;

/// A database that provides one ordered stream of events to one relay at a time.
pub trait Backend {
    type Source: Source;

    /// The name of the server-side cursor that the status shows, if there is one.
    fn cursor_name(&self) -> Option<String>;

    /// Checks everything that [`Backend::open`] needs. Returns the findings that do not prevent a start.
    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure>;

    /// Whether nobody reads the stream, and it retains more than its [budget](super::source::RetainedLog).
    async fn is_over_budget(&self, _config: &Config) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Takes ownership of the stream and fences the previous owner. May wait for it; safe to cancel.
    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<Self::Source>, Failure>;

    /// Disposes of a source that failed. Returns the best explanation of the
    /// failure, and a setback if it is likely to recur at the same position.
    async fn closed(
        &mut self,
        config: &Config,
        source: Self::Source,
        failure: Failure,
        settled: Settled,
    ) -> (Failure, Option<Setback>);
}

/// How far a session had come when its source failed.
#[derive(Debug)]
pub struct Settled {
    pub position: Position,
    /// Receipts that must be stored before `position` is confirmed.
    pub unrecorded: Vec<ReceiptBatch>,
}

/// A preflight finding that the relay logs once at startup.
#[derive(Clone, Debug)]
pub enum Notice {
    Info(String),
    Warning { message: String, fix: Option<String> },
}

/// What the relay lends to [`Backend::open`].
#[derive(Debug)]
pub struct OpenContext<'a, S = SourceConfig> {
    pub config: &'a Config<S>,
    /// The source reserves memory here before it reads.
    pub window: &'a Window,
    pub metrics: &'a Arc<Metrics>,
    pub journal: &'a Journal,
    /// Whether the last [`Setback`] still stands.
    pub has_setback: bool,
    /// Takes the relay's state while `open` waits for another process to release the stream. [`State::Starting`] says that
    /// this relay owns the stream, and is still preparing the session.
    pub waiting: &'a watch::Sender<State>,
}

// A derived implementation would require `S: Copy`.
impl<S> Copy for OpenContext<'_, S> {}

impl<S> Clone for OpenContext<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<'a> OpenContext<'a> {
    pub fn with_config<S>(self, config: &'a Config<S>) -> OpenContext<'a, S> {
        let Self { window, metrics, journal, has_setback, waiting, .. } = self;
        OpenContext { config, window, metrics, journal, has_setback, waiting }
    }
}

#[derive(Debug)]
pub enum Opened<S> {
    Stream(Box<Stream<S>>),
    /// Another process owns the stream. The relay shows this state and retries.
    Standby(State),
}

impl<S> Opened<S> {
    pub fn map<T>(self, wrap: impl FnOnce(S) -> T) -> Opened<T> {
        let Stream { source, batches, start, store, storage, resender } = match self {
            Self::Stream(stream) => *stream,
            Self::Standby(state) => return Opened::Standby(state),
        };
        Opened::Stream(Box::new(Stream {
            source: wrap(source),
            batches,
            start,
            store,
            storage,
            resender,
        }))
    }
}

/// An open stream. Its handles are channels, so there is no dynamic call per event.
#[derive(Debug)]
pub struct Stream<S> {
    pub source: S,
    /// Closes when the source fails; [`Source::ended`] then returns the reason.
    pub batches: mpsc::Receiver<Batch>,
    /// Everything up to here is settled.
    pub start: Position,
    /// Present if `storage` is [`Storage::Ready`].
    pub store: Option<Store>,
    pub storage: Storage,
    pub resender: Option<Resender>,
}

/// Whether a stream can park events.
#[derive(Debug)]
pub enum Storage {
    Ready(StoreContent),
    /// The stream ends with the process, so nothing stored could be found again. Rejected events wait in memory. The
    /// failure answers operator requests.
    Ephemeral(Failure),
    /// The stream is durable, but its store cannot be used until an operator acts. Rejected events halt the relay.
    Unavailable(Failure),
}

/// A failure that keeps the relay `halted` across reconnects, until a stream gets past the position where it occurred.
#[derive(Clone, Debug)]
pub struct Setback {
    pub failure: Failure,
    pub position: Position,
}
