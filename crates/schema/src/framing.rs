//! Defines the *framing* of a Kafka record: how it carries the ID of the schema that encodes its
//! key or value.
//!
//! The formats are those of Confluent's and Apicurio's schema registries. IDs are big-endian. The
//! relay supports only 32-bit IDs, so the first four bytes of an eight-byte ID are always zero.

use bytes::Bytes;

/// The zero byte that begins Apicurio's prefix, and the four high bytes of the ID.
const APICURIO_LEADING_ZEROS: [u8; 5] = [0; 5];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// A zero byte and a four-byte ID precede the data.
    Confluent,
    /// A zero byte and an eight-byte ID precede the data.
    Apicurio,
    /// A record header holds an eight-byte ID.
    ApicurioHeaders,
    /// The record carries no ID.
    None,
}

/// Which of Apicurio's two IDs identifies a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdType {
    /// The ID of one version of one subject.
    Global,
    /// The ID of the schema's text, which all versions with the same text share.
    Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordPart {
    Key,
    Value,
}

impl Framing {
    /// Returns the bytes that precede data with the schema `id`.
    pub fn prefix(self, id: u32) -> Bytes {
        match self {
            Self::Confluent => [&[0][..], &id.to_be_bytes()].concat().into(),
            Self::Apicurio => [&APICURIO_LEADING_ZEROS[..], &id.to_be_bytes()].concat().into(),
            Self::ApicurioHeaders | Self::None => Bytes::new(),
        }
    }

    /// Returns the values of the ID header and the encoding header, or `None` if this framing uses
    /// no headers. The encoding header tells consumers that the data is in Avro's binary
    /// encoding, and not its JSON encoding.
    pub fn header_values(self, id: u32) -> Option<[Bytes; 2]> {
        let id = Bytes::copy_from_slice(&u64::from(id).to_be_bytes());
        (self == Self::ApicurioHeaders).then_some([id, Bytes::from_static(b"BINARY")])
    }

    /// Splits a key or value into its schema ID, if this framing has one, and its Avro data.
    /// `id_header` is the value of the record's ID header. Returns `None` if the record does
    /// not have this framing.
    pub fn split<'a>(
        self,
        bytes: &'a [u8],
        id_header: Option<&[u8]>,
    ) -> Option<(Option<u32>, &'a [u8])> {
        let (id, data) = match self {
            Self::Confluent => bytes.strip_prefix(&[0])?.split_first_chunk()?,
            Self::Apicurio => bytes.strip_prefix(&APICURIO_LEADING_ZEROS)?.split_first_chunk()?,
            Self::ApicurioHeaders => {
                // The header holds the eight-byte ID, whose four high bytes must be zero.
                let low_id_bytes = id_header?.strip_prefix(&[0; 4])?;
                (low_id_bytes.first_chunk()?, bytes)
            }
            Self::None => return Some((None, bytes)),
        };
        Some((Some(u32::from_be_bytes(*id)), data))
    }
}

impl IdType {
    /// Returns the ID's name in Apicurio's API and headers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Global => "globalId",
            Self::Content => "contentId",
        }
    }
}

impl RecordPart {
    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    /// Returns the registry subject for this part of a topic's records: `TOPIC-key` or
    /// `TOPIC-value`.
    pub fn subject_of_topic(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }

    /// Returns the topic that `subject` belongs to, or `None` if the subject lacks this part's
    /// suffix.
    pub fn topic_of_subject(self, subject: &str) -> Option<&str> {
        subject.strip_suffix(self.name())?.strip_suffix('-')
    }

    /// Returns the names of Apicurio's ID header and encoding header.
    pub fn header_names(self, id_type: IdType) -> [String; 2] {
        [id_type.name(), "encoding"].map(|name| format!("apicurio.{}.{name}", self.name()))
    }
}
