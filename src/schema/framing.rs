//! How a record identifies the schema of its key or value.

use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// A zero byte and a four-byte ID.
    Confluent,
    /// A zero byte and an eight-byte ID.
    Apicurio,
    /// An eight-byte ID in a header.
    ApicurioHeaders,
    None,
}

/// Apicurio numbers both versions and distinct contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdType {
    Global,
    Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordPart {
    Key,
    Value,
}

impl Framing {
    pub fn prefix(self, id: u32) -> Bytes {
        match self {
            Self::Confluent => [&[0][..], &id.to_be_bytes()].concat().into(),
            Self::Apicurio => [&[0; 5][..], &id.to_be_bytes()].concat().into(),
            Self::ApicurioHeaders | Self::None => Bytes::new(),
        }
    }

    /// The values for [`RecordPart::header_names`].
    pub fn header_values(self, id: u32) -> Option<[Bytes; 2]> {
        let id = Bytes::copy_from_slice(&u64::from(id).to_be_bytes());
        (self == Self::ApicurioHeaders).then_some([id, Bytes::from_static(b"BINARY")])
    }

    /// The schema ID and the Avro data. `None` if the record has another framing.
    pub fn split<'a>(
        self,
        bytes: &'a [u8],
        id_header: Option<&[u8]>,
    ) -> Option<(Option<u32>, &'a [u8])> {
        let (id, data) = match self {
            Self::Confluent => bytes.strip_prefix(&[0])?.split_first_chunk()?,
            Self::Apicurio => bytes.strip_prefix(&[0; 5])?.split_first_chunk()?,
            Self::ApicurioHeaders => (id_header?.strip_prefix(&[0; 4])?.first_chunk()?, bytes),
            Self::None => return Some((None, bytes)),
        };
        Some((Some(u32::from_be_bytes(*id)), data))
    }
}

impl IdType {
    /// As Apicurio's API and headers spell it.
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

    /// The topic's subject for this part.
    pub fn subject(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }

    pub fn topic(self, subject: &str) -> Option<&str> {
        subject.strip_suffix(self.name())?.strip_suffix('-')
    }

    /// Apicurio's headers for the ID and the encoding.
    pub fn header_names(self, id_type: IdType) -> [String; 2] {
        [id_type.name(), "encoding"].map(|name| format!("apicurio.{}.{name}", self.name()))
    }
}
