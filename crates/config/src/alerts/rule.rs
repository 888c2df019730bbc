//! Defines the default alert rules, and parses `alerts.rules`, whose entries override or disable
//! them, or add new ones.

use std::collections::BTreeMap;
use std::time::Duration;

use super::metric::{AlertMetric as M, Unit, WAL_STATUSES};
use super::{AlertRule, Bound, Severity, is_valid_name, parse_labels};
use crate::field::{EIB, Field, Fields};
use crate::{ConfigError, did_you_mean, most_similar};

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

/// The maximum number of entries in `alerts.rules`, which is far more than a relay needs.
const MAX_RULES: usize = 200;

/// How long a metric must stay healthy before its alert resolves, unless the rule sets
/// `clear_after`.
const DEFAULT_CLEAR_AFTER: Duration = Duration::from_secs(10);

// These are units for the thresholds that are in bytes or seconds.
const MIB: f64 = 1_048_576.0;
const GIB: f64 = 1024.0 * MIB;
const MINUTE: f64 = 60.0;
const HOUR: f64 = 60.0 * MINUTE;

/// A page in `docs/runbooks`.
#[derive(Clone, Copy)]
struct Runbook {
    /// The file's name without `.md`.
    page: &'static str,
    text: &'static str,
}

impl Runbook {
    fn url(self, base: &str) -> String {
        format!("{base}/{}.md", self.page)
    }
}

/// Compiles the [`Runbook`] with this name into the binary.
macro_rules! runbook {
    ($page:literal) => {
        Runbook {
            page: $page,
            text: include_str!(concat!("../../../../docs/runbooks/", $page, ".md")),
        }
    };
}

/// A row of [`DEFAULTS`]. Its columns are the rule's name, its runbook, the severity, the metric,
/// the bound, the threshold, the clear threshold, and the seconds for which the condition must hold
/// before the alert fires.
type DefaultRule = (&'static str, Runbook, Severity, M, Bound, f64, f64, u64);

/// The default rules, which must match those in `deploy/prometheus`.
///
/// A boolean metric is 0 or 1. For `SlotWalStatus`, 0 is `reserved` and 1 is `extended`.
#[rustfmt::skip]
const DEFAULTS: [DefaultRule; 44] = {
    use Bound::{Above, Below};
    use Severity::{Critical, Warning};
    [
        ("PgoutboxBacklog", runbook!("backlog"), Warning, M::WindowEvents, Above, 10_000.0, 5_000.0, 300),
        ("PgoutboxSlotLagBytes", runbook!("slot-lag-bytes"), Warning, M::SlotConfirmedLagBytes, Above, GIB, 768.0 * MIB, 300),
        ("PgoutboxSlotLagSeconds", runbook!("slot-lag-seconds"), Warning, M::SlotLagSeconds, Above, 5.0 * MINUTE, MINUTE, 30),
        ("PgoutboxLag", runbook!("lag"), Warning, M::LagSeconds, Above, 5.0 * MINUTE, MINUTE, 30),
        ("PgoutboxSlotExhaustion", runbook!("slot-exhaustion"), Warning, M::SlotSecondsToExhaustion, Below, 6.0 * HOUR, 8.0 * HOUR, 120),
        ("PgoutboxSlotExhaustionImminent", runbook!("slot-exhaustion"), Critical, M::SlotSecondsToExhaustion, Below, HOUR, 2.0 * HOUR, 30),
        ("PgoutboxDiskExhaustion", runbook!("disk-exhaustion"), Warning, M::SlotSecondsToFullDisk, Below, 6.0 * HOUR, 8.0 * HOUR, 120),
        ("PgoutboxDiskExhaustionImminent", runbook!("disk-exhaustion"), Critical, M::SlotSecondsToFullDisk, Below, HOUR, 2.0 * HOUR, 30),
        ("PgoutboxWalStatusExtended", runbook!("wal-status"), Warning, M::SlotWalStatus, Above, 0.0, 0.0, 0),
        ("PgoutboxWalStatusUnreserved", runbook!("wal-status"), Critical, M::SlotWalStatus, Above, 1.0, 1.0, 0),
        ("PgoutboxWalUnlimited", runbook!("wal-unlimited"), Warning, M::SlotUnlimitedWalBytes, Above, 10.0 * GIB, 8.0 * GIB, 300),
        ("PgoutboxSlotHoldsVacuum", runbook!("slot-holds-vacuum"), Warning, M::SlotCatalogXminAge, Above, 100e6, 50e6, 0),
        ("PgoutboxSlotInactive", runbook!("slot-inactive"), Warning, M::SlotActive, Below, 1.0, 1.0, 120),
        ("PgoutboxNoRelayActive", runbook!("no-relay-active"), Critical, M::RelayActive, Below, 1.0, 1.0, 120),
        ("PgoutboxNothingDelivered", runbook!("nothing-delivered"), Critical, M::SecondsSinceDelivery, Above, 5.0 * MINUTE, 1.0, 0),
        ("PgoutboxPositionStuck", runbook!("position-stuck"), Warning, M::SecondsSinceConfirm, Above, 10.0 * MINUTE, 1.0, 0),
        ("PgoutboxBrokerUnreachable", runbook!("broker-unreachable"), Critical, M::SinksDisconnected, Above, 0.0, 0.0, 30),
        ("PgoutboxBrokerBlocked", runbook!("broker-blocked"), Warning, M::SinksBlocked, Above, 0.0, 0.0, 15),
        ("PgoutboxPublishErrors", runbook!("publish-errors"), Warning, M::FailuresPerMinute, Above, 10.0, 0.0, 60),
        ("PgoutboxParked", runbook!("parked"), Warning, M::ParkedEvents, Above, 0.0, 0.0, 0),
        ("PgoutboxParkingFull", runbook!("parking-full"), Critical, M::ParkedShare, Above, 0.8, 0.7, 0),
        ("PgoutboxDeadEvents", runbook!("dead-events"), Warning, M::DeadEvents, Above, 0.0, 0.0, 15),
        ("PgoutboxWindowFull", runbook!("window-full"), Critical, M::WindowFull, Above, 0.0, 0.0, 0),
        ("PgoutboxPartitionsChanged", runbook!("partitions-changed"), Warning, M::PartitionsChanged, Above, 0.0, 0.0, 0),
        ("PgoutboxTopicRecreated", runbook!("topic-recreated"), Warning, M::TopicsRecreated, Above, 0.0, 0.0, 0),
        ("PgoutboxPartitionMissing", runbook!("partition-missing"), Warning, M::MissingPartitions, Above, 0.0, 0.0, 0),
        ("PgoutboxHalted", runbook!("halted"), Critical, M::Halted, Above, 0.0, 0.0, 0),
        ("PgoutboxSynchronousWalsender", runbook!("synchronous-walsender"), Critical, M::WalsenderSynchronous, Above, 0.0, 0.0, 0),
        ("PgoutboxPublicationGap", runbook!("publication-gap"), Critical, M::PublicationGap, Above, 0.0, 0.0, 0),
        ("PgoutboxTableGap", runbook!("table-gap"), Critical, M::ManualTableGaps, Above, 0.0, 0.0, 15),
        ("PgoutboxUnaccountedRows", runbook!("unaccounted-rows"), Critical, M::UnaccountedRows, Above, 0.0, 0.0, 0),
        ("PgoutboxIncompleteKeys", runbook!("incomplete-keys"), Warning, M::IncompleteKeys, Above, 0.0, 0.0, 0),
        ("PgoutboxAuditOverdue", runbook!("audit-overdue"), Warning, M::AuditLagSeconds, Above, 24.0 * HOUR, 24.0 * HOUR, 3600),
        ("PgoutboxScheduleOverdue", runbook!("schedule"), Warning, M::ScheduleOverdueSeconds, Above, 5.0 * MINUTE, MINUTE, 120),
        ("PgoutboxScheduleFailed", runbook!("schedule"), Warning, M::ScheduleErrors, Above, 0.0, 0.0, 120),
        ("PgoutboxUnreadBuckets", runbook!("unread-buckets"), Critical, M::UnreadBuckets, Above, 0.0, 0.0, 0),
        ("PgoutboxTransactionHoldsSlot", runbook!("transaction-holds-slot"), Warning, M::HoldingTransactionSeconds, Above, 30.0 * MINUTE, MINUTE, 0),
        ("PgoutboxMonitorDown", runbook!("monitor-down"), Warning, M::MonitorUp, Below, 1.0, 1.0, 120),
        ("PgoutboxSlotNotSynchronized", runbook!("slot-not-synchronized"), Warning, M::SlotUnsynchronizedStandbys, Above, 0.0, 0.0, 300),
        ("PgoutboxMultiplePrimaries", runbook!("multiple-primaries"), Critical, M::OtherPrimaries, Above, 0.0, 0.0, 120),
        ("PgoutboxShardInactive", runbook!("shard-inactive"), Critical, M::InactiveShards, Above, 0.0, 0.0, 120),
        ("PgoutboxReshardUnfinished", runbook!("reshard-unfinished"), Warning, M::Resharding, Above, 0.0, 0.0, 1800),
        ("PgoutboxPauseForgotten", runbook!("pause-forgotten"), Warning, M::IndefinitePauseSeconds, Above, HOUR, HOUR, 0),
        ("PgoutboxReloadRefused", runbook!("reload-refused"), Warning, M::ReloadRefused, Above, 0.0, 0.0, 120),
    ]
};

impl AlertRule {
    /// Returns the default rules. `runbooks` is the directory or base URL of their runbook pages.
    pub fn defaults(runbooks: &str) -> Vec<Self> {
        let rule = |(name, runbook, severity, metric, bound, threshold, clear, seconds)| Self {
            name: str::to_owned(name),
            metric,
            bound,
            threshold,
            clear_threshold: clear,
            fire_after: Duration::from_secs(seconds),
            clear_after: DEFAULT_CLEAR_AFTER,
            severity,
            labels: BTreeMap::new(),
            runbook_url: Some(Runbook::url(runbook, runbooks)),
        };
        DEFAULTS.into_iter().map(rule).collect()
    }

    /// Returns the Markdown text of a default rule's runbook. `page` is its file name without
    /// `.md`.
    pub fn default_runbook_text(page: &str) -> Option<&'static str> {
        let mut runbooks = DEFAULTS.into_iter().map(|(_, runbook, ..)| runbook);
        runbooks.find(|runbook| runbook.page == page).map(|runbook| runbook.text)
    }
}

/// Returns the effective rules of the `alerts` section. A configured rule that overrides a default
/// takes its position, the other configured rules follow, and disabled rules are removed.
pub(super) fn parse_rules(
    fields: &Fields<'_>,
    runbooks: &str,
) -> Result<Vec<AlertRule>, ConfigError> {
    let defaults = AlertRule::defaults(runbooks);
    let choices = [("on", true), ("off", false)];
    let has_defaults = fields.read_or("defaults", "on", |field| field.choice(&choices))?;
    let mut rules = if has_defaults { defaults.clone() } else { Vec::new() };

    let Some(field) = fields.get("rules") else { return Ok(rules) };
    let items = field.list()?;
    if items.len() > MAX_RULES {
        return Err(field.invalid(&format!("can have at most {MAX_RULES} rules")));
    }

    let mut enabled_by_name = BTreeMap::new();
    for item in items {
        let entries = item.map_entries()?;
        let [(metric_name, settings)] = entries.as_slice() else {
            return Err(item.invalid(
                "must map a metric name to a rule, as in `{slot_lag_seconds: {above: 10m}}`",
            ));
        };
        let parsed = settings.read_or_record_error(|field| {
            let metric = find_metric(metric_name, field)?;
            parse_rule(metric, field, &defaults)
        })?;
        // In an inspection, an invalid rule gives `None`, and its error has been recorded.
        let Some((configured, enabled)) = parsed else { continue };

        let name = configured.name.clone();
        match rules.iter_mut().find(|rule| rule.name == name) {
            Some(rule) => *rule = configured,
            None => rules.push(configured),
        }
        if enabled_by_name.insert(name.clone(), enabled).is_some() {
            let message =
                format!("duplicate rule name `{name}`: set a different `name` on one of the rules");
            return Err(ConfigError::invalid(settings.key_location, message));
        }
    }
    // A default rule that the file does not mention has no entry, and stays enabled.
    rules.retain(|rule| enabled_by_name.get(&rule.name) != Some(&false));
    Ok(rules)
}

/// Looks up the metric `name`, which may have the prefix that it has in Prometheus. An error points
/// to `field`'s key.
fn find_metric(name: &str, field: &Field<'_>) -> Result<M, ConfigError> {
    let unprefixed = name.strip_prefix("pgoutbox_").unwrap_or(name);
    M::from_name(unprefixed).ok_or_else(|| {
        let suggestion = did_you_mean(most_similar(unprefixed, M::all().map(M::name)));
        ConfigError::invalid(field.key_location, format!("unknown metric `{name}`{suggestion}"))
    })
}

/// Parses one rule, and returns it with whether it is enabled. If it overrides a default rule, it
/// inherits the settings that it omits.
fn parse_rule(
    metric: M,
    field: &Field<'_>,
    defaults: &[AlertRule],
) -> Result<(AlertRule, bool), ConfigError> {
    let fields = field.map_with_keys(&KEYS)?;
    let severities =
        [Severity::Info, Severity::Warning, Severity::Critical].map(|level| (level.name(), level));
    let severity = fields.read("severity", |field| field.choice(&severities))?;
    let requirement = "must be 1 to 100 letters, digits and `_`, and not begin with a digit";
    let name = fields.read("name", |field| field.valid_text(requirement, is_valid_name))?;
    let default = find_overridden_default(metric, name.as_deref(), severity, defaults);

    let choices = [("true", true), ("false", false)];
    let is_enabled = fields.read_or("enabled", "true", |field| field.choice(&choices))?;
    if default.is_none() && !is_enabled {
        return Err(field.invalid("is disabled, but matches no default rule"));
    }

    let (bound, threshold, clear) = parse_thresholds(metric, field, &fields, default)?;
    let duration = |field: &Field<'_>| field.duration_at_least(Duration::ZERO);
    let rule = AlertRule {
        // A new rule without a name is named after its metric, as in `PgoutboxSlotSafeWalBytes`.
        name: name
            .or_else(|| default.map(|rule| rule.name.clone()))
            .unwrap_or_else(|| format!("Pgoutbox{metric:?}")),
        metric,
        bound,
        threshold,
        clear_threshold: clear,
        fire_after: fields
            .read("for", duration)?
            .or(default.map(|rule| rule.fire_after))
            .unwrap_or_default(),
        clear_after: fields.read("clear_after", duration)?.unwrap_or(DEFAULT_CLEAR_AFTER),
        severity: severity.or(default.map(|rule| rule.severity)).unwrap_or(Severity::Warning),
        labels: fields.read("labels", parse_labels)?.unwrap_or_default(),
        runbook_url: fields
            .read("runbook_url", Field::non_empty_text)?
            .or_else(|| default?.runbook_url.clone()),
    };

    if let Some(other) =
        defaults.iter().find(|other| other.name == rule.name && other.metric != metric)
    {
        let name = &rule.name;
        let other_metric = other.metric.name();
        let message = format!("`{name}` is the name of the default rule for `{other_metric}`");
        return Err(ConfigError::invalid(field.key_location, message));
    }
    Ok((rule, is_enabled))
}

/// Finds the default rule for `metric` that a configured rule overrides. If the configured rule has
/// a `name`, that must match. Otherwise, it overrides the metric's only default or, among several,
/// the one with the same severity.
fn find_overridden_default<'a>(
    metric: M,
    name: Option<&str>,
    severity: Option<Severity>,
    defaults: &'a [AlertRule],
) -> Option<&'a AlertRule> {
    let candidates: Vec<_> = defaults.iter().filter(|rule| rule.metric == metric).collect();
    match (name, candidates.as_slice()) {
        (Some(name), _) => candidates.into_iter().find(|rule| rule.name == name),
        (None, [only]) => Some(only),
        (None, _) => {
            let severity = severity.unwrap_or(Severity::Warning);
            candidates.into_iter().find(|rule| rule.severity == severity)
        }
    }
}

/// Returns a rule's bound, threshold and clear threshold. Without `above` or `below`, they come
/// from the `default` rule. With either, the clear threshold defaults to the threshold itself.
fn parse_thresholds(
    metric: M,
    field: &Field<'_>,
    fields: &Fields<'_>,
    default: Option<&AlertRule>,
) -> Result<(Bound, f64, f64), ConfigError> {
    let read = |key| fields.read(key, |field: &Field<'_>| parse_threshold(metric, field));
    let (bound, threshold, default_clear) = match (read("above")?, read("below")?, default) {
        (Some(_), Some(_), _) => {
            return Err(field.invalid("takes `above` or `below`, not both"));
        }
        (Some(above), None, _) => (Bound::Above, above, above),
        (None, Some(below), _) => (Bound::Below, below, below),
        (None, None, Some(rule)) => (rule.bound, rule.threshold, rule.clear_threshold),
        (None, None, None) => return Err(field.invalid("needs `above` or `below`")),
    };

    let clear = read("clear")?.unwrap_or(default_clear);
    // The clear threshold must not be on the firing side of the threshold, as in `{above: 5, clear:
    // 6}`.
    if bound.is_past(clear, threshold) {
        let side = bound.name();
        let message = format!(
            "`{}.clear` must not be {side} `{side}`: the alert would never resolve",
            field.path
        );
        let location = fields.get("clear").map_or(field.key_location, |it| it.key_location);
        return Err(ConfigError::invalid(location, message));
    }
    Ok((bound, threshold, clear))
}

/// Parses a threshold that is written in the metric's unit.
fn parse_threshold(metric: M, field: &Field<'_>) -> Result<f64, ConfigError> {
    match metric.unit() {
        Unit::Bytes => field.bytes_between(0, EIB).map(|size| size as f64),
        Unit::Seconds => {
            field.duration_at_least(Duration::ZERO).map(|duration| duration.as_secs_f64())
        }
        Unit::Flag => field.choice(&[("0", 0.0), ("1", 1.0)]),
        Unit::WalStatus => {
            // A status is compared by its index.
            let [reserved, extended, unreserved, lost] = WAL_STATUSES;
            field.choice(&[(reserved, 0.0), (extended, 1.0), (unreserved, 2.0), (lost, 3.0)])
        }
        Unit::Count | Unit::Fraction => {
            let is_valid = |count: &f64| count.is_finite() && *count >= 0.0;
            field.parse_text("must be a number", |text| text.parse().ok().filter(is_valid))
        }
    }
}
