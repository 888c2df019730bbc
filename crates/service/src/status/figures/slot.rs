//! Defines the alert metrics of the replication slot, its server and the monitor.
//!
//! A *danger* is a warning of the monitor, and a *remedy* is a fix that is worded for the cloud
//! service that hosts the server (`monitor.managed`), such as Amazon RDS. The remedy `limit_wal`
//! advises setting `max_slot_wal_keep_size`, and `retain_more_wal` advises raising it.
//! `relay.stream_name()` names the slot for a message.

use pgoutbox_config::WAL_STATUSES;
use pgoutbox_postgres::monitor::{SlotReport, SlotStatistics, disable_idle_timeout};
use pgoutbox_postgres::preflight::danger::{limit_wal, retain_more_wal};
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_primitives::advice::CHECK;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_relay::status::state::{BudgetState, Clause, ReportedFailure, ReportedOrigin};
use pgoutbox_report::finding::Remedy;

use super::relation::{LatentCauses, Relation};
use super::{Gauge, MetricDefinition, explain_delay, measured_value, no_symptom, one_if};
use crate::status::{Explanation, ProblemKind as Kind, Readings, confirmed_lag};

pub(super) const SLOT_CONFIRMED_LAG_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(confirmed_lag(&readings.relay, &readings.monitor)? as f64),
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!("{slot} is {formatted_value} of WAL behind the server");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_postgres("Bytes of WAL past the confirmed position")),
};

pub(super) const SLOT_UNREAD_WAL_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.unread_wal_bytes? as f64),
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!("{formatted_value} of WAL for {slot} has not been read");
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_postgres("Bytes of WAL that the relay has not read yet")),
};

pub(super) const SLOT_LAG_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| readings.sample()?.lag.lag_seconds,
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        // The monitor counts unprocessed rows only for a polling relay.
        let is_polling = readings.monitor.unsent_events.is_some();
        let headline = if is_polling {
            format!("the oldest unprocessed row was written {formatted_value} ago")
        } else {
            format!("{} is {formatted_value} behind the server", readings.relay.stream_name())
        };
        Some(explain_delay(readings, headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_postgres("Age of the oldest unconfirmed WAL")),
};

pub(super) const SLOT_RETAINED_WAL_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sampled_slot()?.retained_wal_bytes? as f64),
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!("the server retains {formatted_value} of WAL for {slot}");
        let remedy = None;
        Some(explain_retained_wal(readings, headline, remedy))
    },
    relation: Relation::WAL_GROWTH,
    gauge: Some(Gauge::for_postgres("Bytes of WAL retained for the slot")),
};

/// Measures the retained WAL if the server sets no limit on it, and is 0 otherwise.
pub(super) const SLOT_UNLIMITED_WAL_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| match readings.sample()?.max_slot_wal_keep_size {
        Some(_) => Some(0.0),
        None => (SLOT_RETAINED_WAL_BYTES.value)(readings),
    },
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!(
            "the server retains {formatted_value} of WAL for {slot}, with no retention limit"
        );
        Some(explain_retained_wal(readings, headline, Some(limit_wal())))
    },
    relation: Relation::WAL_GROWTH,
    gauge: None,
};

/// Measures how much more WAL can be written before the slot may be lost. Its rules fire on low
/// values. If there is no limit, or no slot left to lose, they get infinity, which resolves the
/// alert.
pub(super) const SLOT_SAFE_WAL_BYTES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sampled_slot()?.safe_wal_size? as f64),
    value_for_rules: |readings, value| {
        if is_slot_missing_or_lost(readings) {
            return Some(f64::INFINITY);
        }
        // `safe_wal_size` is NULL if the server does not limit the WAL that a slot retains.
        let has_slot = readings.sampled_slot().is_some();
        has_slot.then_some(value.unwrap_or(f64::INFINITY))
    },
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!("{slot} may be lost after another {formatted_value} of WAL");
        Some(explain_retained_wal(readings, headline, Some(retain_more_wal())))
    },
    relation: Relation::SLOT_LOSS,
    gauge: Some(Gauge::for_postgres(
        "Bytes of WAL that can be written before the slot may be lost",
    )),
};

/// Forecasts when `safe_wal_size` reaches zero or the idle timeout expires. If the slot is already
/// missing or lost, infinity resolves the alert.
pub(super) const SLOT_SECONDS_TO_EXHAUSTION: MetricDefinition = MetricDefinition {
    value: |readings| readings.sample()?.seconds_to_exhaustion,
    value_for_rules: |readings, value| {
        if is_slot_missing_or_lost(readings) {
            return Some(f64::INFINITY);
        }
        infinite_if_absent(readings, value)
    },
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        if let Some(cause) = &readings.monitor.idle_timeout_cause {
            let headline = format!(
                "{slot} may be lost in {formatted_value}, when `idle_replication_slot_timeout` expires"
            );
            let fix = disable_idle_timeout().render(readings.monitor.managed.as_ref());
            return Some(Explanation::new(headline).with_details([cause.clone()]).with_fix(fix));
        }
        let headline =
            format!("{slot} may be lost in {formatted_value}, when `safe_wal_size` reaches zero");
        Some(explain_retained_wal(readings, headline, Some(retain_more_wal())))
    },
    relation: Relation::SLOT_LOSS,
    gauge: Some(Gauge::for_postgres("Estimated seconds until the slot may be lost")),
};

pub(super) const SLOT_SECONDS_TO_FULL_DISK: MetricDefinition = MetricDefinition {
    value: |readings| readings.sample()?.seconds_to_full_disk,
    value_for_rules: infinite_if_absent,
    symptom: |readings, formatted_value| {
        let remedy = Remedy::Text("to gain time, enlarge the volume");
        let headline = format!("the server's WAL volume will be full in {formatted_value}");
        Some(explain_retained_wal(readings, headline, Some(remedy)))
    },
    // Another slot or the WAL archiver may also be the cause.
    relation: Relation { latent: LatentCauses::WalHolders, ..Relation::WAL_GROWTH },
    gauge: Some(Gauge::for_postgres("Estimated seconds until the WAL volume is full")),
};

pub(super) const SLOT_CATALOG_XMIN_AGE: MetricDefinition = MetricDefinition {
    value: |readings| readings.sampled_slot()?.catalog_xmin_age.map(f64::from),
    value_for_rules: zero_without_slot,
    symptom: |readings, formatted_value| {
        let slot = readings.relay.stream_name();
        let headline = format!(
            "{slot} has held back vacuum of the system catalogs for {formatted_value} transactions"
        );
        let remedy = None;
        Some(explain_retained_wal(readings, headline, remedy))
    },
    relation: Relation { effect: "the system catalogs bloat", ..Relation::WAL_GROWTH },
    gauge: Some(Gauge::for_postgres("Age of the slot's catalog_xmin")),
};

pub(super) const SLOT_WAL_STATUS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let status = readings.sampled_slot()?.wal_status.as_deref()?;
        // The metric is the index of the status, from `reserved` to `lost`.
        WAL_STATUSES.iter().position(|name| *name == status).map(|index| index as f64)
    },
    // A lost slot keeps its value here, because `lost` is a status that must raise this alert. Only
    // a missing slot counts as 0.
    value_for_rules: |readings, value| match readings.sampled_slot() {
        Some(_) => value,
        None => zero_without_slot(readings, value),
    },
    symptom: |readings, _| {
        let danger = readings.monitor.wal_status_danger()?;
        let headline = match readings.monitor.slot.as_ref()?.safe_wal_size {
            Some(left) => format!("{danger}; `safe_wal_size` is {}", show_bytes(left as f64)),
            None => danger.to_string(),
        };
        let failure = ReportedFailure::new(danger.to_string(), /* fix */ None);
        let explanation = explain_retained_wal(readings, headline, Some(danger.remedy));
        Some(explanation.stating(failure.with_origin(ReportedOrigin::WalStatus)))
    },
    relation: Relation::SLOT_LOSS,
    gauge: None,
};

pub(super) const SLOT_ACTIVE: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.sample()?.slot.as_ref().is_some_and(|slot| slot.active)),
    value_for_rules: |readings, _| one_if(is_active_or_backfilling(readings)?),
    symptom: |readings, _| {
        if is_active_or_backfilling(readings) == Some(true) {
            return None;
        }
        let slot = readings.relay.stream_name();
        let headline = match &readings.monitor.slot {
            Some(SlotStatistics { inactive_since: Some(since), .. }) => {
                format!("{slot} has been inactive since {since}")
            }
            Some(_) => format!("{slot} is inactive"),
            None => format!("{slot} does not exist"),
        };
        Some(Explanation::new(headline))
    },
    relation: Relation::DELAY,
    gauge: Some(Gauge::for_postgres("1 while the slot is active")),
};

/// Is 1 if `synchronous_standby_names` matches the relay, so that commits could wait for it.
pub(super) const WALSENDER_SYNCHRONOUS: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.sample()?.counts_as_synchronous()?),
    value_for_rules: |readings, value| match readings.sample()?.walsender {
        Some(_) => value,
        // Without a walsender, an unknown value counts as not synchronous, so that the alert can
        // resolve.
        None => Some(value.unwrap_or(0.0)),
    },
    symptom: |readings, _| {
        let danger = readings.monitor.synchronous_standby_danger()?;
        let fix = danger.remedy.render(readings.monitor.managed.as_ref());
        let failure = ReportedFailure::new(danger.to_string(), Some(fix.clone()));
        let explanation = Explanation::new(danger.to_string()).with_fix(fix);
        Some(explanation.stating(failure.with_origin(ReportedOrigin::SynchronousStandby)))
    },
    relation: Relation::new(&[], "no events are delivered until the setting changes"),
    gauge: Some(Gauge::for_postgres("1 if the relay counts as a synchronous standby")),
};

/// Measures the age of the oldest open transaction that holds the slot back.
pub(super) const HOLDING_TRANSACTION_SECONDS: MetricDefinition = MetricDefinition {
    value: |readings| {
        let sample = readings.sample()?;
        // The age is unknown unless the relay's role may see the transactions of other roles.
        sample.sees_others.then(|| oldest_transaction_seconds(sample))
    },
    value_for_rules: |readings, _| {
        // A rule checks the visible transactions, even if the role cannot see all of them.
        readings.sample().map(oldest_transaction_seconds)
    },
    symptom: no_symptom,
    relation: Relation { latent: LatentCauses::Transactions, ..Relation::WAL_GROWTH },
    gauge: Some(Gauge::for_postgres("Age of the oldest transaction that holds the slot back")),
};

pub(super) const SLOT_UNSYNCHRONIZED_STANDBYS: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.unsynchronized_standbys().len() as f64),
    value_for_rules: measured_value,
    symptom: |readings, _| {
        let slot = readings.relay.stream_name();
        // Each standby server without a valid copy of the slot has a cause and a fix. `standby`
        // explains them all, with the first cause as its headline.
        let standby = Explanation::from_advice_list(readings.monitor.unsynchronized_standbys())?;
        let headline = format!("{slot} would not survive a promotion: {}", standby.headline);
        Some(Explanation::new(headline).with_details(standby.details).with_fix(standby.fix))
    },
    relation: Relation::new(&[], "delivery stops after a failover"),
    gauge: Some(Gauge::for_postgres("Reachable standbys without a valid copy of the slot")),
};

/// Counts the other hosts in the database URL that are also primaries of this cluster, as after a
/// split brain.
pub(super) const OTHER_PRIMARIES: MetricDefinition = MetricDefinition {
    value: |readings| Some(readings.sample()?.other_primaries().len() as f64),
    value_for_rules: measured_value,
    symptom: |readings, _| Explanation::from_advice_list(readings.monitor.other_primaries()),
    relation: Relation::new(&[], "rows written to another primary are not delivered"),
    gauge: Some(Gauge::for_postgres(
        "Other hosts of the URL that are primaries of the same cluster",
    )),
};

pub(super) const MONITOR_UP: MetricDefinition = MetricDefinition {
    value: |readings| one_if(readings.sample().is_some()),
    value_for_rules: |readings, value| {
        let lag = &readings.monitor.lag;
        // Until the monitor's first sample has either succeeded or failed, it is unknown whether
        // the monitor works.
        let is_starting = lag.looked_at.is_none() && lag.failure.is_none();
        if is_starting { None } else { value }
    },
    symptom: |readings, _| {
        if readings.sample().is_some() {
            return None;
        }
        // This is "the slot", or "the lease" for Cassandra.
        let source = readings.relay.lock_name();
        let failure = readings.monitor.lag.failure.as_ref().map(|error| {
            let failure = ReportedFailure::new(error, /* fix */ None);
            // The empty string means that no text precedes the error.
            Clause::new("", failure.with_origin(ReportedOrigin::Database))
        });
        let headline = format!("{source} cannot be monitored");
        Some(Explanation::new(headline).with_clauses(failure).with_fix(format!("`{CHECK}`")))
    },
    relation: Relation::new(&[Kind::SourceUnreachable], "lag and gaps are unknown"),
    gauge: Some(Gauge::for_every_source("1 while the monitor can query the server")),
};

/// Substitutes 0 if the slot is missing or lost. An unknown value would keep an alert firing for a
/// slot that retains nothing.
fn zero_without_slot(readings: &Readings, value: Option<f64>) -> Option<f64> {
    if is_slot_missing_or_lost(readings) { Some(0.0) } else { value }
}

/// Substitutes infinity if the sample has no forecast, which means that no limit is being
/// approached.
fn infinite_if_absent(readings: &Readings, value: Option<f64>) -> Option<f64> {
    let has_sample = readings.sample().is_some();
    has_sample.then_some(value.unwrap_or(f64::INFINITY))
}

fn is_slot_missing_or_lost(readings: &Readings) -> bool {
    let Some(sample) = readings.sample() else { return false };
    // `relay.slot` says that the relay uses a slot, and `sample.slot` is what the monitor has found
    // on the server.
    readings.relay.slot.is_some() && sample.slot.as_ref().is_none_or(SlotStatistics::is_lost)
}

/// Whether the slot is active, or a backfill leaves it inactive by design. Returns `None` without a
/// sample, or if the relay uses no slot.
fn is_active_or_backfilling(readings: &Readings) -> Option<bool> {
    let sample = readings.sample()?;
    let is_active = sample.slot.as_ref().is_some_and(|slot| slot.active);
    readings.relay.slot.is_some().then_some(is_active || sample.backfill.is_some())
}

fn oldest_transaction_seconds(sample: &SlotReport) -> f64 {
    sample.holding.first().map_or(0.0, |oldest| oldest.age_seconds)
}

/// Builds the text of an alert about what the slot retains. The details give the state of the WAL
/// budget, unless it is `Idle` because there is no outage. They also say what the monitor's
/// forecasts could not take into account, such as the archiver.
fn explain_retained_wal(
    readings: &Readings,
    headline: String,
    remedy: Option<Remedy>,
) -> Explanation {
    let budget = readings.relay.wal_budget.filter(|budget| budget.state != BudgetState::Idle);
    Explanation::new(headline)
        .with_details(budget.map(|budget| budget.to_string()))
        .with_details(readings.monitor.forecast_omissions.iter().cloned())
        .with_fix(remedy.map(|remedy| remedy.render(readings.monitor.managed.as_ref())))
}
