//! The state that outlives a session: routes, sinks and memory budgets.

use std::sync::Arc;
use std::time::Duration;

use super::dispatch::Dispatch;
use super::overlap::RepeatedKeys;
use super::pressure::WalPressure;
use crate::config::{Config, OnHalt};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;
use crate::relay::backend::Setback;
use crate::relay::parked::ParkedTotals;
use crate::relay::report::journal::Journal;
use crate::routing::Router;

/// Waiting events get this fraction of the window's memory in addition.
const HELD_DIVISOR: usize = 4;

#[derive(Debug)]
pub struct Pipeline {
    pub dispatch: Dispatch,
    /// The core clears it once the stream has passed it.
    pub setback: Option<Setback>,
    /// Why the only sink could not start with its broker. The core clears it once the sink reports its own state.
    pub startup_failure: Option<Failure>,
    pub(super) pressure: WalPressure,
    pub(super) router: Router,
    pub(super) limits: Limits,
    pub(super) metrics: Arc<Metrics>,
    pub(super) journal: Journal,
    /// IDs of events to skip if they are undeliverable.
    pub(super) skip: Vec<String>,
    /// The budget for copies of waiting events, which would otherwise pin the whole buffer that they were read with.
    pub(super) held_window: Window,
    pub(super) repeated: RepeatedKeys,
    window: Window,
}

#[derive(Debug)]
pub(super) struct Limits {
    pub(super) window_events: usize,
    pub(super) window_bytes: usize,
    pub(super) max_event_size: usize,
    pub(super) parked: ParkedTotals,
    pub(super) max_attempts: Option<u32>,
    pub(super) grace_period: Duration,
    pub(super) on_halt: OnHalt,
}

impl Pipeline {
    /// `dispatch` has the sinks of `config`, in the same order.
    pub fn new(
        config: &Config,
        dispatch: Dispatch,
        metrics: Arc<Metrics>,
        journal: Journal,
        skip: Vec<String>,
    ) -> Self {
        let limits = Limits {
            window_events: config.source.limits().window_events,
            window_bytes: config.source.limits().window_bytes,
            max_event_size: config.source.limits().max_event_size,
            parked: ParkedTotals {
                events: config.parking.max_events as u64,
                bytes: config.parking.max_bytes,
            },
            max_attempts: config.parking.max_attempts,
            grace_period: config.grace_period,
            on_halt: config.on_halt,
        };
        Self {
            dispatch,
            setback: None,
            startup_failure: None,
            pressure: WalPressure::default(),
            repeated: RepeatedKeys::default(),
            router: Router::new(config),
            held_window: Window::new(limits.window_bytes / HELD_DIVISOR),
            window: Window::new(limits.window_bytes),
            limits,
            metrics,
            journal,
            skip,
        }
    }

    /// The budget for the source's buffers.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// Whether the source may be unable to get a buffer. The last eighth of the budget may be smaller than one.
    pub(super) fn is_out_of_memory(&self) -> bool {
        self.window.held() >= self.limits.window_bytes - self.limits.window_bytes / 8
    }

    pub(super) fn set_active(&self, is_active: bool) {
        self.metrics.active.set(is_active.into());
        self.metrics.source_connected.set(is_active.into());
    }
}
