//! Looks up where tails start and end, and how well their partitions are replicated.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rdkafka::admin::ResourceSpecifier;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::{Offset, TopicPartitionList};

use super::{WantedTail, discard_for};
use crate::admin::{
    ADMIN_TIMEOUT, Admin, MAX_PARTITIONS_PER_REQUEST, Reader, Replicas, TopicLookup, look_up_topics,
};
use crate::error;
use crate::settings::number;
use crate::tails::{Bounds, Discard};

/// The first offset of a tail, and the offset after its last.
type Offsets = (u64, u64);

/// Returns each of the `wanted` tails with its bounds. `client` must be `read_uncommitted`.
pub(super) fn look_up<'a>(
    client: &Reader,
    admin: &Admin,
    wanted: &'a [WantedTail],
) -> Vec<(&'a WantedTail, Result<Bounds, Discard>)> {
    let names = BTreeSet::from_iter(wanted.iter().map(|tail| &*tail.topic));
    let mut results = Vec::new();

    // This also gives the client the leaders, without which its first request for offsets would
    // wait for a backoff.
    let topics = look_up_topics(client.client(), names.iter().copied());
    let mut by_leader: BTreeMap<i32, Vec<&WantedTail>> = BTreeMap::new();
    for tail in wanted {
        match replicas(&topics, tail) {
            Ok(replicas) => by_leader.entry(replicas.leader).or_default().push(tail),
            Err(reason) => results.push((tail, Err(reason))),
        }
    }
    if by_leader.is_empty() {
        return results;
    }

    // Each leader is asked separately, because one failure would void the answers of all.
    let mut spans = Vec::new();
    for tails in by_leader.values().flat_map(|tails| tails.chunks(MAX_PARTITIONS_PER_REQUEST)) {
        let answer = request_offsets(client, tails);
        for &tail in tails {
            let lists = answer.as_ref().map_err(|code| *code);
            spans.push((tail, lists.and_then(|(starts, ends)| offsets(starts, ends, tail))));
        }
    }

    // Only the replicas that are in sync after the ends were taken are certain to have the records.
    let topics = look_up_topics(client.client(), names.iter().copied());
    let minimums = min_in_sync(admin, &names);
    for (tail, span) in spans {
        let bounds = span.map_err(discard_for).and_then(|(start, end)| {
            let Replicas { count, in_sync, .. } = replicas(&topics, tail)?;
            let min_in_sync = minimums.get(&*tail.topic).copied();
            Ok(Bounds { start, end, replicas: count, in_sync, min_in_sync })
        });
        results.push((tail, bounds));
    }
    results
}

/// Returns the replicas of the tail's partition, if it has a leader.
fn replicas(topics: &HashMap<String, TopicLookup>, tail: &WantedTail) -> Result<Replicas, Discard> {
    let partitions = match topics.get(&*tail.topic) {
        Some(TopicLookup::Exists(partitions)) => partitions,
        Some(TopicLookup::Refused(code)) => return Err(discard_for(*code)),
        _ => return Err(Discard::Failed("the topic's metadata is unavailable".to_owned())),
    };
    match partitions.iter().find(|replicas| replicas.partition == tail.partition) {
        Some(replicas) if replicas.leader >= 0 => Ok(*replicas),
        Some(_) => Err(discard_for(Code::LeaderNotAvailable)),
        None => Err(discard_for(Code::UnknownPartition)),
    }
}

/// Returns the `min.insync.replicas` of each topic whose settings can be read.
fn min_in_sync<'a>(admin: &Admin, topics: &BTreeSet<&'a str>) -> HashMap<&'a str, usize> {
    let resources = Vec::from_iter(topics.iter().copied().map(ResourceSpecifier::Topic));
    let settings = admin.settings(&resources).unwrap_or_default();
    let found = topics.iter().zip(settings);
    found
        .filter_map(|(topic, settings)| Some((*topic, number(&settings, "min.insync.replicas")?)))
        .collect()
}

/// Returns the answers for the starts and for the ends of `tails`, which have the same leader.
fn request_offsets(
    client: &Reader,
    tails: &[&WantedTail],
) -> Result<(TopicPartitionList, TopicPartitionList), Code> {
    let request = |position: fn(&WantedTail) -> Offset| {
        let mut list = TopicPartitionList::new();
        for &tail in tails {
            list.add_partition_offset(&tail.topic, tail.partition, position(tail))?;
        }
        client.offsets_for_times(list, ADMIN_TIMEOUT)
    };
    // The end comes first, so that the search for the start covers every record before it.
    let ends = request(|_| Offset::End).map_err(|error| error::code(&error))?;
    // This request takes a timestamp in place of an offset. Negative ones have special meanings.
    let starts = request(|tail| Offset::Offset(tail.request.since_ms.max(0)))
        .map_err(|error| error::code(&error))?;
    Ok((starts, ends))
}

fn offsets(
    starts: &TopicPartitionList,
    ends: &TopicPartitionList,
    tail: &WantedTail,
) -> Result<Offsets, Code> {
    let offset = |list: &TopicPartitionList| -> Result<Option<u64>, Code> {
        let found = list.find_partition(&tail.topic, tail.partition);
        let found = found.ok_or(Code::UnknownPartition)?;
        found.error().map_err(|error| error::code(&error))?;
        match found.offset() {
            Offset::Offset(offset) => Ok(u64::try_from(offset).ok()),
            _ => Ok(None),
        }
    };
    let end = offset(ends)?.ok_or(Code::OffsetNotAvailable)?;
    // There is no start if all records are older than the tail, which is then empty.
    Ok((offset(starts)?.unwrap_or(end), end))
}
