//! `alerts.rules`: the default rules, and what the file changes in them or adds.

use std::collections::BTreeMap;
use std::time::Duration;

use super::metric::{AlertMetric as M, Unit, WAL_STATUSES};
use super::{AlertRule, Bound, Severity, is_name, labels};
use crate::config::field::{Field, Fields};
use crate::config::{ConfigError, did_you_mean, nearest};

const KEYS: [&str; 10] = [
    "name",
    "above",
    "below",
    "clear",
    "for",
    "clear_after",
    "severity",
    "labels",
    "runbook_url",
    "enabled",
];

/// More rules than any relay has a use for.
const MAX_RULES: usize = 200;

const CLEAR_AFTER: Duration = Duration::from_secs(10);

const MIB: f64 = 1_048_576.0;
const GIB: f64 = 1024.0 * MIB;
const MINUTE: f64 = 60.0;
const HOUR: f64 = 60.0 * MINUTE;

/// Name, page in `docs/runbooks`, severity, metric, bound, threshold, `clear`, seconds before it fires.
type DefaultRule = (&'static str, &'static str, Severity, M, Bound, f64, f64, u64);

/// `deploy/prometheus` has the same rules.
#[rustfmt::skip]
const DEFAULTS: [DefaultRule; 41] = {
    use Bound::{Above, Below};
    use Severity::{Critical, Warning};
    [
        ("PgoutboxBacklog", "backlog", Warning, M::WindowEvents, Above, 10_000.0, 5_000.0, 300),
        ("PgoutboxSlotLagBytes", "slot-lag-bytes", Warning, M::SlotConfirmedLagBytes, Above, GIB, 768.0 * MIB, 300),
        ("PgoutboxSlotLagSeconds", "slot-lag-seconds", Warning, M::SlotLagSeconds, Above, 5.0 * MINUTE, MINUTE, 30),
        ("PgoutboxLag", "lag", Warning, M::LagSeconds, Above, 5.0 * MINUTE, MINUTE, 30),
        ("PgoutboxSlotExhaustion", "slot-exhaustion", Warning, M::SlotSecondsToExhaustion, Below, 6.0 * HOUR, 8.0 * HOUR, 120),
        ("PgoutboxSlotExhaustionImminent", "slot-exhaustion", Critical, M::SlotSecondsToExhaustion, Below, HOUR, 2.0 * HOUR, 30),
        ("PgoutboxDiskExhaustion", "disk-exhaustion", Warning, M::SlotSecondsToFullDisk, Below, 6.0 * HOUR, 8.0 * HOUR, 120),
        ("PgoutboxDiskExhaustionImminent", "disk-exhaustion", Critical, M::SlotSecondsToFullDisk, Below, HOUR, 2.0 * HOUR, 30),
        ("PgoutboxWalStatusExtended", "wal-status", Warning, M::SlotWalStatus, Above, 0.0, 0.0, 0),
        ("PgoutboxWalStatusUnreserved", "wal-status", Critical, M::SlotWalStatus, Above, 1.0, 1.0, 0),
        ("PgoutboxWalUnlimited", "wal-unlimited", Warning, M::SlotUnlimitedWalBytes, Above, 10.0 * GIB, 8.0 * GIB, 300),
        ("PgoutboxSlotHoldsVacuum", "slot-holds-vacuum", Warning, M::SlotCatalogXminAge, Above, 100e6, 50e6, 0),
        ("PgoutboxSlotInactive", "slot-inactive", Warning, M::SlotActive, Below, 1.0, 1.0, 120),
        ("PgoutboxNoRelayActive", "no-relay-active", Critical, M::RelayActive, Below, 1.0, 1.0, 120),
        ("PgoutboxNothingDelivered", "nothing-delivered", Critical, M::SecondsSinceDelivery, Above, 5.0 * MINUTE, 1.0, 0),
        ("PgoutboxPositionStuck", "position-stuck", Warning, M::SecondsSinceConfirm, Above, 10.0 * MINUTE, 1.0, 0),
        ("PgoutboxBrokerUnreachable", "broker-unreachable", Critical, M::SinksDisconnected, Above, 0.0, 0.0, 30),
        ("PgoutboxBrokerBlocked", "broker-blocked", Warning, M::SinksBlocked, Above, 0.0, 0.0, 15),
        ("PgoutboxPublishErrors", "publish-errors", Warning, M::FailuresPerMinute, Above, 10.0, 0.0, 60),
        ("PgoutboxParked", "parked", Warning, M::ParkedEvents, Above, 0.0, 0.0, 0),
        ("PgoutboxParkingFull", "parking-full", Critical, M::ParkedShare, Above, 0.8, 0.7, 0),
        ("PgoutboxWindowFull", "window-full", Critical, M::WindowFull, Above, 0.0, 0.0, 0),
        ("PgoutboxPartitionsChanged", "partitions-changed", Warning, M::PartitionsChanged, Above, 0.0, 0.0, 0),
        ("PgoutboxTopicRecreated", "topic-recreated", Warning, M::TopicsRecreated, Above, 0.0, 0.0, 0),
        ("PgoutboxPartitionMissing", "partition-missing", Warning, M::MissingPartitions, Above, 0.0, 0.0, 0),
        ("PgoutboxHalted", "halted", Critical, M::Halted, Above, 0.0, 0.0, 0),
        ("PgoutboxSynchronousWalsender", "synchronous-walsender", Critical, M::WalsenderSynchronous, Above, 0.0, 0.0, 0),
        ("PgoutboxPublicationGap", "publication-gap", Critical, M::PublicationGap, Above, 0.0, 0.0, 0),
        ("PgoutboxTableGap", "table-gap", Critical, M::ManualTableGaps, Above, 0.0, 0.0, 15),
        ("PgoutboxUnaccountedRows", "unaccounted-rows", Critical, M::UnaccountedRows, Above, 0.0, 0.0, 0),
        ("PgoutboxIncompleteKeys", "incomplete-keys", Warning, M::IncompleteKeys, Above, 0.0, 0.0, 0),
        ("PgoutboxAuditOverdue", "audit-overdue", Warning, M::AuditLagSeconds, Above, 24.0 * HOUR, 24.0 * HOUR, 3600),
        ("PgoutboxScheduleOverdue", "schedule", Warning, M::ScheduleOverdueSeconds, Above, 5.0 * MINUTE, MINUTE, 120),
        ("PgoutboxScheduleFailed", "schedule", Warning, M::ScheduleErrors, Above, 0.0, 0.0, 120),
        ("PgoutboxUnreadBuckets", "unread-buckets", Critical, M::UnreadBuckets, Above, 0.0, 0.0, 0),
        ("PgoutboxTransactionHoldsSlot", "transaction-holds-slot", Warning, M::HoldingTransactionSeconds, Above, 30.0 * MINUTE, MINUTE, 0),
        ("PgoutboxMonitorDown", "monitor-down", Warning, M::MonitorUp, Below, 1.0, 1.0, 120),
        ("PgoutboxSlotNotSynchronized", "slot-not-synchronized", Warning, M::SlotUnsynchronizedStandbys, Above, 0.0, 0.0, 300),
        ("PgoutboxMultiplePrimaries", "multiple-primaries", Critical, M::OtherPrimaries, Above, 0.0, 0.0, 120),
        ("PgoutboxShardInactive", "shard-inactive", Critical, M::InactiveShards, Above, 0.0, 0.0, 120),
        ("PgoutboxReshardUnfinished", "reshard-unfinished", Warning, M::Resharding, Above, 0.0, 0.0, 1800),
    ]
};

impl AlertRule {
    /// The rules that apply if the file says nothing about them.
    pub fn defaults(runbooks: &str) -> Vec<Self> {
        let rule = |(name, page, severity, metric, bound, threshold, clear, seconds)| Self {
            name: str::to_owned(name),
            metric,
            bound,
            threshold,
            clear,
            wait: Duration::from_secs(seconds),
            clear_after: CLEAR_AFTER,
            severity,
            labels: BTreeMap::new(),
            runbook_url: Some(format!("{runbooks}/{page}.md")),
        };
        DEFAULTS.into_iter().map(rule).collect()
    }
}

/// The default rules, or those of the file that have taken their places, and then the file's others.
pub(super) fn rules(fields: &Fields<'_>) -> Result<Vec<AlertRule>, ConfigError> {
    let runbooks = fields.read_or("runbooks", "docs/runbooks", Field::filled_text)?;
    let defaults = AlertRule::defaults(runbooks.trim_end_matches('/'));
    let switch = [("on", true), ("off", false)];
    let has_defaults = fields.read_or("defaults", "on", |f| f.choice(&switch))?;
    let mut rules = if has_defaults { defaults.clone() } else { Vec::new() };
    let Some(field) = fields.get("rules") else { return Ok(rules) };
    let items = field.list()?;
    if items.len() > MAX_RULES {
        return Err(field.invalid(&format!("can have at most {MAX_RULES} rules")));
    }
    let mut is_enabled = BTreeMap::new();
    for item in items {
        let named = item.named()?;
        let [(metric, settings)] = named.as_slice() else {
            return Err(item.invalid(
                "must map a metric name to a rule, as in `{slot_lag_seconds: {above: 10m}}`",
            ));
        };
        let read = settings.recover(|it| rule(self::metric(metric, it)?, it, &defaults))?;
        let Some((new, enabled)) = read else { continue };
        let name = new.name.clone();
        match rules.iter_mut().find(|rule| rule.name == name) {
            Some(rule) => *rule = new,
            None => rules.push(new),
        }
        if is_enabled.insert(name.clone(), enabled).is_some() {
            let message =
                format!("duplicate rule name `{name}`: set a different `name` on one of the rules");
            return Err(ConfigError::invalid(settings.key_location, message));
        }
    }
    rules.retain(|rule| is_enabled.get(&rule.name) != Some(&false));
    Ok(rules)
}

/// A name may have Prometheus' prefix.
fn metric(name: &str, field: &Field<'_>) -> Result<M, ConfigError> {
    let plain = name.strip_prefix("pgoutbox_").unwrap_or(name);
    M::named(plain).ok_or_else(|| {
        let meant = did_you_mean(nearest(plain, M::all().map(M::name)));
        ConfigError::invalid(field.key_location, format!("unknown metric `{name}`{meant}"))
    })
}

/// One rule of the file, completed from the default whose place it takes, and whether it is enabled.
fn rule(
    metric: M,
    field: &Field<'_>,
    defaults: &[AlertRule],
) -> Result<(AlertRule, bool), ConfigError> {
    let fields = field.fields(&KEYS)?;
    let words = [Severity::Info, Severity::Warning, Severity::Critical].map(|s| (s.name(), s));
    let severity = fields.read("severity", |f| f.choice(&words))?;
    let must = "must be 1 to 100 letters, digits and `_`, and not begin with a digit";
    let name = fields.read("name", |f| f.valid_text(must, is_name))?;
    let default = default_of(metric, name.as_deref(), severity, defaults);
    let switch = [("true", true), ("false", false)];
    let is_enabled = fields.read_or("enabled", "true", |f| f.choice(&switch))?;
    if default.is_none() && !is_enabled {
        return Err(field.invalid("is disabled, but matches no default rule"));
    }
    let (bound, threshold, clear) = limits(metric, field, &fields, default)?;
    let duration = |field: &Field<'_>| field.duration(Duration::ZERO);
    let rule = AlertRule {
        // `SlotSafeWalBytes` gives `PgoutboxSlotSafeWalBytes`.
        name: name
            .or_else(|| default.map(|rule| rule.name.clone()))
            .unwrap_or_else(|| format!("Pgoutbox{metric:?}")),
        metric,
        bound,
        threshold,
        clear,
        wait: fields.read("for", duration)?.or(default.map(|rule| rule.wait)).unwrap_or_default(),
        clear_after: fields.read("clear_after", duration)?.unwrap_or(CLEAR_AFTER),
        severity: severity.or(default.map(|rule| rule.severity)).unwrap_or(Severity::Warning),
        labels: fields.read("labels", labels)?.unwrap_or_default(),
        runbook_url: fields
            .read("runbook_url", Field::filled_text)?
            .or_else(|| default?.runbook_url.clone()),
    };
    if let Some(other) = defaults.iter().find(|it| it.name == rule.name && it.metric != metric) {
        let name = &rule.name;
        let checked = other.metric.name();
        let message = format!("`{name}` is the name of the default rule for `{checked}`");
        return Err(ConfigError::invalid(field.key_location, message));
    }
    Ok((rule, is_enabled))
}

/// The default whose place the rule takes: the one with its name, or else the one for its metric. If
/// there are two, it is the one with the same severity.
fn default_of<'a>(
    metric: M,
    name: Option<&str>,
    severity: Option<Severity>,
    defaults: &'a [AlertRule],
) -> Option<&'a AlertRule> {
    let alike: Vec<_> = defaults.iter().filter(|rule| rule.metric == metric).collect();
    match (name, alike.as_slice()) {
        (Some(name), _) => alike.into_iter().find(|rule| rule.name == name),
        (None, [only]) => Some(only),
        (None, _) => {
            let severity = severity.unwrap_or(Severity::Warning);
            alike.into_iter().find(|rule| rule.severity == severity)
        }
    }
}

/// Bound, threshold and `clear`.
fn limits(
    metric: M,
    field: &Field<'_>,
    fields: &Fields<'_>,
    default: Option<&AlertRule>,
) -> Result<(Bound, f64, f64), ConfigError> {
    let read = |key| fields.read(key, |f: &Field<'_>| value(metric, f));
    let (bound, threshold, usual) = match (read("above")?, read("below")?, default) {
        (Some(_), Some(_), _) => {
            return Err(field.invalid("takes `above` or `below`, not both"));
        }
        (Some(above), None, _) => (Bound::Above, above, above),
        (None, Some(below), _) => (Bound::Below, below, below),
        (None, None, Some(rule)) => (rule.bound, rule.threshold, rule.clear),
        (None, None, None) => return Err(field.invalid("needs `above` or `below`")),
    };
    let clear = read("clear")?.unwrap_or(usual);
    if bound.is_past(clear, threshold) {
        let side = bound.name();
        let message = format!(
            "`{}.clear` must not be {side} `{side}`: the alert would never resolve",
            field.path
        );
        let place = fields.get("clear").map_or(field.key_location, |it| it.key_location);
        return Err(ConfigError::invalid(place, message));
    }
    Ok((bound, threshold, clear))
}

/// A threshold, written in the metric's unit.
fn value(metric: M, field: &Field<'_>) -> Result<f64, ConfigError> {
    match metric.unit() {
        Unit::Bytes => field.size(0, 1 << 60).map(|size| size as f64),
        Unit::Seconds => field.duration(Duration::ZERO).map(|duration| duration.as_secs_f64()),
        Unit::Flag => field.choice(&[("0", 0.0), ("1", 1.0)]),
        Unit::WalStatus => {
            let [reserved, extended, unreserved, lost] = WAL_STATUSES;
            field.choice(&[(reserved, 0.0), (extended, 1.0), (unreserved, 2.0), (lost, 3.0)])
        }
        Unit::Count | Unit::Share => {
            let is_valid = |count: &f64| count.is_finite() && *count >= 0.0;
            field.parsed("must be a number", |text| text.parse().ok().filter(is_valid))
        }
    }
}
