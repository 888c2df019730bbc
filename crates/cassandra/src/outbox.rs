//! Describes the Cassandra outbox table for the rest of the backend: it builds the queries, and
//! converts rows to events.
//!
//! An event has the same form as one from PostgreSQL: a tuple of values, whose columns have type
//! OIDs. Its headers are a single value, a list of names and values that [`pairs`] encodes in the
//! wire format of a CQL map.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use pgoutbox_config::{CassandraConfig, ReadConsistency};
use pgoutbox_outbox::{Column, OutboxEvent, Shape, Tuple, Value, pairs, types};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde_json::value::RawValue;
use tokio::sync::Mutex;

use super::client::{Cells, Client, Consistency, Query, TableName, identifier};
use super::inventory::Inventory;
use super::offset::{Offset, OffsetOrder, uuid_text};
use super::schema::{self, TypeFamily};

// These are the indexes of the cells that `Projection::Rows` selects. The offset is at index 0.
const KEY_INDEX: usize = 1;
const VALUE_INDEX: usize = 2;
const VERSION_INDEX: usize = 3;
const HEADERS_INDEX: usize = 4;

/// The outbox table, with the client that reads it.
#[derive(Debug)]
pub struct Outbox {
    pub client: Client,
    pub config: CassandraConfig,
    pub name: TableName,
    /// The configured consistency level for reads.
    pub consistency: Consistency,
    /// The CQL condition that selects one bucket. Its parameters are the topic, the partition and
    /// the bucket name.
    pub bucket_condition: String,
    /// The CQL expression for a bucket's token, the hash of its partition key by which Cassandra
    /// orders partitions.
    pub token: String,
    /// The type of the bucket column.
    pub bucket_kind: TypeFamily,
    /// How the offset column sorts, which differs between `uuid` and `timeuuid`.
    pub offset_order: OffsetOrder,
    /// The cached list of the minutes that have rows, which all scans share. It is `None` until a
    /// scan needs it.
    pub inventory: Mutex<Option<Arc<Inventory>>>,
    select_offsets: Arc<str>,
    select_rows: Arc<str>,
    key_kind: TypeFamily,
    /// The type of the payload version column, if one is configured.
    version_kind: Option<TypeFamily>,
    /// The type of the headers column, if one is configured.
    headers_kind: Option<TypeFamily>,
    shape: Arc<Shape>,
}

/// Identifies a bucket within its topic.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub partition: i64,
    pub name: String,
    /// Whether the bucket is read for its stray rows.
    pub is_stray: bool,
}

#[derive(Clone, Debug)]
pub struct Row {
    pub id: RowId,
    pub bucket: Arc<Bucket>,
    pub cells: Cells,
}

/// Identifies a row within its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowId {
    pub offset: Offset,
    pub partition: u32,
}

/// Which columns a query selects: only the offset, or everything that an event needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Projection {
    Offsets,
    Rows,
}

impl RowId {
    /// Creates the ID from the low 32 bits of `partition`. Only a stray row's partition can be
    /// negative or larger.
    pub fn new(offset: Offset, partition: i64) -> Self {
        Self {
            offset,
            partition: u32::try_from(partition & i64::from(u32::MAX)).unwrap_or_default(),
        }
    }
}

impl Outbox {
    /// Reads the table's schema and builds its queries. Fails if the table does not match the
    /// configuration.
    #[boxed]
    pub async fn describe(client: Client, config: &CassandraConfig) -> Result<Arc<Self>, Failure> {
        let spec = schema::outbox(config);
        let names = &config.columns;
        let table = spec.require(&client).await?;

        let [topic, partition, bucket, offset, key, value] = [
            &names.topic,
            &names.partition,
            &names.bucket,
            &names.offset,
            &names.key,
            &names.value,
        ]
        .map(|name| identifier(name));
        // The offset is selected in place of an optional column that is absent, so that the others
        // keep their indexes.
        let [version, headers] = [&names.version, &names.headers]
            .map(|name| name.as_deref().map_or(offset.clone(), identifier));
        let in_bucket = format!("{topic} = ? AND {partition} = ? AND {bucket} = ?");
        let select = |columns: &str| {
            format!(
                "SELECT {columns} FROM {} WHERE {in_bucket} AND {offset} > ? AND {offset} <= ? ORDER BY {offset} ASC LIMIT ?",
                spec.name.cql()
            )
            .into()
        };

        let kind = |name: &Option<String>| name.as_ref().map(|name| table.kind(name));
        Ok(Arc::new(Self {
            client,
            config: config.clone(),
            consistency: match config.consistency {
                ReadConsistency::EachQuorum => Consistency::EachQuorum,
                ReadConsistency::Quorum => Consistency::Quorum,
                ReadConsistency::LocalQuorum => Consistency::LocalQuorum,
                ReadConsistency::All => Consistency::All,
            },
            token: format!("token({})", table.partition_key.join(", ")),
            bucket_kind: table.kind(&names.bucket),
            offset_order: if table.kind(&names.offset) == TypeFamily::Uuid {
                OffsetOrder::Uuid
            } else {
                OffsetOrder::TimeUuid
            },
            inventory: Mutex::default(),
            select_offsets: select(&offset),
            select_rows: select(&format!("{offset}, {key}, {value}, {version}, {headers}")),
            key_kind: table.kind(&names.key),
            version_kind: kind(&names.version),
            headers_kind: kind(&names.headers),
            // `event_table` maps the roles to the event's columns. The lenient resolution accepts a
            // role without a column.
            shape: Arc::new(Shape::resolve_lenient(
                &config.event_table,
                event_columns(table.kind(&names.value), kind(&names.version)),
            )),
            bucket_condition: in_bucket,
            name: spec.name,
        }))
    }

    pub fn shape(&self) -> &Arc<Shape> {
        &self.shape
    }

    /// Returns the partitions of the configured shard.
    pub fn own_partitions(&self) -> Vec<u32> {
        (0..self.config.partitions).filter(|it| self.config.shard().owns_partition(*it)).collect()
    }

    /// Builds the query for a bucket's first `limit` rows after `after` and up to `until`.
    pub fn select(
        &self,
        projection: Projection,
        topic: &str,
        bucket: &Bucket,
        (after, until): (Offset, Offset),
        limit: usize,
    ) -> Query {
        let text =
            if projection == Projection::Rows { &self.select_rows } else { &self.select_offsets };
        let limit = u32::try_from(limit).unwrap_or(1);
        Query::new(
            Arc::clone(text),
            [
                topic.into(),
                bucket.partition.into(),
                (*bucket.name).into(),
                self.offset_order.convert(after).into(),
                self.offset_order.convert(until).into(),
                limit.into(),
            ],
        )
    }

    /// Decodes the offset in the cell at `index`. Returns `None` unless the cell has a time-based
    /// UUID.
    pub fn offset(&self, cells: &Cells, index: usize) -> Option<Offset> {
        cells.offset(index).map(|offset| self.offset_order.convert(offset))
    }

    /// Returns the message key of a row that was read with [`Projection::Rows`].
    pub fn key<'a>(&self, row: &'a Row) -> Option<Cow<'a, [u8]>> {
        cell_text(&row.cells, KEY_INDEX, self.key_kind)
    }

    /// Converts a row that was read with [`Projection::Rows`] to an event. `added_headers` are
    /// headers that the relay adds to the row's own, as a list of names and values in the
    /// encoding of [`pairs`].
    pub fn event(&self, topic: &str, row: &Row, added_headers: Option<&[u8]>) -> OutboxEvent {
        let Row { id, bucket, cells } = row;
        let key = self.key(row);
        let value = cells.bytes(VALUE_INDEX);
        let version = self.version_kind.and_then(|kind| cell_text(cells, VERSION_INDEX, kind));
        // A defect is a reason why the row cannot be delivered. It travels with the event, in a
        // column of its own.
        let (headers, defect) = match self.headers(cells) {
            Err(raw) => {
                // Preserve the invalid content as a single header.
                let raw = pairs::encode(&[("raw", Some(raw))]);
                (Some(Cow::Owned(raw)), Some("its headers are not a JSON object"))
            }
            Ok(headers) if key.is_none() && value.is_none() => {
                (headers, Some("it has neither a key nor a value, as after the expiry of a TTL"))
            }
            Ok(headers) => (headers, None),
        };

        let partition = bucket.partition.to_string();
        let offset = uuid_text(self.offset_order.convert(id.offset).to_bytes());
        // The values are in the order of `event_columns`.
        let values = [
            Some(&offset[..]),
            Some(topic.as_bytes()),
            Some(partition.as_bytes()),
            Some(bucket.name.as_bytes()),
            key.as_deref(),
            value,
            version.as_deref(),
            headers.as_deref(),
            added_headers,
            defect.map(str::as_bytes),
        ];

        // A tuple takes one tag byte per value, and four more for the length of a value that is not
        // null.
        let size = values.iter().map(|value| value.map_or(1, |value| value.len() + 5)).sum();
        let tuple = Tuple::with_buffer(
            BytesMut::with_capacity(size),
            values.map(|it| it.map_or(Value::Null, Value::Text)),
        );
        OutboxEvent { shape: Arc::clone(&self.shape), tuple }
    }

    /// Returns the row's headers in the encoding of [`pairs`], which a CQL map already has. If the
    /// column holds invalid JSON, the error is its raw content.
    fn headers<'a>(&self, cells: &'a Cells) -> Result<Option<Cow<'a, [u8]>>, &'a [u8]> {
        match self.headers_kind.zip(cells.bytes(HEADERS_INDEX)) {
            None | Some((_, [])) => Ok(None),
            Some((TypeFamily::Map, map)) => Ok(Some(Cow::Borrowed(map))),
            Some((_, json)) => json_headers(json).map(|pairs| Some(Cow::Owned(pairs))).ok_or(json),
        }
    }
}

/// Returns the topic and the ID of the row that an event came from. The offset is the column's
/// UUID, without [`OffsetOrder::convert`] applied.
pub fn origin(event: &OutboxEvent) -> Option<(String, RowId)> {
    let text = |name| match event.tuple.value(event.shape.column_index(name)?)? {
        Value::Text(text) => std::str::from_utf8(text).ok(),
        _ => None,
    };
    let id = RowId::new(text("offset")?.parse().ok()?, text("partition_id")?.parse().ok()?);
    Some((text("topic")?.to_owned(), id))
}

/// Returns the columns of every event, given the types of the table's value and payload version
/// columns. The two columns that start with `@` do not come from the table: they hold the headers
/// that the relay adds, and the reason why a row is undeliverable.
fn event_columns(value: TypeFamily, version: Option<TypeFamily>) -> Vec<Column> {
    let columns = [
        ("offset", types::UUID),
        ("topic", types::TEXT),
        ("partition_id", types::INT4),
        ("bucket", types::TEXT),
        ("key", types::TEXT),
        ("value", if value == TypeFamily::Blob { types::BYTES } else { types::TEXT }),
        (
            "payload_version",
            if version == Some(TypeFamily::Integer) { types::INT8 } else { types::TEXT },
        ),
        ("headers", types::PAIRS),
        ("@headers", types::SOURCE_HEADERS),
        ("@defect", types::DEFECT),
    ];
    columns.map(|(name, type_oid)| Column { name: name.to_owned(), type_oid }).into()
}

/// Returns a cell's content, with numbers and UUIDs formatted as text and everything else
/// unchanged. `None` is null.
pub fn cell_text(cells: &Cells, index: usize, kind: TypeFamily) -> Option<Cow<'_, [u8]>> {
    let bytes = cells.bytes(index)?;
    Some(match (kind, cells.int(index), bytes.try_into()) {
        (TypeFamily::Integer | TypeFamily::Timestamp, Some(number), _) => {
            Cow::Owned(number.to_string().into())
        }
        (TypeFamily::Uuid | TypeFamily::TimeUuid, _, Ok(uuid)) => {
            Cow::Owned(uuid_text(uuid).into())
        }
        _ => Cow::Borrowed(bytes),
    })
}

/// Converts a JSON object to headers in the encoding of [`pairs`], by the rules of the route
/// setting `headers_from`: a string gives its text, `null` gives a null header, and any other value
/// gives its JSON.
///
/// Returns `None` unless `json` is an object or `null`.
fn json_headers(json: &[u8]) -> Option<Vec<u8>> {
    let members: Option<BTreeMap<String, &RawValue>> = serde_json::from_slice(json).ok()?;
    let value = |json: &RawValue| {
        serde_json::from_str::<Option<String>>(json.get())
            .unwrap_or_else(|_| Some(json.get().to_owned()))
    };
    let members: Vec<_> =
        members.iter().flatten().map(|(name, json)| (name, value(json))).collect();
    let members =
        members.iter().map(|(name, value)| (name.as_str(), value.as_deref().map(str::as_bytes)));
    Some(pairs::encode(&members.collect::<Vec<_>>()))
}
