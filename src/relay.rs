//! The loop between a source and its sinks.
//!
//! ```text
//!  relay: starts the sinks once
//!  └── sessions: checks the source, begins a session, begins the next when the source is lost
//!      └── session: one select over sink reports, the source's batches, the guard and a stop
//!          ├── outgoing, one per sink: its unsettled events (order), and what is blocked
//!          ├── parking: events that cannot go now; the keeper reads and writes their table
//!          └── ack: what may be confirmed
//! ```
//!
//! Only here are a source and a sink seen together.

pub mod desk;
pub mod liveness;
pub mod state;
mod blocked;
mod board;
mod lost;
mod keeper;
mod outgoing;
mod parking;
mod polling;
mod resending;
mod resender;
mod publisher;
mod rate;
mod returned;
mod saboteur;
mod session;
mod sessions;
mod standby;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tracing::{error, info, warn};

use self::board::Board;
use self::desk::{Asks, Desk};
use self::liveness::Liveness;
use self::lost::Lost;
use self::outgoing::Outgoing;
use self::publisher::Publisher;
use self::rate::Rate;
use self::sessions::checked;
use self::standby::Standby;
use self::state::{BlockedDestination, RelayStatus, SinkStatus, State};
use crate::backoff::Pauses;
use crate::check::{Finding, with_file};
use crate::config::{Config, OnHalt, RouteConfig, SourceMode};
use crate::failure::{Class, Failure};
use crate::journal::Journal;
use crate::metrics::Metrics;
use crate::postgres::Settings;
use crate::registry;
use crate::routing::{Router, SinkIndex};
use crate::sink::{Mailbox, start};
use crate::window::Window;

/// Pauses where the fault goes away by itself, or another relay lets go of the slot. Short, since a promoted
/// standby is waited for in them.
const RETRY: Pauses = Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
/// Pauses while an operator is waited for: with jitter, a second at least.
const HALTED: Pauses = Pauses { first: Duration::from_secs(2), longest: Duration::from_secs(30) };

/// The part of the window's memory that is added for events that cannot be sent.
const HELD: usize = 4;

/// For closing the sinks' connections.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

/// What a run is given beside its configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// It takes over from a relay that ran: what would keep a first start from succeeding is a state,
    /// and tried again.
    pub is_reload: bool,
    /// What is remembered of the relays before it in this process.
    pub journal: Journal,
    /// IDs of events to skip if they are undeliverable (`run --skip`).
    pub skip: Vec<String>,
}

/// One relay, from its configuration to its end.
#[derive(Debug)]
pub struct Relay {
    pub config: Config,
    pub settings: Settings,
    pub metrics: Arc<Metrics>,
    pub liveness: Liveness,
    pub journal: Journal,
    /// See [`Options::skip`].
    pub skip: Vec<String>,
    router: Router,
    publisher: Publisher,
    /// The memory that unsettled events may hold.
    window: Window,
    /// The same for events that cannot be sent: they have a copy of their own, so that they do not keep others' memory.
    held_window: Window,
    /// In the configuration's order; none before they have been started.
    outgoing: Vec<Outgoing>,
    /// Rung by every sink's mailbox.
    bell: Arc<Notify>,
    /// A failure that only an operator can fix is a state from then on. Before, it ends the relay.
    has_streamed: bool,
    /// How the last session ended, unless the next one begins where the slot is.
    lost: Option<Lost>,
    /// The last session that ended for good, until one has got further.
    setback: Option<Lost>,
    standby: Standby,
    desk: Desk,
    /// What an operator asks of it.
    asks: Asks,
}

impl Relay {
    /// Checks the configuration's connection string and routes; connects to nothing.
    ///
    /// # Errors
    ///
    /// What is wrong with them.
    pub fn new(config: Config, options: Options) -> Result<Self, Failure> {
        let settings = Settings::of(&config)?;
        let source = &config.source;
        let router = Router::new(&config);
        let names = config.sinks.iter().map(|(name, _)| name.as_str());
        let metrics = Metrics::new(&config.name, names).map_err(|error| {
            Failure::configuration("cannot register the sinks' metrics").cause(error)
        })?;
        let metrics = Arc::new(metrics);
        let (desk, asks) = Desk::new();
        Ok(Self {
            settings,
            router,
            liveness: Liveness::new(),
            // Where tables are polled there is no slot.
            publisher: Publisher::new(
                source.slot.clone().filter(|_| source.mode == SourceMode::Wal),
                options.journal.clone(),
            ),
            journal: options.journal,
            skip: options.skip,
            metrics,
            window: Window::new(source.window_bytes),
            held_window: Window::new(source.window_bytes / HELD),
            outgoing: Vec::new(),
            bell: Arc::default(),
            has_streamed: options.is_reload,
            lost: None,
            setback: None,
            standby: Standby::default(),
            desk,
            asks,
            config,
        })
    }

    /// What the relay publishes about itself.
    pub fn status(&self) -> watch::Receiver<RelayStatus> {
        self.publisher.subscribe()
    }

    /// Takes an operator's requests to it.
    pub fn desk(&self) -> Desk {
        self.desk.clone()
    }

    /// Tries what a start needs, as `check` does: PostgreSQL, each sink once, and the schemas.
    ///
    /// # Errors
    ///
    /// The first thing that is wrong, except for a sink's fault that the `running` configuration has as well: what the
    /// relay lives with must not keep another fault's cure out.
    pub async fn try_start(&self, running: &Config) -> Result<(), Failure> {
        checked(&self.config, &self.settings).await?;
        let found = start::faults(&self.config).await?;
        if !found.is_empty() {
            let known = start::faults(running).await?;
            let new = found.into_iter().find(|fault| !known.iter().any(|it| it.is_same_as(fault)));
            new.map_or(Ok(()), |fault| Err(fault.failure))?;
        }
        registry::ask(&mut self.config.routes.clone()).await
    }

    /// Runs until `stop` is asked for.
    ///
    /// # Errors
    ///
    /// What kept it from starting; or, with `on_halt: exit`, what halted it.
    pub async fn run(mut self, mut stop: Stop) -> Result<(), Failure> {
        let mut tries = 0;
        // The source is checked first, so that nothing is connected for a relay that cannot run.
        self.outgoing = loop {
            let failure = tokio::select! {
                () = stop.requested() => return Ok(()),
                started = self.liveness.while_waiting(self.start_sinks()) => match started {
                    Ok((outgoing, routes)) => {
                        self.config.routes = routes;
                        self.router = Router::new(&self.config);
                        break outgoing;
                    }
                    Err(failure) => failure,
                }
            };
            let pauses = self.failed(failure)?;
            self.pause(pauses, &mut tries, &mut stop).await;
        };
        let outcome = Box::pin(self.run_sessions(stop)).await;
        for outgoing in self.outgoing {
            // What matters has been waited for; this only closes the connections.
            outgoing.sink.stop(CLOSE_GRACE).await;
        }
        outcome
    }

    /// Also gives the routes, with what goes in front of their payloads.
    async fn start_sinks(&self) -> Result<(Vec<Outgoing>, Vec<RouteConfig>), Failure> {
        let report = checked(&self.config, &self.settings).await;
        // Then nothing is known about the brokers.
        let report =
            report.inspect_err(|_| self.publisher.update(|status| status.sinks.clear()))?;
        report.warnings().for_each(warn_of);
        report.restricted.iter().for_each(|it| info!("{}: {}", it.subject, it.message));
        let mut routes = self.config.routes.clone();
        registry::ask(&mut routes).await?;
        let mut outgoing = Vec::new();
        for (index, (name, _)) in self.config.sinks.iter().enumerate() {
            // The configuration has no more sinks than a byte can number.
            let number = SinkIndex(u8::try_from(index).unwrap_or(u8::MAX));
            let mailbox = Mailbox::new(Arc::clone(&self.bell));
            let metrics = self.metrics.sink(name).cloned();
            let metrics = metrics.ok_or_else(|| Failure::configuration("a sink has no metrics"))?;
            let sink = start::start(&self.config, index, &mailbox, &metrics, false).await;
            let sink = sink.inspect_err(|failure| self.show_away(name, failure))?;
            let rate = self.config.max_rate.map(|rate| Rate::new(rate, Instant::now()));
            let board = Board::new(self.journal.clone());
            outgoing.push(Outgoing::new(number, name.clone(), sink, mailbox, metrics, rate, board));
        }
        Ok((outgoing, routes))
    }

    /// Shows a sink that does not start: the relay's state gives the reason as well, but not that it
    /// is a broker's.
    fn show_away(&self, sink: &str, failure: &Failure) {
        let blocked = BlockedDestination { destination: None, reason: failure.to_string() };
        let (name, blocked) = (sink.to_owned(), vec![blocked]);
        let sink = SinkStatus { name, blocked, ..SinkStatus::default() };
        self.publisher.update(|status| status.sinks = vec![sink]);
    }

    /// Something that the relay needs is missing. Gives the pauses before the next try, unless the relay
    /// has to end.
    fn failed(&self, failure: Failure) -> Result<Pauses, Failure> {
        if failure.class() == Class::Transient {
            warn!(%failure, "cannot stream; retrying");
            if self.setback.is_none() {
                self.publisher.state(State::Starting { reason: failure.to_string() });
            }
            return Ok(RETRY);
        }
        let failure =
            match failure.known_fix().map(|fix| with_file(fix, self.config.file.as_deref())) {
                Some(fix) => failure.fix(fix),
                None => failure,
            };
        if !self.has_streamed || self.config.on_halt == OnHalt::Exit {
            return Err(failure);
        }
        error!(%failure, fix = failure.known_fix().unwrap_or(""), "halted");
        self.publisher.state(State::halted(&failure));
        Ok(HALTED)
    }

    /// Waits before another try, or until a stop is asked for.
    async fn pause(&self, pauses: Pauses, tries: &mut u32, stop: &mut Stop) {
        let pause = timeout(pauses.after(*tries), stop.requested());
        *tries += 1;
        drop(self.liveness.while_waiting(pause).await);
    }
}

fn warn_of(Finding { subject, message, fix, .. }: &Finding) {
    warn!(fix = fix.as_deref().unwrap_or(""), "{subject}: {message}");
}

/// A stop that may be asked for from outside; cheap to clone.
#[derive(Clone, Debug)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// A stop that is asked for by sending `true`.
    pub fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Waits until it is asked for. Safe to drop and call again.
    pub async fn requested(&mut self) {
        if self.0.wait_for(|stop| *stop).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
