//! Opens the source of `pgoutbox tail`, which prints events without advancing a relay's position.
//!
//! The source is a temporary replication slot where possible. Otherwise it is the preview.

use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig, PreviewStart, SourceMode, TrialSource};
use pgoutbox_postgres::backend::{PostgresSource, UncomparedTables};
use pgoutbox_postgres::preflight::{PreflightPurpose, preflight};
use pgoutbox_postgres_client::{self as client, Settings};
use pgoutbox_postgres_source::budget::SlotBudget;
use pgoutbox_postgres_source::preview::Preview;
use pgoutbox_postgres_source::wal::{Subscription, Wal};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::Batch;
use tokio::sync::mpsc;

use super::replication;

/// An open source, and the channel on which it sends its batches of events.
pub struct Tail {
    pub source: PostgresSource,
    pub changes: mpsc::Receiver<Batch>,
    /// Why logical replication is not used, if the source is the preview.
    pub preview_reason: Option<Failure>,
}

/// Starts to read. If `unconfirmed` is set, it starts at the relay's first unconfirmed event, and
/// otherwise it reads only new events.
#[boxed]
pub async fn start(config: &Config<PostgresConfig>, unconfirmed: bool) -> Result<Tail, Failure> {
    // A relay is identified by the name of its slot.
    let relay_to_follow = if unconfirmed { config.source.slot.clone() } else { None };
    if unconfirmed && relay_to_follow.is_none() {
        return Err(Failure::configuration("`--unconfirmed` requires `source.postgres.slot`")
            .fix("omit `--unconfirmed`: without a slot, the relay also reads only new events"));
    }

    let is_polling_relay = config.source.mode == SourceMode::Table;
    // `tail` reads like a trial, without stored state. An `Ordinary` trial streams from a temporary
    // slot.
    let temporary_slot_config =
        config.with_source(config.source.without_stored_state(TrialSource::Ordinary));
    let preview_reason = if is_polling_relay && unconfirmed {
        Failure::fixable("a polling relay has no slot to copy")
    } else if let Some(obstacle) = replication::obstacle(&temporary_slot_config).await? {
        obstacle
    } else {
        match Box::pin(stream_from_temporary_slot(temporary_slot_config, relay_to_follow.clone()))
            .await
        {
            // A polling relay usually has no publication, so a failure is expected here, and the
            // preview is used instead.
            Err(failure) if is_polling_relay => failure,
            started => return started,
        }
    };

    let start = relay_to_follow.map_or(PreviewStart::NewRows, PreviewStart::PositionOfRelay);
    let source = config.source.without_stored_state(TrialSource::Preview(start.clone()));
    let window = Window::new(source.limits.window_bytes);
    let (preview, changes) = Preview::start(&config.with_source(source), &start, window).await?;
    let source = PostgresSource::Preview(preview);
    Ok(Tail { source, changes, preview_reason: Some(preview_reason) })
}

/// Runs the checks of `pgoutbox run`, except those of the relay's slot and state, and streams from
/// a temporary slot. That slot starts at the position of `slot_to_copy`, or else at the end of the
/// WAL.
async fn stream_from_temporary_slot(
    config: Config<PostgresConfig>,
    slot_to_copy: Option<String>,
) -> Result<Tail, Failure> {
    let settings = Settings::from_config(&config)?;
    // With `PreflightPurpose::Start`, a configured column that a table lacks is only a warning,
    // because older rows in the WAL may have it.
    let (report, _) = preflight(&config, &settings, PreflightPurpose::Start).await?;
    if let Some(failure) = report.first_error() {
        return Err(failure);
    }

    let session = client::connect(&settings, "pgoutbox tail").await?;
    let catalog = Catalog::read(&session, &config.source, /* known */ Vec::new()).await?;

    // The fields with default values matter only to a relay that has stored state or earlier
    // sessions.
    let subscription = Subscription {
        budget: SlotBudget::default(),
        settings,
        // Other commands recognize a relay by the application name `pgoutbox:<relay>`, so this name
        // must not have that form.
        application_name: "pgoutbox tail".to_owned(),
        slot_to_copy,
        required_columns: report.required_columns,
        catalog: catalog.into(),
        table_names: Default::default(),
        outbox_oids: Default::default(),
        copied_rows: Default::default(),
        partitions: report.coverage.map_or_default(|it| it.partitions),
        check_interval: config.monitor.interval,
        source: config.source,
        // Unlike a relay that finishes its slot, `tail` streams without an end.
        final_snapshot: None,
        timeouts: Default::default(),
        protocol: Default::default(),
        // A commit may be waiting for this very walsender, and `tail` delivers nothing that a
        // failover could make wrong.
        waits_for_standbys: false,
    };

    let sink_names = [];
    let metrics = Metrics::new(&config.name, sink_names).map_err(|error| {
        Failure::configuration("cannot register metrics for this relay name").cause(error)
    })?;
    let window = Window::new(subscription.source.limits.window_bytes);
    let resume_position = None;
    let (mut wal, changes) =
        Wal::start(subscription, resume_position, window, Arc::new(metrics)).await?;
    // While the output is blocked, only the guard notices a walsender that cannot exit.
    let stored_state = None;
    wal.start_guard(session, stored_state);
    // A relay holds back the tables whose rows it could not compare with its parked events. `tail`
    // parks nothing, so it has no such tables.
    let held_back_tables = UncomparedTables::default();
    let source = PostgresSource::Wal(wal, held_back_tables);
    Ok(Tail { source, changes, preview_reason: None })
}
