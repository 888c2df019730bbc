//! Compares existing rows with the configuration. A relay that reads the wrong buckets would look healthy. Pure.

use super::Check;
use crate::cassandra::listing::Head;
use crate::cassandra::offset::{Offset, minute_of};
use crate::config::{Buckets, CassandraConfig, MinuteFormat, did_you_mean, nearest};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;

/// Time zones differ by multiples of this many minutes.
const ZONE_STEP: i64 = 15;
/// Formats that a fix can suggest.
const PATTERNS: [&str; 5] =
    ["%Y-%m-%dT%H:%M", "%Y%m%d%H%M", "%Y-%m-%d %H:%M", "%Y-%m-%d-%H-%M", "%Y-%m-%dT%H:%M:00Z"];
const EPOCHS: [(&str, i64); 3] =
    [("epoch_minutes", 1), ("epoch_seconds", 60), ("epoch_millis", 60_000)];

/// Rows that are within this many seconds of the newest one show what the writers do today.
const CURRENT_SECONDS: f64 = 600.0;

/// Retention has deleted the regular rows before `cleaned`, so any that remain are stray.
pub fn check_rows(
    config: &CassandraConfig,
    heads: &[Head],
    cleaned: Option<Timestamp>,
) -> Vec<Check> {
    let own: Vec<&Head> = heads.iter().filter(|head| config.topics.contains(&head.topic)).collect();
    let mut checks = Vec::from_iter(topics(config, heads, &own));
    checks.extend(offsets(&own));
    let (dated, current) = by_age(&own, cleaned);
    checks.extend(partitions(config, &dated, &current));
    checks.extend(buckets(config, &dated, &current));
    if checks.is_empty() {
        let message = match own.len() {
            0 => "the sample has none to compare with the configuration".to_owned(),
            count => {
                format!("a sample of {} matches the configuration", counted(count as u64, "bucket"))
            }
        };
        checks.push(Check::of("rows", Ok(message)));
    }
    checks
}

/// Whether the row is in the bucket where the relay looks for it.
pub fn is_in_place(buckets: &Buckets, bucket: &str, offset: Offset) -> bool {
    match buckets {
        Buckets::Minutes(format) => shift(format, bucket, offset) == Some(0),
        Buckets::Pool(names) => names.iter().any(|name| name == bucket),
    }
}

/// The rows with a time, and the newest of them. Only those can make a mismatch an error.
fn by_age<'a>(heads: &[&'a Head], cleaned: Option<Timestamp>) -> (Vec<&'a Head>, Vec<&'a Head>) {
    let mut dated: Vec<_> =
        heads.iter().filter_map(|head| Some((head.offset?.time(), *head))).collect();
    dated.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
    let newest = dated.first().map(|(time, _)| *time).unwrap_or_default();
    let current = dated.iter().enumerate().filter(|(rank, (time, _))| {
        Some(*time) >= cleaned
            && (*rank < dated.len() / 4 || newest.seconds_since(*time) < CURRENT_SECONDS)
    });
    (dated.iter().map(|(_, head)| *head).collect(), current.map(|(_, (_, head))| *head).collect())
}

fn offsets(heads: &[&Head]) -> Option<Check> {
    let head = heads.iter().find(|head| head.offset.is_none())?;
    let failure = Failure::fixable(format!(
        "bucket `{}` has a UUID that is not time-based, which the relay never reads",
        head.bucket
    ))
    .fix("make the writers generate version 1 UUIDs");
    Some(mismatch("offsets", failure, heads.iter().all(|head| head.offset.is_none())))
}

fn mismatch(subject: &str, failure: Failure, is_error: bool) -> Check {
    if is_error { Check::of(subject, Err(failure)) } else { Check::warning(subject, failure) }
}

fn topics(config: &CassandraConfig, heads: &[Head], own: &[&Head]) -> Option<Check> {
    let other = heads.first().filter(|_| own.is_empty())?;
    let meant = config
        .topics
        .iter()
        .find_map(|topic| nearest(topic, heads.iter().map(|it| it.topic.as_str())));
    let message = format!(
        "the sampled rows have only other topics, such as `{}`{}",
        other.topic,
        did_you_mean(meant)
    );
    Some(Check::warning("topics", Failure::fixable(message).fix("check `source.cassandra.topics`")))
}

fn partitions(config: &CassandraConfig, heads: &[&Head], current: &[&Head]) -> Option<Check> {
    let numbers = || heads.iter().map(|head| head.partition);
    let lowest = numbers().min()?;
    let highest = numbers().max()?;
    let count = i64::from(config.partitions);
    if highest >= count {
        let failure = Failure::fixable(format!(
            "the table has rows in partition {highest}, but only {count} partitions are configured"
        ))
        .fix(format!(
            "set `source.cassandra.partitions` to the writers' count, at least {}",
            highest + 1
        ));
        return Some(mismatch(
            "partitions",
            failure,
            current.iter().any(|head| head.partition >= count),
        ));
    }
    let (message, fix) = if lowest < 0 {
        (
            format!("the table has rows in partition {lowest}, which the relay never reads"),
            "make the writers compute a partition from 0 on",
        )
    } else if highest < count / 2 && heads.len() >= 4 * config.partitions as usize {
        (
            format!(
                "{count} partitions are configured, but the sampled rows use none above {highest}"
            ),
            "set `source.cassandra.partitions` to the writers' count",
        )
    } else {
        return None;
    };
    Some(Check::warning("partitions", Failure::fixable(message).fix(fix)))
}

/// A few stray rows must not stop the relay.
fn buckets(config: &CassandraConfig, heads: &[&Head], current: &[&Head]) -> Option<Check> {
    let fits =
        |head: &Head| head.offset.is_some_and(|it| is_in_place(&config.buckets, &head.bucket, it));
    let wrong: Vec<_> = heads.iter().filter(|head| !fits(head)).collect();
    let newest = wrong.iter().max_by_key(|head| head.offset)?;
    let time = newest.offset?.time();
    let is_pool = matches!(config.buckets, Buckets::Pool(_));
    let failure = Failure::fixable(format!(
        "{} of {} sampled buckets do not match the configuration: a row of {time} is in `{}` instead of `{}`",
        wrong.len(),
        heads.len(),
        newest.bucket,
        config.buckets.names(minute_of(time)).join("` or `")
    ))
    .fix(suggestion(&config.buckets, newest).map_or_else(
        || "set `source.cassandra.buckets` to the writers' scheme".to_owned(),
        |buckets| format!("set `source.cassandra.buckets` to `{buckets}`"),
    ));
    let is_wrong = |heads: &[&Head]| {
        heads.iter().filter(|head| !fits(head)).count() > if is_pool { 0 } else { heads.len() / 2 }
    };
    Some(mismatch("buckets", failure, is_wrong(heads) && is_wrong(current)))
}

/// How far the bucket is ahead of its row, in minutes, rounded to a time zone.
fn shift(format: &MinuteFormat, bucket: &str, offset: Offset) -> Option<i64> {
    let minutes = format.minute(bucket)?.checked_sub(minute_of(offset.time()))?;
    Some(minutes.saturating_add(ZONE_STEP / 2).div_euclid(ZONE_STEP) * ZONE_STEP)
}

/// The setting that would explain the bucket, as YAML.
fn suggestion(configured: &Buckets, head: &Head) -> Option<String> {
    let bucket = &head.bucket;
    let offset = head.offset?;
    let own = match configured {
        Buckets::Minutes(MinuteFormat::Pattern { pattern, .. }) => Some(pattern.as_str()),
        _ => None,
    };
    let by_pattern = own.into_iter().chain(PATTERNS).find_map(|pattern| {
        let zone =
            shift(&MinuteFormat::Pattern { pattern: pattern.to_owned(), zone: 0 }, bucket, offset)?;
        let sign = if zone < 0 { '-' } else { '+' };
        let size = zone.checked_abs().filter(|it| *it <= 18 * 60)?;
        let pattern = pattern.replace('\'', "''");
        Some(format!(
            "{{minutes: '{pattern}', time_zone: '{sign}{:02}:{:02}'}}",
            size / 60,
            size % 60
        ))
    });
    let epoch = EPOCHS
        .into_iter()
        .find(|(_, factor)| shift(&MinuteFormat::Epoch(*factor), bucket, offset) == Some(0));
    by_pattern.or(epoch.map(|(name, _)| format!("{{minutes: {name}}}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cassandra::preflight::Outcome;
    use crate::config::{Config, SourceConfig};

    /// The outcome for rows of 2026-01-02T03:04:05Z.
    fn judged(buckets: &str, rows: &[(i64, &str)]) -> String {
        let text = format!(
            "source: {{cassandra: {{contact_points: a, keyspace: k, group: g, topics: t, partitions: 2, buckets: {buckets}}}}}"
        );
        let SourceConfig::Cassandra(config) = Config::parse(&text, None, &|_| None).unwrap().source
        else {
            unreachable!()
        };
        let offset = Offset::before(Timestamp::from_micros(1_767_323_045_000_000));
        let head = |(partition, bucket): &(i64, &str)| Head {
            topic: "t".into(),
            partition: *partition,
            bucket: (*bucket).into(),
            offset: Some(offset),
        };
        match check_rows(&config, &rows.iter().map(head).collect::<Vec<_>>(), None)
            .remove(0)
            .outcome
        {
            Outcome::Ok(_) => "ok".to_owned(),
            Outcome::Warning(_) => "warning".to_owned(),
            Outcome::Error(failure) => failure.known_fix().unwrap().to_owned(),
        }
    }

    #[test]
    fn the_suggested_scheme_fits_the_rows() {
        for bucket in ["2026-01-02T08:34", "202601012204", "1767323040000", "29455384"] {
            let fix = judged("{}", &[(0, bucket)]);
            assert_eq!(judged(fix.split('`').nth(3).unwrap(), &[(0, bucket)]), "ok", "{fix}");
        }
    }

    #[test]
    fn a_stray_row_is_only_a_warning() {
        assert_eq!(judged("{}", &[(0, "2026-01-02T03:05"), (1, "x")]), "warning");
        assert_eq!(judged("{}", &[(-1, "2026-01-02T03:04")]), "warning");
    }

    #[test]
    fn rows_that_are_never_read_are_an_error() {
        assert!(judged("{}", &[(2, "2026-01-02T03:04")]).ends_with("at least 3"));
        assert!(
            judged("{pool: [a]}", &[(0, "a"), (1, "a"), (1, "b")]).ends_with("the writers' scheme")
        );
    }
}
