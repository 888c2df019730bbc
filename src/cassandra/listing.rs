//! Finds out which buckets exist, without assuming that they follow the configuration.
//!
//! Cassandra aborts a read at 100,000 tombstones, and even `SELECT DISTINCT` crosses them. So a query that fails is split by
//! token and then by offset, because a single bucket can have more than that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::client::{
    Cells, Consistency, Pager, Param, Query, ReadSplitter, identifier, is_invalid,
};
use super::inventory::Inventory;
use super::offset::{Offset, ago, minute_of, split_points};
use super::outbox::{self, Outbox};
use crate::config::Buckets;
use crate::primitives::failure::Failure;

pub const ALL_OFFSETS: (Offset, Offset) = (Offset::MIN, Offset::MAX);
/// Murmur3 gives no key the lowest token.
const ALL_TOKENS: (i64, i64) = (i64::MIN, i64::MAX);
const TOKEN_PARTS: u64 = 16;
/// A range of fewer tokens has so few buckets that it is split by offset.
const NARROW: u64 = 1 << 53;

const SAMPLE_BUCKETS: usize = 500;
const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// One row of a bucket.
#[derive(Clone, Debug)]
pub struct Head {
    pub topic: String,
    pub partition: i64,
    pub bucket: String,
    /// `None` if it is not time-based.
    pub offset: Option<Offset>,
}

/// Returns every bucket with a row in a range of offsets. It may repeat buckets, and add others.
pub struct Listing<'a> {
    outbox: &'a Outbox,
    consistency: Consistency,
    /// The last one is being read.
    regions: Vec<Region>,
    pages: Option<Pager<'a>>,
    splitter: ReadSplitter,
    /// A guardrail can forbid `ALLOW FILTERING`, which a range of offsets requires.
    may_filter: bool,
}

/// Both ranges exclude their start. A range that starts at the minimum or ends at the maximum is unbounded there.
#[derive(Clone, Copy)]
struct Region {
    tokens: (i64, i64),
    offsets: (Offset, Offset),
}

/// Some buckets, in token order.
pub async fn sample(outbox: &Outbox) -> Result<Vec<Head>, Failure> {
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

/// The table's shared inventory, which is listed again if it precedes `since`.
pub async fn inventory(
    outbox: Arc<Outbox>,
    since: Option<Instant>,
) -> Result<Arc<Inventory>, Failure> {
    let (mut shared, config) = (outbox.inventory.lock().await, &outbox.config);
    if let Some(known) = shared.clone().filter(|it| Some(it.listed_at) >= since) {
        return Ok(known);
    }
    let listed_at = Instant::now();
    let complete_before = minute_of(ago(config.delay));
    let mut listing = Listing::new(&outbox, ALL_OFFSETS, outbox.consistency);
    let mut minutes = BTreeMap::<_, BTreeSet<_>>::new();
    while let Some(heads) = listing.next().await? {
        for Head { topic, partition, bucket, .. } in heads {
            if let Buckets::Minutes(format) = &config.buckets
                && config.topics.contains(&topic)
                && config.has_partition(partition)
            {
                minutes.entry(topic).or_default().extend(format.minute(&bucket));
            }
        }
    }
    Ok(Arc::clone(shared.insert(Arc::new(Inventory { listed_at, complete_before, minutes }))))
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

    /// Runs one query, which may find nothing. `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<Head>>, Failure> {
        let (outbox, Some(&region)) = (self.outbox, self.regions.last()) else { return Ok(None) };
        let pages = self.pages.get_or_insert_with(|| {
            outbox.client.pages(&outbox.name, region.query(outbox), self.consistency)
        });
        let replacements = match pages.next().await {
            Ok(Some(rows)) => {
                self.splitter = ReadSplitter::default();
                return Ok(Some(rows.iter().filter_map(|row| head(outbox, row)).collect()));
            }
            Ok(None) => Vec::new(),
            Err(failure) if is_invalid(&failure) && region.offsets != ALL_OFFSETS => {
                self.may_filter = false;
                self.regions.dedup_by_key(|it| it.tokens);
                vec![Region { offsets: ALL_OFFSETS, ..region }]
            }
            Err(failure) if self.splitter.may_split(&failure) => {
                Some(self.split(region).await?).filter(|parts| parts.len() > 1).ok_or(failure)?
            }
            Err(failure) => return Err(failure),
        };
        self.pages = None;
        self.regions.pop();
        self.regions.extend(replacements);
        Ok(Some(Vec::new()))
    }

    async fn split(&self, Region { tokens, offsets }: Region) -> Result<Vec<Region>, Failure> {
        let width = tokens.1.abs_diff(tokens.0);
        if width >= (if self.may_filter { NARROW } else { TOKEN_PARTS })
            && self.has_integer_tokens().await?
        {
            let points = (1..TOKEN_PARTS)
                .map(|part| tokens.0.saturating_add_unsigned(width / TOKEN_PARTS * part));
            return Ok(parts(tokens, points.collect())
                .map(|tokens| Region { tokens, offsets })
                .collect());
        }
        let points = if self.may_filter { split_points(offsets, None) } else { Vec::new() };
        Ok(parts(offsets, points).map(|offsets| Region { tokens, offsets }).collect())
    }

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
    fn query(self, outbox: &Outbox) -> Query {
        let names = &outbox.config.columns;
        let Self { tokens, offsets: (after, until) } = self;
        let key =
            [&names.topic, &names.partition, &names.bucket].map(|it| identifier(it)).join(", ");
        let offset = identifier(&names.offset);
        let token = &outbox.token;
        let bounds = [
            (tokens != ALL_TOKENS).then(|| (format!("{token} > ?"), Param::from(tokens.0))),
            (tokens != ALL_TOKENS).then(|| (format!("{token} <= ?"), tokens.1.into())),
            (after != Offset::MIN)
                .then(|| (format!("{offset} > ?"), outbox.order.convert(after).into())),
            (until != Offset::MAX)
                .then(|| (format!("{offset} <= ?"), outbox.order.convert(until).into())),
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

fn parts<T: Copy>((start, end): (T, T), points: Vec<T>) -> impl Iterator<Item = (T, T)> {
    [start].into_iter().chain(points.clone()).zip(points.into_iter().chain([end]))
}

fn head(outbox: &Outbox, row: &Cells) -> Option<Head> {
    let bucket = String::from_utf8_lossy(&outbox::text(row, 2, outbox.bucket_kind)?).into_owned();
    // A bucket with only static columns has no offset.
    row.bytes(3)?;
    Some(Head {
        topic: row.text(0)?.to_owned(),
        partition: row.int(1)?,
        bucket,
        offset: outbox.offset(row, 3),
    })
}
