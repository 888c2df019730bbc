//! Holds the state that outlives a session: routes, sinks and memory budgets.
//!
//! The supervisor keeps one [`Pipeline`] for the relay, and lends it to the core of each session.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{Config, OnHalt};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::window::Window;
use pgoutbox_routing::Router;

use super::dispatch::Dispatch;
use super::overlap::RepeatedKeys;
use super::pressure::WalPressure;
use crate::backend::RecurringFailure;
use crate::parked::ParkedTotals;
use crate::status::journal::Journal;

/// The size of [`Pipeline::held_window`] is that of the window divided by this.
const HELD_WINDOW_DIVISOR: usize = 4;

#[derive(Debug)]
pub struct Pipeline {
    /// The sinks, with the events that are queued for them or in flight.
    pub dispatch: Dispatch,
    /// The current setback. The status shows the relay as halted until a session gets past its
    /// position, and the core then clears this field.
    pub setback: Option<RecurringFailure>,
    /// Why the relay's only sink could not connect at startup. It is always `None` with several
    /// sinks. The core clears it once the sink has reported itself as connected or
    /// unreachable.
    pub startup_failure: Option<Failure>,
    pub(super) pressure: WalPressure,
    pub(super) router: Router,
    pub(super) limits: Limits,
    pub(super) metrics: Arc<Metrics>,
    /// Records recent events and notices for the web UI.
    pub(super) journal: Journal,
    /// A separate memory budget for held events. An event shares its read buffer with many others,
    /// so a held one is copied out while this budget has room, and the buffer can then be
    /// freed.
    pub(super) held_window: Window,
    /// The keys whose backfilled events must be [sent a second time](super::overlap).
    pub(super) repeated_keys: RepeatedKeys,
    window: Window,
}

/// The settings of the configuration that the core needs.
#[derive(Debug)]
pub(super) struct Limits {
    pub(super) window_events: usize,
    pub(super) window_bytes: usize,
    /// The most events and bytes that the store may hold.
    pub(super) parked: ParkedTotals,
    /// After this many rejections, an invalid event becomes a dead letter. With `None`, it is
    /// retried forever.
    pub(super) max_attempts: Option<u32>,
    /// How long a stop waits for the events in flight.
    pub(super) grace_period: Duration,
    pub(super) on_halt: OnHalt,
}

impl Pipeline {
    /// Creates the pipeline. `dispatch` must have the sinks of `config`, in the same order.
    pub fn new(
        config: &Config,
        dispatch: Dispatch,
        metrics: Arc<Metrics>,
        journal: Journal,
    ) -> Self {
        let limits = Limits {
            window_events: config.source.limits().window_events,
            window_bytes: config.source.limits().window_bytes,
            parked: ParkedTotals {
                events: config.parking.max_events as u64,
                bytes: config.parking.max_bytes,
            },
            max_attempts: config.parking.max_attempts,
            grace_period: config.grace_period,
            on_halt: config.on_halt,
        };
        journal.omit_members_of(&config.routes);
        Self {
            dispatch,
            setback: None,
            startup_failure: None,
            pressure: WalPressure::default(),
            repeated_keys: RepeatedKeys::default(),
            router: Router::new(config),
            held_window: Window::new(limits.window_bytes / HELD_WINDOW_DIVISOR),
            window: Window::new(limits.window_bytes),
            limits,
            metrics,
            journal,
        }
    }

    /// The window, from which the source reserves the memory for its buffers.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// Whether the source may be unable to reserve another buffer. The window counts as full at
    /// seven eighths, because the remainder may be too small for a buffer.
    pub(super) fn is_out_of_memory(&self) -> bool {
        self.window.reserved_bytes() >= self.limits.window_bytes - self.limits.window_bytes / 8
    }

    /// Sets the metric that shows whether this instance is reading the source.
    pub(super) fn set_source_connected(&self, is_connected: bool) {
        self.metrics.source_connected.set(is_connected.into());
    }
}
