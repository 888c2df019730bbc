//! Defines the record that the sink writes for an event. Sending it, predicting its size and
//! recognizing it in a partition all start from here, so that they cannot disagree.

use pgoutbox_routing::{Headers, RoutedEvent};
use pgoutbox_sink::DeliveryId;
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::BaseRecord;

use super::producer::Producer;
use super::retention::RecordTime;
use super::{error, size};

#[derive(Clone, Copy, Debug)]
pub(super) struct OutgoingRecord<'a> {
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    /// With `None`, librdkafka uses the current time.
    pub(super) timestamp_ms: Option<i64>,
    event_headers: &'a Headers,
    time_header: Option<(&'static str, &'a [u8])>,
}

impl<'a> OutgoingRecord<'a> {
    pub(super) fn new(event: &'a RoutedEvent, time: &'a RecordTime) -> Self {
        Self {
            key: event.key.as_deref(),
            value: event.value.as_deref(),
            timestamp_ms: time.timestamp_ms,
            event_headers: &event.headers,
            time_header: time.header(),
        }
    }

    /// Iterates over the name and nullable value of each header, in order.
    pub(super) fn headers(self) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
        let own = self.event_headers.iter().map(|(name, value)| (name, value.map(|it| &**it)));
        own.chain(self.time_header.map(|(name, value)| (name, Some(value))))
    }

    /// Returns the size in bytes of a batch that holds only this record.
    pub(super) fn size(self) -> usize {
        let length = |bytes: Option<&[u8]>| bytes.map(<[u8]>::len);
        let headers = self.headers().map(|(name, value)| (name.len(), length(value)));
        size::batch_of_one(length(self.key), length(self.value), headers)
    }

    /// Passes the record to librdkafka. Its delivery report will carry `id`.
    pub(super) fn send(
        self,
        producer: &Producer,
        id: DeliveryId,
        topic: &str,
        partition: u32,
    ) -> Result<(), Code> {
        let record = BaseRecord {
            topic,
            partition: Some(i32::try_from(partition).unwrap_or(i32::MAX)),
            payload: self.value,
            key: self.key,
            timestamp: self.timestamp_ms,
            headers: self.native_headers(),
            #[expect(clippy::cast_possible_truncation, reason = "ids count up from 0")]
            delivery_opaque: id.0 as usize,
        };
        producer.send(record).map_err(|(error, _)| error::code(&error))
    }

    fn native_headers(self) -> Option<OwnedHeaders> {
        let count = self.event_headers.values.len() + usize::from(self.time_header.is_some());
        if count == 0 {
            return None;
        }
        let mut headers = OwnedHeaders::new_with_capacity(count);
        for (key, value) in self.headers() {
            headers = headers.insert(Header { key, value });
        }
        Some(headers)
    }
}
