//! Compares a sample of existing rows with the configuration, for the preflight checks. A relay
//! that reads the wrong buckets would otherwise look healthy. This module does no I/O.
//!
//! A wrong partition or bucket is an error only if it affects the
//! *current* rows, the newest of the sample, because those show what the application's writers do
//! now.

use pgoutbox_config::{Buckets, CassandraConfig, MinuteFormat, did_you_mean, most_similar};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;

use super::Check;
use crate::listing::BucketHead;
use crate::offset::{Offset, minute_of};

/// Time zones differ by multiples of this many minutes.
const ZONE_STEP_MINUTES: i64 = 15;
/// The largest possible distance of a time zone from UTC.
const MAX_ZONE_MINUTES: i64 = 18 * 60;
/// Common formats of bucket names, which a fix can suggest.
const PATTERNS: [&str; 5] =
    ["%Y-%m-%dT%H:%M", "%Y%m%d%H%M", "%Y-%m-%d %H:%M", "%Y-%m-%d-%H-%M", "%Y-%m-%dT%H:%M:00Z"];
/// The formats that count from the Unix epoch, each with its setting's name and its units per
/// minute.
const EPOCHS: [(&str, i64); 3] =
    [("epoch_minutes", 1), ("epoch_seconds", 60), ("epoch_millis", 60_000)];

/// A row is current if it is within this many seconds of the newest one, or in the newest quarter
/// of the sample.
const CURRENT_SECONDS: f64 = 600.0;

/// Unused partitions are reported only if the sample has at least this many buckets per configured
/// partition.
const MIN_SAMPLES_PER_PARTITION: usize = 4;

/// Returns a check for each kind of mismatch in the sample, or a single passed check if there is
/// none.
///
/// Retention has deleted the regular rows before `cleaned_before`, so any that remain are stray and
/// never count as current.
pub fn check_rows(
    config: &CassandraConfig,
    heads: &[BucketHead],
    cleaned_before: Option<Timestamp>,
) -> Vec<Check> {
    let in_configured_topics: Vec<&BucketHead> =
        heads.iter().filter(|head| config.topics.contains(&head.topic)).collect();
    let mut checks = Vec::from_iter(check_topics(config, heads, &in_configured_topics));
    checks.extend(check_offsets(&in_configured_topics));
    let (dated, current) = dated_and_current(&in_configured_topics, cleaned_before);
    checks.extend(check_partitions(config, &dated, &current));
    checks.extend(check_buckets(config, &dated, &current));

    if checks.is_empty() {
        let message = match in_configured_topics.len() {
            0 => "the sample has none to compare with the configuration".to_owned(),
            count => {
                format!("a sample of {} matches the configuration", counted(count as u64, "bucket"))
            }
        };
        checks.push(Check::from_result("rows", Ok(message)));
    }
    checks
}

/// Returns whether a row with this offset belongs in `bucket`. The bucket's minute may differ from
/// the offset's by up to half of `ZONE_STEP_MINUTES`, because so small a difference cannot come
/// from a wrong time zone.
pub fn is_in_expected_bucket(buckets: &Buckets, bucket: &str, offset: Offset) -> bool {
    match buckets {
        Buckets::Minutes(format) => zone_shift_minutes(format, bucket, offset) == Some(0),
        Buckets::Pool(names) => names.iter().any(|name| name == bucket),
    }
}

/// Returns two lists, both newest first: the rows that have a time-based offset, and the current
/// rows among them.
fn dated_and_current<'a>(
    heads: &[&'a BucketHead],
    cleaned_before: Option<Timestamp>,
) -> (Vec<&'a BucketHead>, Vec<&'a BucketHead>) {
    let mut dated: Vec<_> =
        heads.iter().filter_map(|head| Some((head.offset?.time(), *head))).collect();
    dated.sort_by_key(|(time, _)| std::cmp::Reverse(*time));
    let newest = dated.first().map_or_default(|(time, _)| *time);

    let mut current = Vec::new();
    for (rank, (time, head)) in dated.iter().enumerate() {
        let is_left_by_retention = cleaned_before.is_some_and(|cutoff| *time < cutoff);
        let is_recent = rank < dated.len() / 4 || newest.seconds_since(*time) < CURRENT_SECONDS;
        if is_recent && !is_left_by_retention {
            current.push(*head);
        }
    }
    (dated.iter().map(|(_, head)| *head).collect(), current)
}

/// Reports UUIDs that are not time-based. It is an error if the sample has no others.
fn check_offsets(heads: &[&BucketHead]) -> Option<Check> {
    let head = heads.iter().find(|head| head.offset.is_none())?;
    let failure = Failure::fixable(format!(
        "bucket `{}` has a UUID that is not time-based, which the relay never reads",
        head.bucket
    ))
    .fix("make the writers generate version 1 UUIDs");
    let is_error = heads.iter().all(|head| head.offset.is_none());
    Some(mismatch("offsets", failure, is_error))
}

fn mismatch(subject: &str, failure: Failure, is_error: bool) -> Check {
    if is_error {
        Check::from_result(subject, Err(failure))
    } else {
        Check::warning(subject, failure)
    }
}

/// Warns if the sample has rows, but none of a configured topic.
fn check_topics(
    config: &CassandraConfig,
    heads: &[BucketHead],
    in_configured_topics: &[&BucketHead],
) -> Option<Check> {
    if !in_configured_topics.is_empty() {
        return None;
    }
    let other = heads.first()?;
    let similar_topic = config
        .topics
        .iter()
        .find_map(|topic| most_similar(topic, heads.iter().map(|it| it.topic.as_str())));
    let message = format!(
        "the sampled rows have only other topics, such as `{}`{}",
        other.topic,
        did_you_mean(similar_topic)
    );
    Some(Check::warning("topics", Failure::fixable(message).fix("check `source.cassandra.topics`")))
}

/// Reports rows outside the configured partitions, or that the upper half of those partitions seems
/// unused.
fn check_partitions(
    config: &CassandraConfig,
    heads: &[&BucketHead],
    current: &[&BucketHead],
) -> Option<Check> {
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
    } else if highest < count / 2
        && heads.len() >= MIN_SAMPLES_PER_PARTITION * config.partitions as usize
    {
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

/// Reports rows in unexpected buckets. It is an error if both the whole sample and its current rows
/// have too many.
fn check_buckets(
    config: &CassandraConfig,
    heads: &[&BucketHead],
    current: &[&BucketHead],
) -> Option<Check> {
    let is_expected = |head: &BucketHead| {
        head.offset.is_some_and(|it| is_in_expected_bucket(&config.buckets, &head.bucket, it))
    };
    let wrong: Vec<_> = heads.iter().filter(|head| !is_expected(head)).collect();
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
    .fix(suggest_buckets_setting(&config.buckets, newest).map_or_else(
        || "set `source.cassandra.buckets` to the writers' scheme".to_owned(),
        |buckets| format!("set `source.cassandra.buckets` to `{buckets}`"),
    ));

    // A few stray rows must not stop the relay, so up to half of the minute buckets may be wrong.
    // With a pool, no wrong bucket is tolerated, because the relay never reads a bucket whose
    // name is missing from the pool.
    let has_too_many_strays = |heads: &[&BucketHead]| {
        let tolerated = if is_pool { 0 } else { heads.len() / 2 };
        heads.iter().filter(|head| !is_expected(head)).count() > tolerated
    };
    Some(mismatch("buckets", failure, has_too_many_strays(heads) && has_too_many_strays(current)))
}

/// Returns how many minutes the bucket's name is ahead of its row's offset, rounded to the nearest
/// time zone step. Returns `None` if the name does not have this format.
fn zone_shift_minutes(format: &MinuteFormat, bucket: &str, offset: Offset) -> Option<i64> {
    let minutes = format.minute_of(bucket)?.checked_sub(minute_of(offset.time()))?;
    Some(
        minutes.saturating_add(ZONE_STEP_MINUTES / 2).div_euclid(ZONE_STEP_MINUTES)
            * ZONE_STEP_MINUTES,
    )
}

/// Returns, as YAML, a `buckets` setting under which this row would be in the right bucket, if a
/// known format gives one.
fn suggest_buckets_setting(configured: &Buckets, head: &BucketHead) -> Option<String> {
    let bucket = &head.bucket;
    let offset = head.offset?;
    let configured_pattern = match configured {
        Buckets::Minutes(MinuteFormat::Pattern { pattern, .. }) => Some(pattern.as_str()),
        _ => None,
    };
    // Read the bucket's name as UTC with each pattern. Its distance from the row's time is then the
    // writers' time zone.
    let by_pattern = configured_pattern.into_iter().chain(PATTERNS).find_map(|pattern| {
        let zone = zone_shift_minutes(
            &MinuteFormat::Pattern { pattern: pattern.to_owned(), zone: 0 },
            bucket,
            offset,
        )?;
        let sign = if zone < 0 { '-' } else { '+' };
        let zone_minutes = zone.checked_abs().filter(|it| *it <= MAX_ZONE_MINUTES)?;
        let pattern = pattern.replace('\'', "''");
        Some(format!(
            "{{minutes: '{pattern}', time_zone: '{sign}{:02}:{:02}'}}",
            zone_minutes / 60,
            zone_minutes % 60
        ))
    });
    let epoch = EPOCHS.into_iter().find(|(_, units_per_minute)| {
        zone_shift_minutes(&MinuteFormat::Epoch(*units_per_minute), bucket, offset) == Some(0)
    });
    by_pattern.or(epoch.map(|(name, _)| format!("{{minutes: {name}}}")))
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::{Config, SourceConfig};

    use super::*;
    use crate::preflight::Outcome;

    /// Checks `rows` against two partitions and the YAML setting `buckets`, where `{}` is the
    /// default of UTC minutes. Each row is a partition and a bucket name, written at
    /// 2026-01-02T03:04:05Z. Returns "ok", "warning", or an error's fix.
    fn outcome_or_fix(buckets: &str, rows: &[(i64, &str)]) -> String {
        let text = format!(
            "source: {{cassandra: {{contact_points: a, keyspace: k, group: g, topics: t, partitions: 2, buckets: {buckets}}}}}"
        );
        // The text comes from no file, and is parsed without environment variables.
        let SourceConfig::Cassandra(config) = Config::parse(&text, None, &|_| None).unwrap().source
        else {
            unreachable!()
        };
        // This is the last time UUID before 2026-01-02T03:04:05Z.
        let offset = Offset::before(Timestamp::from_micros(1_767_323_045_000_000));
        let head = |(partition, bucket): &(i64, &str)| BucketHead {
            topic: "t".into(),
            partition: *partition,
            bucket: (*bucket).into(),
            offset: Some(offset),
        };
        let cleaned_before = None;
        match check_rows(&config, &rows.iter().map(head).collect::<Vec<_>>(), cleaned_before)
            .remove(0)
            .outcome
        {
            Outcome::Ok(_) => "ok".to_owned(),
            Outcome::Warning(_) => "warning".to_owned(),
            Outcome::Error(failure) => failure.known_fix().unwrap().to_owned(),
        }
    }

    #[test]
    fn the_suggested_buckets_setting_matches_the_rows() {
        // These name the rows' minute at UTC+05:30, at UTC-05:00, in epoch milliseconds and in
        // epoch minutes.
        for bucket in ["2026-01-02T08:34", "202601012204", "1767323040000", "29455384"] {
            let fix = outcome_or_fix("{}", &[(0, bucket)]);
            // The suggested setting is the fix's second text in backticks.
            let suggested = fix.split('`').nth(3).unwrap();
            assert_eq!(outcome_or_fix(suggested, &[(0, bucket)]), "ok", "{fix}");
        }
    }

    #[test]
    fn a_stray_row_is_only_a_warning() {
        // The first bucket is one minute off, which is allowed. So only half of the buckets are
        // wrong.
        assert_eq!(outcome_or_fix("{}", &[(0, "2026-01-02T03:05"), (1, "x")]), "warning");
        assert_eq!(outcome_or_fix("{}", &[(-1, "2026-01-02T03:04")]), "warning");
    }

    #[test]
    fn rows_that_are_never_read_are_an_error() {
        // Partitions are numbered from 0, so a row in partition 2 requires three of them.
        assert!(outcome_or_fix("{}", &[(2, "2026-01-02T03:04")]).ends_with("at least 3"));
        assert!(
            outcome_or_fix("{pool: [a]}", &[(0, "a"), (1, "a"), (1, "b")])
                .ends_with("the writers' scheme")
        );
    }
}
