//! The records of a topic, each with the row that it stands for.

use std::borrow::Cow;
use std::collections::HashSet;

use super::compared::{Met, identity};
use super::encoding::bare_id;
use super::lanes::ComparedTopic;
use super::{Comparison, identity_of};
use crate::outbox::Transaction;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::routing::Placed;
use crate::sink::kafka::log::{PartitionSpan, TopicRecord};

/// By how many milliseconds clocks may differ.
const CLOCKS: i64 = 600_000;

/// Records without a row of that time that are asked about at once.
const ASKED: usize = 500;

/// Whether the record has the header that `resend` adds.
pub(super) fn is_resent(record: &TopicRecord) -> bool {
    record.marks.first().is_some_and(Option::is_some)
}

/// The identity of the event for which today's routes would write this record. `None` without an ID header.
pub(super) fn record_identity(topic: &ComparedTopic, record: &TopicRecord) -> Option<u64> {
    let id = bare_id(record.id.as_deref()?);
    Some(identity(topic.sink, &topic.name, record.key.as_deref(), &id))
}

impl Comparison<'_> {
    pub(super) async fn read_topic(
        &mut self,
        topic: &ComparedTopic,
        tell: &mut dyn FnMut(&str, f64),
    ) -> Result<(), Failure> {
        let Some(logs) = self.logs.get(&topic.sink).cloned() else { return Ok(()) };
        let since = self.wish.since.filter(|_| self.has_row_times);
        let since = since.map(|since| since.as_micros() / 1000 - CLOCKS);
        let spans = logs.spans(&topic.name, since).await?;
        for span in &spans {
            let lane = self.partitions.lane(topic, span.partition, &logs);
            self.partitions.begin(lane, span);
        }
        let what = format!("reading topic `{}`", topic.name);
        let length =
            |span: &PartitionSpan| u64::try_from(span.end - span.start).unwrap_or_default();
        let all = spans.iter().map(length).sum::<u64>();
        let mut done = 0;
        let mut records = logs.read(&topic.name, &spans, &self.headers);
        while let Some(batch) = records.recv().await {
            for record in batch? {
                done += 1;
                let lane = self.partitions.lane(topic, record.partition, &logs);
                self.take_record(topic, lane, record);
            }
            if self.strange.len() >= ASKED {
                self.ask_strange().await?;
            }
            #[expect(clippy::cast_precision_loss, reason = "only shown")]
            tell(&what, done as f64 / all.max(1) as f64);
        }
        self.report.records += if self.is_first { done } else { 0 };
        self.ask_strange().await
    }

    fn take_record(&mut self, topic: &ComparedTopic, lane: u32, mut record: TopicRecord) {
        if let Some(Cow::Owned(id)) = record.id.as_deref().map(bare_id) {
            record.id = Some(id);
        }
        let [again, target] = [0, 1].map(|mark| record.marks.get(mark).cloned().flatten());
        let is_again = again.is_some();
        let time = record.time.unwrap_or_default();
        let known_as = |topic_name: &str| {
            let id = record.id.as_deref()?;
            Some(identity(topic.sink, topic_name, record.key.as_deref(), id))
        };
        if let Some(target) = target.filter(|target| **target != *topic.name) {
            return known_as(&target).into_iter().for_each(|it| self.events.give_up(it));
        }
        if !is_again && self.has_row_times {
            self.partitions.hear(lane, time);
        }
        let identity = known_as(&topic.name);
        let met = match identity {
            Some(identity) => self.events.meet(identity, (lane, record.offset), time, is_again),
            None if self.is_first => Met::Unknown,
            None => Met::Other,
        };
        match met {
            // It may have been sent to another topic than its own.
            Met::Copy | Met::Unknown if is_again => self.report.resent += 1,
            Met::Copy => self.report.copies.add_record(topic, &record),
            Met::Unknown if self.is_in_time(record.time) => {
                self.strange.push((topic.clone(), record, identity.unwrap_or_default()));
            }
            Met::First | Met::Unknown | Met::Other => {}
        }
    }

    /// Whether the report lists this record as unknown, given that it matches no event under today's routes.
    pub(super) fn was_counted_as_unknown(
        &self,
        topic: &ComparedTopic,
        record: &TopicRecord,
    ) -> bool {
        let was_read = self.partitions.has(topic) && !self.nameless.contains(&topic.name);
        let is_ordinary = record.marks.iter().all(Option::is_none);
        was_read && is_ordinary && self.is_in_time(record.time)
    }

    /// Whether a record of this time has to have a row.
    fn is_in_time(&self, time: Option<i64>) -> bool {
        let Some(time) = time.map(|millis| Timestamp::from_micros(millis * 1000)) else {
            return true;
        };
        let until = self.wish.until.unwrap_or(self.began).min(self.began);
        self.wish.since.is_none_or(|since| time >= since) && time < until
    }

    /// The row may have been written before its record's time, or moved while the table was read.
    async fn ask_strange(&mut self) -> Result<(), Failure> {
        let strange = std::mem::take(&mut self.strange);
        let ids = strange.iter().filter_map(|(_, record, _)| record.id.as_deref());
        let ids = ids.map(|id| String::from_utf8_lossy(id).into_owned()).collect();
        let mut known = HashSet::new();
        for table in &self.tables {
            for row in table.with_ids(self.session, &self.notes, &ids).await? {
                if let Placed::At(place) = self.router.place(&row.event, &Transaction::default()) {
                    known.insert(identity_of(&place));
                }
            }
        }
        for (topic, record, identity) in strange {
            if !known.contains(&identity) {
                self.report.unknown.add_record(&topic, &record);
            }
        }
        Ok(())
    }
}
