//! Reads a topic for `pgoutbox verify`, and matches its records with the events of the outbox rows.
//!
//! A record that matches no event is looked up in the tables by its ID, and is reported as unknown
//! if that finds no row either. A *span* is the range of offsets to read in one partition.

use std::borrow::Cow;
use std::collections::HashSet;

use pgoutbox_outbox::Transaction;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::Located;
use pgoutbox_sink_kafka::log::{PartitionSpan, TopicRecord};

use super::compared::{RecordMatch, identity};
use super::encoding::normalize_id_header;
use super::partitions::ComparedTopic;
use super::{Comparison, identity_of};

/// How far a record's timestamp may precede its row's creation time because clocks differ.
const MAX_CLOCK_SKEW_MS: i64 = 600_000;

/// How many unmatched records to collect before looking up their rows.
const LOOKUP_BATCH_SIZE: usize = 500;

// Besides the ID header, `verify` extracts two headers from each record into
// `TopicRecord::extra_headers`, where an absent one is `None`.
/// The index of the extra header that `resend` adds.
const RESENT_HEADER_INDEX: usize = 0;
/// The index of the extra header in which a dead letter names its original topic.
const ORIGINAL_TOPIC_HEADER_INDEX: usize = 1;

pub(super) fn is_resent(record: &TopicRecord) -> bool {
    record.extra_headers.get(RESENT_HEADER_INDEX).is_some_and(Option::is_some)
}

/// Returns the identity of the event for which the current routes would write this record, or
/// `None` without an ID header.
pub(super) fn record_identity(topic: &ComparedTopic, record: &TopicRecord) -> Option<u64> {
    let id = normalize_id_header(record.id.as_deref()?);
    Some(identity(topic.sink, &topic.name, record.key.as_deref(), &id))
}

impl Comparison<'_> {
    /// Reads the topic's records of the compared period, and matches each with the events of the
    /// current pass. `on_progress` gets a description of the activity, and the fraction of the
    /// records that has been read.
    pub(super) async fn read_topic(
        &mut self,
        topic: &ComparedTopic,
        on_progress: &mut dyn FnMut(&str, f64),
    ) -> Result<(), Failure> {
        let Some(logs) = self.logs.get(&topic.sink).cloned() else { return Ok(()) };

        // `--since` refers to the rows' creation times. Earlier records can be skipped only if
        // their timestamps are comparable with those times, which is not the case if a route takes
        // the timestamp from another column.
        let since = if self.has_comparable_timestamps { self.filter.since } else { None };
        // A creation time in local time can be ahead of its record's timestamp, by up to its
        // table's `max_lead_micros`, so reading starts that much earlier.
        let lead_micros = self.tables.iter().map(|table| table.max_lead_micros).max().unwrap_or(0);
        let since = since.map(|since| (since.as_micros() - lead_micros) / 1000 - MAX_CLOCK_SKEW_MS);
        let spans = logs.spans(&topic.name, since).await?;
        for span in &spans {
            let partition_index = self.partitions.index_of(topic, span.partition, &logs);
            self.partitions.begin_reading(partition_index, span);
        }

        let activity = format!("reading topic `{}`", topic.name);
        let length =
            |span: &PartitionSpan| u64::try_from(span.end - span.start).unwrap_or_default();
        let total_records = spans.iter().map(length).sum::<u64>();
        let mut records_read = 0;
        let mut records = logs.read(&topic.name, &spans, &self.headers);
        while let Some(batch) = records.recv().await {
            for record in batch? {
                records_read += 1;
                let partition_index = self.partitions.index_of(topic, record.partition, &logs);
                self.process_record(topic, partition_index, record);
            }
            if self.unmatched_records.len() >= LOOKUP_BATCH_SIZE {
                self.look_up_unmatched().await?;
            }
            #[expect(clippy::cast_precision_loss, reason = "only shown")]
            on_progress(&activity, records_read as f64 / total_records.max(1) as f64);
        }

        if self.is_first_pass {
            self.report.records += records_read;
        }
        self.look_up_unmatched().await
    }

    /// Matches one record with its event, and counts it if it is a duplicate or a resend.
    fn process_record(
        &mut self,
        topic: &ComparedTopic,
        partition_index: u32,
        mut record: TopicRecord,
    ) {
        if let Some(Cow::Owned(id)) = record.id.as_deref().map(normalize_id_header) {
            record.id = Some(id);
        }
        let was_resent = is_resent(&record);
        let original_topic =
            record.extra_headers.get(ORIGINAL_TOPIC_HEADER_INDEX).cloned().flatten();
        let timestamp_ms = record.time.unwrap_or_default();
        let identity_in = |topic_name: &str| {
            let id = record.id.as_deref()?;
            Some(identity(topic.sink, topic_name, record.key.as_deref(), id))
        };

        // A dead letter explains why its event is not in the original topic.
        if let Some(original_topic) = original_topic
            && *original_topic != *topic.name
        {
            if let Some(identity) = identity_in(&original_topic) {
                self.events.record_dead_letter(identity);
            }
            return;
        }

        // The partition's oldest timestamp shows up to which time Kafka's retention may have
        // deleted records. A resent record is ignored for this, because it was appended out
        // of time order. A late record counts with its send time, because the records before it can
        // be newer than its event.
        if !was_resent && self.has_comparable_timestamps {
            self.partitions
                .observe_timestamp(partition_index, record.timestamp.unwrap_or_default());
        }

        let identity = identity_in(&topic.name);
        let matched = match identity {
            Some(identity) => self.events.match_record(
                identity,
                (partition_index, record.offset),
                timestamp_ms,
                was_resent,
            ),
            // A record without an ID belongs to no particular pass, so only the first pass counts
            // it.
            None if self.is_first_pass => RecordMatch::Unknown,
            None => RecordMatch::OtherPass,
        };
        match matched {
            // A resent record need not match an event, because `resend` can redirect it to another
            // topic.
            RecordMatch::Duplicate | RecordMatch::Unknown if was_resent => self.report.resent += 1,
            // The report calls duplicates `copies`.
            RecordMatch::Duplicate => self.report.copies.add_record(topic, &record),
            RecordMatch::Unknown if self.is_in_compared_period(record.time) => {
                // A record without an ID gets the identity 0, and no row is looked up for it.
                self.unmatched_records.push((topic.clone(), record, identity.unwrap_or_default()));
            }
            RecordMatch::First | RecordMatch::Unknown | RecordMatch::OtherPass => {}
        }
    }

    /// Returns whether the report counts this record as unknown, given that it matches no event
    /// under the current routes.
    pub(super) fn was_counted_as_unknown(
        &self,
        topic: &ComparedTopic,
        record: &TopicRecord,
    ) -> bool {
        // A topic is not compared if one of its routes sets no event ID header.
        let was_read =
            self.partitions.contains_topic(topic) && !self.topics_without_ids.contains(&topic.name);
        // An ordinary record is neither resent nor a dead letter.
        let is_ordinary = record.extra_headers.iter().all(Option::is_none);
        was_read && is_ordinary && self.is_in_compared_period(record.time)
    }

    /// Returns whether a record's timestamp is between `--since` and `--until`, and before the
    /// command started. Only such a record is expected to have a row. A record without a
    /// timestamp counts as within the period.
    fn is_in_compared_period(&self, timestamp_ms: Option<i64>) -> bool {
        let Some(time) = timestamp_ms.map(|millis| Timestamp::from_micros(millis * 1000)) else {
            return true;
        };
        let until = self.filter.until.unwrap_or(self.started_at).min(self.started_at);
        self.filter.since.is_none_or(|since| time >= since) && time < until
    }

    /// Looks up the rows of the unmatched records by ID, and reports the records without a row as
    /// unknown. The lookup is needed because the table scan misses a row that was created
    /// before the compared period, or that an update moved during the scan.
    async fn look_up_unmatched(&mut self) -> Result<(), Failure> {
        let unmatched_records = std::mem::take(&mut self.unmatched_records);
        let ids = unmatched_records.iter().filter_map(|(_, record, _)| record.id.as_deref());
        let ids = ids.map(|id| String::from_utf8_lossy(id).into_owned()).collect();
        let mut identities_with_row = HashSet::new();
        for table in &self.tables {
            for row in table.rows_with_ids(self.session, &self.relay_state, &ids).await? {
                // Route the row to find its topic and key. A row from a table has no known
                // transaction.
                if let Located::At(location) =
                    self.router.locate(&row.event, &Transaction::default())
                {
                    identities_with_row.insert(identity_of(&location));
                }
            }
        }

        for (topic, record, identity) in unmatched_records {
            if !identities_with_row.contains(&identity) {
                self.report.unknown.add_record(&topic, &record);
            }
        }
        Ok(())
    }
}
