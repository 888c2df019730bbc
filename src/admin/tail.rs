//! `pgoutbox tail`: reads changes through a temporary slot, or else through the read-only preview.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::replication;
use crate::config::{Config, PostgresConfig, PreviewStart, SourceMode, TrialSource};
use crate::postgres::backend::{PostgresSource, UncomparedTables};
use crate::postgres::client::Settings;
use crate::postgres::preflight::{Reading, preflight};
use crate::postgres::source::preview::Preview;
use crate::postgres::source::wal::{Subscription, Wal};
use crate::postgres::store::StateFormat;
use crate::postgres::store::budget::SlotBudget;
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;
use crate::relay::source::Batch;

/// An open source, and its changes.
pub struct Tail {
    pub source: PostgresSource,
    pub changes: mpsc::Receiver<Batch>,
    /// Why logical replication is not used, if the source is the preview.
    pub preview_reason: Option<Failure>,
}

/// Begins to read, from the relay's first unconfirmed event or from now on.
pub async fn start(config: &Config<PostgresConfig>, unconfirmed: bool) -> Result<Tail, Failure> {
    let relay_to_follow = if unconfirmed { config.source.slot.clone() } else { None };
    if unconfirmed && relay_to_follow.is_none() {
        return Err(Failure::configuration("`--unconfirmed` requires `source.postgres.slot`")
            .fix("omit `--unconfirmed`: without a slot, the relay also reads only new events"));
    }
    let polls = config.source.mode == SourceMode::Table;
    let streamed = config.with_source(config.source.without_position(TrialSource::Ordinary));
    let preview_reason = if polls && unconfirmed {
        Failure::fixable("a polling relay has no slot to copy")
    } else if let Some(obstacle) = replication::obstacle(&streamed).await? {
        obstacle
    } else {
        match Box::pin(stream(streamed, relay_to_follow.clone())).await {
            // A polling relay usually has no publication.
            Err(failure) if polls => failure,
            started => return started,
        }
    };

    let start = relay_to_follow.map_or(PreviewStart::NewRows, PreviewStart::PositionOfRelay);
    let source = config.source.without_position(TrialSource::Preview(start.clone()));
    let window = Window::new(source.limits.window_bytes);
    let (preview, changes) = Preview::start(&config.with_source(source), &start, window).await?;
    let source = PostgresSource::Preview(preview);
    Ok(Tail { source, changes, preview_reason: Some(preview_reason) })
}

/// Checks what `run` would, except for the relay's slot and state, and streams from a temporary
/// slot. That starts at the position of the slot `copied`, if one is given.
async fn stream(config: Config<PostgresConfig>, copied: Option<String>) -> Result<Tail, Failure> {
    let settings = Settings::of(&config)?;
    let (report, _) = preflight(&config, &settings, Reading::Old).await?;
    if let Some(failure) = report.first_error() {
        return Err(failure);
    }
    let subscription = Subscription {
        budget: SlotBudget::default(),
        settings,
        // Not like a relay's, which is how the holder of a slot is recognized.
        application_name: "pgoutbox tail".to_owned(),
        copied,
        needed: report.needed,
        names: Default::default(),
        partitions: report.coverage.map(|it| it.partitions).unwrap_or_default(),
        interval: config.monitor.interval,
        source: config.source,
        format: StateFormat::default(),
        drain: None,
        timeouts: Default::default(),
        protocol: Default::default(),
    };
    let metrics = Metrics::new(&config.name, []).map_err(|error| {
        Failure::configuration("cannot register metrics for this relay name").cause(error)
    })?;
    let window = Window::new(subscription.source.limits.window_bytes);
    let (wal, changes) = Wal::start(subscription, None, window, Arc::new(metrics)).await?;
    let source = PostgresSource::Wal(wal, UncomparedTables::default());
    Ok(Tail { source, changes, preview_reason: None })
}
