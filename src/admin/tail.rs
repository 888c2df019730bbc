//! `pgoutbox tail`: streams changes through a temporary slot.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::config::{Config, PostgresConfig, SourceMode};
use crate::postgres::backend::{PostgresSource, UncomparedTables};
use crate::postgres::budget::SlotBudget;
use crate::postgres::client::Settings;
use crate::postgres::preflight::{Reading, preflight};
use crate::postgres::store::StateFormat;
use crate::postgres::wal::{Subscription, Wal};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;
use crate::relay::source::Batch;

/// Checks what `run` would, but for slot and marker, and begins to read.
pub async fn start(
    config: &Config<PostgresConfig>,
    unconfirmed: bool,
) -> Result<(PostgresSource, mpsc::Receiver<Batch>), Failure> {
    let copied = config.source.slot.clone().filter(|_| unconfirmed);
    if unconfirmed && copied.is_none() {
        return Err(Failure::configuration("`--unconfirmed` requires `source.postgres.slot`")
            .fix("omit `--unconfirmed`: without a slot, the relay also reads only new events"));
    }
    let mut config = config.clone();
    // What is polled is also in the WAL, where the server allows for that.
    (config.source.slot, config.source.mode) = (None, SourceMode::Wal);
    config.source.sharding.set = None;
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
    Ok((PostgresSource::Wal(wal, UncomparedTables::default()), changes))
}
