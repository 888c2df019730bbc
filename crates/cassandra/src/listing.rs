//! Finds out which buckets exist, without assuming that they follow the configuration. The
//! preflight checks, the audit and scans use this.
//!
//! A bucket's *token* is Cassandra's hash of its partition key. A range of tokens or of offsets
//! excludes its start and includes its end.
//!
//! Cassandra aborts a read at 100,000 tombstones, and even `SELECT DISTINCT` reads across them. So
//! a query that fails is split by token, and then by offset, because a single bucket can have more
//! tombstones than that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::Buckets;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::client::{
    Cells, Consistency, Pager, Param, Query, ReadSplitter, identifier, is_invalid_statement,
};
use super::inventory::Inventory;
use super::offset::{Offset, ago, minute_of, split_points};
use super::outbox::{self, Outbox};

pub const ALL_OFFSETS: (Offset, Offset) = (Offset::MIN, Offset::MAX);
/// The whole token ring. Excluding its start loses nothing, because Murmur3 never assigns the
/// lowest token.
const ALL_TOKENS: (i64, i64) = (i64::MIN, i64::MAX);
/// The number of parts into which a token range is split.
const TOKEN_PARTS: u64 = 16;
/// A token range that is narrower than this, 1/2048 of the ring, has so few buckets that it is
/// split by offset instead.
const MIN_TOKENS_TO_SPLIT: u64 = 1 << 53;

/// A [`sample`] ends once it has this many buckets, or after `SAMPLE_TIME`.
const SAMPLE_BUCKETS: usize = 500;
const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// A bucket's *head*: its first row within the listed range of offsets.
#[derive(Clone, Debug)]
pub struct BucketHead {
    pub topic: String,
    pub partition: i64,
    pub bucket: String,
    /// The row's offset, or `None` if its UUID is not time-based.
    pub offset: Option<Offset>,
}

/// Lists every bucket that has a row in a range of offsets. It may repeat a bucket, or include one
/// without such a row.
pub struct Listing<'a> {
    outbox: &'a Outbox,
    consistency: Consistency,
    /// The stack of regions that remain to be listed. The last one is being read.
    regions: Vec<Region>,
    /// The open query for that region, once it has started.
    pages: Option<Pager<'a>>,
    /// Decides whether a failed query is retried in smaller regions, and counts timeouts for that.
    splitter: ReadSplitter,
    /// Whether queries may use `ALLOW FILTERING`, which a range of offsets requires. A server
    /// guardrail can forbid it.
    may_filter: bool,
}

/// The part of the table that one query lists. A range that starts at the minimum or ends at the
/// maximum is unbounded there.
#[derive(Clone, Copy)]
struct Region {
    tokens: (i64, i64),
    offsets: (Offset, Offset),
}

/// Returns the heads of the first buckets that a listing of the whole table finds.
#[boxed]
pub async fn sample(outbox: &Outbox) -> Result<Vec<BucketHead>, Failure> {
    let mut listing = Listing::new(outbox, ALL_OFFSETS, Consistency::LocalOne);
    let began = Instant::now();
    let mut heads = Vec::new();
    while heads.len() < SAMPLE_BUCKETS
        && began.elapsed() < SAMPLE_TIME
        && let Some(page) = listing.next().await?
    {
        heads.extend(page);
    }
    Ok(heads)
}

/// Returns the minutes in which each configured topic has rows. The result is cached in `outbox`.
/// The table is listed again if the cached listing began before `since`. Without `since`, a cached
/// listing of any age is used.
pub async fn inventory(
    outbox: Arc<Outbox>,
    since: Option<Instant>,
) -> Result<Arc<Inventory>, Failure> {
    let mut cache = outbox.inventory.lock().await;
    let config = &outbox.config;
    if let Some(cached) = cache.clone()
        && since.is_none_or(|since| cached.listed_at >= since)
    {
        return Ok(cached);
    }

    let listed_at = Instant::now();
    // The application could still be writing to this minute and later ones, so the listing may lack
    // their rows.
    let complete_before = minute_of(ago(config.delay));
    let mut listing = Listing::new(&outbox, ALL_OFFSETS, outbox.consistency);
    let mut minutes = BTreeMap::<_, BTreeSet<_>>::new();
    while let Some(heads) = listing.next().await? {
        for BucketHead { topic, partition, bucket, .. } in heads {
            if let Buckets::Minutes(format) = &config.buckets
                && config.topics.contains(&topic)
                && config.has_partition(partition)
            {
                minutes.entry(topic).or_default().extend(format.minute_of(&bucket));
            }
        }
    }

    let inventory = Arc::new(Inventory { listed_at, complete_before, minutes });
    *cache = Some(Arc::clone(&inventory));
    Ok(inventory)
}

impl<'a> Listing<'a> {
    pub fn new(outbox: &'a Outbox, offsets: (Offset, Offset), consistency: Consistency) -> Self {
        let regions = vec![Region { tokens: ALL_TOKENS, offsets }];
        Self {
            outbox,
            consistency,
            regions,
            pages: None,
            splitter: ReadSplitter::default(),
            may_filter: true,
        }
    }

    /// Returns the next page of heads, which may be empty, or `None` once the listing is complete.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Vec<BucketHead>>, Failure> {
        let outbox = self.outbox;
        let Some(&region) = self.regions.last() else { return Ok(None) };
        let pages = self.pages.get_or_insert_with(|| {
            outbox.client.pages(&outbox.name, region.query(outbox), self.consistency)
        });
        // A page of rows is returned at once. Otherwise the current region leaves the stack, and
        // `replacements` take its place.
        let replacements = match pages.next().await {
            Ok(Some(rows)) => {
                // A successful read resets the count of timeouts.
                self.splitter = ReadSplitter::default();
                return Ok(Some(rows.iter().filter_map(|row| decode_head(outbox, row)).collect()));
            }
            Ok(None) => Vec::new(),
            Err(failure) if is_invalid_statement(&failure) && region.offsets != ALL_OFFSETS => {
                // The server forbids `ALLOW FILTERING`, so list this token range again without
                // limiting the offsets. That also covers any other regions with the
                // same tokens, which an earlier split by offset has left on the stack, so they are
                // removed.
                self.may_filter = false;
                self.regions.dedup_by_key(|it| it.tokens);
                vec![Region { offsets: ALL_OFFSETS, ..region }]
            }
            Err(failure) if self.splitter.may_split(&failure) => {
                let smaller_regions = self.split(region).await?;
                if smaller_regions.len() <= 1 {
                    return Err(failure);
                }
                smaller_regions
            }
            Err(failure) => return Err(failure),
        };

        self.pages = None;
        self.regions.pop();
        self.regions.extend(replacements);
        Ok(Some(Vec::new()))
    }

    /// Splits a region by token if it is wide enough, and otherwise by offset. Returns it whole if
    /// neither is possible.
    async fn split(&self, Region { tokens, offsets }: Region) -> Result<Vec<Region>, Failure> {
        let (start_token, end_token) = tokens;
        let width = end_token.abs_diff(start_token);
        // Without `ALLOW FILTERING`, a split by offset is impossible, so keep splitting by token
        // while each part gets at least one token.
        let min_width = if self.may_filter { MIN_TOKENS_TO_SPLIT } else { TOKEN_PARTS };
        if width >= min_width && self.has_integer_tokens().await? {
            let points = (1..TOKEN_PARTS)
                .map(|part| start_token.saturating_add_unsigned(width / TOKEN_PARTS * part));
            return Ok(split_range(tokens, points.collect())
                .map(|tokens| Region { tokens, offsets })
                .collect());
        }

        // Nothing is known about the minute in which the rows are concentrated.
        let likely_minute = None;
        let points =
            if self.may_filter { split_points(offsets, likely_minute) } else { Vec::new() };
        Ok(split_range(offsets, points).map(|offsets| Region { tokens, offsets }).collect())
    }

    /// Returns whether the cluster uses the Murmur3 partitioner, whose tokens are the 64-bit
    /// integers that a split by token assumes.
    async fn has_integer_tokens(&self) -> Result<bool, Failure> {
        let query = Query::new("SELECT partitioner FROM system.local", []);
        let rows =
            self.outbox.client.run(&self.outbox.name, &query, Consistency::LocalOne).await?.rows;
        Ok(rows
            .first()
            .and_then(|row| row.text(0))
            .is_some_and(|name| name.ends_with("Murmur3Partitioner")))
    }
}

impl Region {
    /// Builds the query for the topic, partition, bucket name and offset of each bucket's first row
    /// in this region.
    fn query(self, outbox: &Outbox) -> Query {
        let names = &outbox.config.columns;
        let Self { tokens, offsets: (after, until) } = self;
        let key =
            [&names.topic, &names.partition, &names.bucket].map(|it| identifier(it)).join(", ");
        let offset = identifier(&names.offset);
        let token = &outbox.token;
        let (start_token, end_token) = tokens;

        // Each bound that restricts the region is a condition with its value.
        let bounds = [
            (tokens != ALL_TOKENS).then(|| (format!("{token} > ?"), Param::from(start_token))),
            (tokens != ALL_TOKENS).then(|| (format!("{token} <= ?"), end_token.into())),
            (after != Offset::MIN)
                .then(|| (format!("{offset} > ?"), outbox.offset_order.convert(after).into())),
            (until != Offset::MAX)
                .then(|| (format!("{offset} <= ?"), outbox.offset_order.convert(until).into())),
        ];
        let (conditions, values): (Vec<_>, Vec<_>) = bounds.into_iter().flatten().unzip();

        let text = format!(
            "SELECT {key}, {offset} FROM {}{}{} PER PARTITION LIMIT 1{}",
            outbox.name.cql(),
            if conditions.is_empty() { "" } else { " WHERE " },
            conditions.join(" AND "),
            if self.offsets == ALL_OFFSETS { "" } else { " ALLOW FILTERING" },
        );
        Query::new(text, values)
    }
}

/// Divides a range into consecutive ranges at the ascending `points`.
fn split_range<T: Copy>((start, end): (T, T), points: Vec<T>) -> impl Iterator<Item = (T, T)> {
    let starts = [start].into_iter().chain(points.clone());
    let ends = points.into_iter().chain([end]);
    starts.zip(ends)
}

/// Decodes a row of [`Region::query`], whose columns are 0 the topic, 1 the partition, 2 the bucket
/// and 3 the offset.
fn decode_head(outbox: &Outbox, row: &Cells) -> Option<BucketHead> {
    let bucket =
        String::from_utf8_lossy(&outbox::cell_text(row, 2, outbox.bucket_kind)?).into_owned();
    // Skip a bucket that has only static columns, and therefore no offset.
    row.bytes(3)?;
    Some(BucketHead {
        topic: row.text(0)?.to_owned(),
        partition: row.int(1)?,
        bucket,
        offset: outbox.offset(row, 3),
    })
}
