//! Defines the contract through which the supervisor opens a database's stream of events.
//!
//! The supervisor first calls [`Backend::preflight`]. It then calls [`Backend::open`] for each
//! session, which returns either the stream or the instruction to stand by. If the source fails,
//! [`Backend::close_failed_source`] explains why.

use std::sync::Arc;

use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::window::Window;
use tokio::sync::{mpsc, watch};

use super::ownership::Holder;
use super::pause::PauseChannel;
use super::receipt::ReceiptBatch;
use super::resend::Resender;
use super::source::{Batch, Source};
use super::status::journal::Journal;
use super::store::{Store, StoreContent};

/// A database that provides one ordered stream of events to one relay at a time.
#[expect(async_fn_in_trait, reason = "the relay runs on one thread, so no future must be `Send`")]
pub trait Backend {
    type Source: Source;

    /// Returns the name under which the server tracks the read position, such as a replication
    /// slot's, for the status to show.
    fn cursor_name(&self) -> Option<String>;

    /// Returns the channel on which this backend reports the paused sinks. The default suits a
    /// backend that cannot store pauses.
    ///
    /// The backend sets the pauses in [`Backend::preflight`] and [`Backend::check_reload`], so that
    /// a paused sink needs no broker. It sets them again in [`Backend::open`] once it owns the
    /// stream, and whenever they change, also while it stands by.
    fn pause_channel(&self) -> PauseChannel {
        PauseChannel::default()
    }

    /// Checks everything that [`Backend::open`] needs. Returns the findings that do not prevent a
    /// start.
    async fn preflight(&self, config: &Config) -> Result<Vec<Notice>, Failure>;

    /// Checks that [`Backend::open`] would succeed once the running relay has stopped. A backend
    /// overrides this if `open` can fail for reasons that its preflight does not check. A reload
    /// must find those before it stops the running relay.
    async fn check_reload(&self, config: &Config) -> Result<(), Failure> {
        self.preflight(config).await.map(drop)
    }

    /// Returns whether no process is reading the stream, and the server retains more WAL for it
    /// than `wal_budget` allows.
    ///
    /// Normally, a relay leaves the stream to another instance if its only sink cannot connect. If
    /// this returns `true`, the relay starts anyway, to park events and release the WAL.
    /// The default suits a database that retains no log for the relay.
    async fn is_over_budget(&self, _config: &Config) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Takes ownership of the stream, and fences the previous owner, which can then no longer write
    /// to the store. This method may wait for that owner to release the stream. It is
    /// cancel-safe.
    async fn open(&mut self, context: OpenContext<'_>) -> Result<Opened<Self::Source>, Failure>;

    /// Closes a source that has ended with `failure`. `settled` says how far the session had come.
    ///
    /// Returns the failure to report, which is `failure` itself unless the backend finds a better
    /// explanation. The second value is set if the next session is likely to fail at the same
    /// position.
    async fn close_failed_source(
        &mut self,
        config: &Config,
        source: Self::Source,
        failure: Failure,
        settled: SettledProgress,
    ) -> (Failure, Option<RecurringFailure>);
}

/// How far a session had come when its source failed.
#[derive(Debug)]
pub struct SettledProgress {
    /// All events up to this position are settled.
    pub position: Position,
    /// Receipts that must be stored before `position` is confirmed.
    pub unstored_receipts: Vec<ReceiptBatch>,
}

/// A preflight finding that the relay logs once at startup.
#[derive(Clone, Debug)]
pub enum Notice {
    Info(String),
    Warning { message: String, fix: Option<String> },
}

/// The relay's resources that [`Backend::open`] may use. `S` is the type of the configuration's
/// `source` section.
#[derive(Debug)]
pub struct OpenContext<'a, S = SourceConfig> {
    pub config: &'a Config<S>,
    /// The source reserves memory here before it reads.
    pub window: &'a Window,
    pub metrics: &'a Arc<Metrics>,
    /// Records the recent history that the web UI shows, such as the activity log.
    pub journal: &'a Journal,
    /// Whether an earlier session's [`RecurringFailure`] still halts the relay. The status should
    /// then keep showing the halt, and not a normal start.
    pub has_recurring_failure: bool,
    /// While `open` waits, it sends here who has the stream.
    pub holder: &'a watch::Sender<Option<Holder>>,
}

// A derived implementation would require `S: Copy`.
impl<S> Copy for OpenContext<'_, S> {}

impl<S> Clone for OpenContext<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<'a> OpenContext<'a> {
    /// Replaces the configuration with one that has a particular backend's source type.
    pub fn with_config<S>(self, config: &'a Config<S>) -> OpenContext<'a, S> {
        let Self { window, metrics, journal, has_recurring_failure, holder, .. } = self;
        OpenContext { config, window, metrics, journal, has_recurring_failure, holder }
    }
}

/// The result of [`Backend::open`]. `S` is the backend's [`Source`].
#[derive(Debug)]
pub enum Opened<S> {
    Stream(Box<Stream<S>>),
    /// Another process owns the stream. The relay retries.
    Standby(Holder),
}

impl<S> Opened<S> {
    /// Converts the source of an open stream with `wrap`, and keeps everything else.
    pub fn map<T>(self, wrap: impl FnOnce(S) -> T) -> Opened<T> {
        let Stream { source, batches, start, store, storage, resender } = match self {
            Self::Stream(stream) => *stream,
            Self::Standby(holder) => return Opened::Standby(holder),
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

/// An open stream. The relay exchanges batches, store jobs and resends with it through channels,
/// which avoids dynamic dispatch for each event.
#[derive(Debug)]
pub struct Stream<S> {
    pub source: S,
    /// The source's events, in order. The channel closes when the source fails, and
    /// [`Source::ended`] then returns the reason.
    pub batches: mpsc::Receiver<Batch>,
    /// The position at which the stream starts. All events up to it are settled.
    pub start: Position,
    /// The handle for jobs on parked events and receipts. It is present if `storage` is
    /// [`Storage::Ready`].
    pub store: Option<Store>,
    /// Says whether this stream can park events, and either what `store` initially holds or why it
    /// is absent.
    pub storage: Storage,
    /// The handle for resends, or `None` if this stream does not support them.
    pub resender: Option<Resender>,
}

/// Whether a stream can park events.
#[derive(Debug)]
pub enum Storage {
    /// Events can be parked. The value describes what the store holds at the start of the session.
    Ready(StoreContent),
    /// The stream ends with the process, as with a temporary replication slot. No later process
    /// could find its parked events, so rejected events are held in memory. An operator's
    /// requests about parked events are answered with this failure.
    Ephemeral(Failure),
}

/// A failure that keeps the relay `halted` across reconnects, until a stream gets past the position
/// where it occurred.
#[derive(Clone, Debug)]
pub struct RecurringFailure {
    pub failure: Failure,
    pub position: Position,
}
