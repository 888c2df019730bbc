//! Tests the pgoutput decoder with recorded streams and malformed messages.
//!
//! The streams were recorded with `pg_logical_slot_peek_binary_changes` on PostgreSQL 15 and 18.
//! Version 19 has the same format as 18. Each line is one message in hex. Each stream is one
//! transaction with an origin, a custom type and every kind of change.

use pgoutbox_primitives::lsn::Lsn;

use super::*;

const POSTGRESQL_15: &str = include_str!("../recorded/postgresql-15.hex");
const POSTGRESQL_18: &str = include_str!("../recorded/postgresql-18.hex");

/// 2026-01-02T03:04:05Z.
const COMMIT_TIME_MICROS: i64 = 1_767_323_045_000_000;
/// The OID of the recorded table.
const TABLE_OID: u32 = 0x400a;
/// The OID of the custom type `mood`.
const MOOD_TYPE_OID: u32 = 0x4006;
/// The bytes of an Insert, Update or Delete before its values: type, relation ID, tuple kind and
/// column count.
const ROW_HEADER_BYTES: usize = 8;

fn decode_hex(line: &str) -> Bytes {
    (0..line.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap())
        .collect()
}

fn raw_messages(stream: &str) -> Vec<Bytes> {
    stream.lines().map(decode_hex).collect()
}

fn decoded_messages(stream: &str) -> Vec<Message> {
    raw_messages(stream).into_iter().map(|line| Message::decode(line).unwrap()).collect()
}

/// Returns the message with the type byte `kind` from the recording of PostgreSQL 18.
fn recorded_message(kind: u8) -> Bytes {
    raw_messages(POSTGRESQL_18).into_iter().find(|message| message[0] == kind).unwrap()
}

fn column(name: &str, type_oid: u32) -> Column {
    Column { name: name.to_owned(), type_oid }
}

/// Returns the messages that both recordings have between Begin and Commit. `row` is the Insert's
/// unparsed row.
fn expected_changes(row: Bytes, commit_lsn: Lsn) -> Vec<Message> {
    vec![
        // This is the Origin message.
        Message::Other,
        Message::Type { id: MOOD_TYPE_OID, schema: "public".to_owned(), name: "mood".to_owned() },
        Message::Relation(Relation {
            id: TABLE_OID,
            schema: "shop".to_owned(),
            name: "outbox".to_owned(),
            // The built-in types are uuid (2950), text (25), varchar (1043) and jsonb (3802).
            columns: vec![
                column("id", 2950),
                column("aggregate_type", 25),
                column("aggregate_id", 25),
                column("event_type", 1043),
                column("payload", 3802),
                column("mood", MOOD_TYPE_OID),
            ],
        }),
        Message::Insert { relation_id: TABLE_OID, columns: 6, row },
        Message::Update { relation_id: TABLE_OID },
        Message::Delete { relation_id: TABLE_OID },
        Message::Truncate { relation_ids: vec![TABLE_OID] },
        Message::Logical(LogicalMessage {
            is_transactional: true,
            // A message's LSN is the end of its WAL record, which here is the start of the commit
            // record.
            lsn: commit_lsn,
            prefix: Bytes::from_static(b"pgoutbox"),
            content: Ok(Bytes::from_static(b"hello")),
        }),
    ]
}

/// Asserts that `stream` decodes to the expected transaction. The other arguments are what the
/// server assigned during the recording.
#[track_caller]
fn assert_decodes_recording(stream: &str, xid: u32, commit_lsn: &str, end_lsn: &str) {
    let commit_lsn: Lsn = commit_lsn.parse().unwrap();
    let insert = raw_messages(stream).into_iter().find(|message| message[0] == b'I').unwrap();
    let row = insert.slice(ROW_HEADER_BYTES..);
    let mut expected = vec![Message::Begin(Transaction {
        xid,
        commit_lsn,
        commit_time_micros: COMMIT_TIME_MICROS,
    })];
    expected.extend(expected_changes(row, commit_lsn));
    expected.push(Message::Commit { end_lsn: end_lsn.parse().unwrap() });
    assert_eq!(decoded_messages(stream), expected);
}

#[test]
fn a_stream_from_postgresql_15_is_decoded() {
    assert_decodes_recording(POSTGRESQL_15, 742, "0/196F2B0", "0/196F430");
}

#[test]
fn a_stream_from_postgresql_18_is_decoded() {
    assert_decodes_recording(POSTGRESQL_18, 769, "0/1B50E58", "0/1B50FD8");
}

#[test]
fn an_inserted_row_is_not_copied() {
    let insert = recorded_message(b'I');
    let Ok(Message::Insert { row, .. }) = Message::decode(insert.clone()) else { panic!() };
    assert!(insert.as_ptr_range().contains(&row.as_ptr()));
}

#[test]
fn a_message_truncated_anywhere_is_an_error() {
    for message in raw_messages(POSTGRESQL_18) {
        // The decoder does not parse the values of an Insert, Update or Delete, so only their
        // header is truncated.
        let checked_bytes =
            if b"IUD".contains(&message[0]) { ROW_HEADER_BYTES } else { message.len() };
        for length in 0..checked_bytes {
            assert!(Message::decode(message.slice(..length)).is_err(), "{message:?} {length}");
        }
    }
}

#[test]
fn bytes_after_a_message_are_an_error() {
    // These are Begin, Commit, Origin, Relation, Type, Truncate and Message. They have no row, so
    // they are parsed to their end.
    for kind in b"BCORYTM" {
        let mut message = recorded_message(*kind).to_vec();
        message.push(0);
        let decoded = Message::decode(message.into());
        assert!(matches!(decoded, Err(DecodeError::Trailing { bytes: 1, .. })), "{decoded:?}");
    }
}

#[test]
fn counts_and_lengths_are_checked_before_they_are_used() {
    let error = |bytes: &'static [u8]| Message::decode(Bytes::from_static(bytes)).unwrap_err();
    // This Truncate announces `i32::MAX` relations, and has one.
    assert_eq!(
        error(b"T\x7f\xff\xff\xff\0\0\0\0\x01"),
        DecodeError::Truncated { message: "Truncate", field: "relation ids" }
    );
    assert_eq!(
        error(b"T\xff\xff\xff\xff\0"),
        DecodeError::Negative { message: "Truncate", field: "relation count", value: -1 }
    );
    // This Relation announces 65,535 columns, and has none.
    assert_eq!(
        error(b"R\0\0\0\x01a\0b\0d\xff\xff"),
        DecodeError::Truncated { message: "Relation", field: "columns" }
    );
    // This logical message announces `i32::MAX` bytes, and has one.
    assert_eq!(
        error(b"M\0\0\0\0\0\0\0\0\x01p\0\x7f\xff\xff\xffx"),
        DecodeError::Truncated { message: "Message", field: "content" }
    );
    // This Insert announces two values, and has one.
    assert_eq!(
        error(b"I\0\0\0\x01N\0\x02n"),
        DecodeError::Truncated { message: "Insert", field: "row" }
    );
}

#[test]
fn a_name_in_another_encoding_is_an_error() {
    let decoded = Message::decode(Bytes::from_static(b"Y\0\0\0\x01public\0m\xff\0"));
    assert_eq!(decoded, Err(DecodeError::NotUtf8 { message: "Type", field: "name" }));
}

#[test]
fn a_missing_or_unknown_kind_byte_is_an_error() {
    let error = |bytes: &'static [u8]| Message::decode(Bytes::from_static(bytes)).unwrap_err();
    assert_eq!(error(b""), DecodeError::Empty);
    // `b` is Begin Prepare, which only protocol 3 has.
    assert_eq!(error(b"b"), DecodeError::Kind(b'b'));
    assert_eq!(
        error(b"I\0\0\0\x01K\0\0"),
        DecodeError::Unexpected { message: "Insert", field: "row kind", byte: b'K' }
    );
}
