//! Streams recorded with `pg_logical_slot_peek_binary_changes` on PostgreSQL 15 and 18 (19 says the same), one
//! message a line: a transaction with an origin, a type of its own, and each kind of change.

use super::*;
use crate::primitives::lsn::Lsn;

const POSTGRESQL_15: &str = include_str!("../recorded/postgresql-15.hex");
const POSTGRESQL_18: &str = include_str!("../recorded/postgresql-18.hex");

/// 2026-01-02T03:04:05Z.
const COMMIT_TIME_MICROS: i64 = 1_767_323_045_000_000;

fn bytes(line: &str) -> Bytes {
    (0..line.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap())
        .collect()
}

fn recorded(stream: &str) -> Vec<Bytes> {
    stream.lines().map(bytes).collect()
}

fn decoded(stream: &str) -> Vec<Message> {
    recorded(stream).into_iter().map(|line| Message::decode(line).unwrap()).collect()
}

/// The recorded message of this kind, on the newest server.
fn recorded_kind(kind: u8) -> Bytes {
    recorded(POSTGRESQL_18).into_iter().find(|message| message[0] == kind).unwrap()
}

fn column(name: &str, type_oid: u32) -> Column {
    Column { name: name.to_owned(), type_oid }
}

/// What both servers say between Begin and Commit, the Insert's row apart.
fn expected_changes(row: Bytes, commit_lsn: Lsn) -> Vec<Message> {
    vec![
        // From where it was replicated.
        Message::Other,
        Message::Type { id: 0x4006, schema: "public".to_owned(), name: "mood".to_owned() },
        Message::Relation(Relation {
            id: 0x400a,
            schema: "shop".to_owned(),
            name: "outbox".to_owned(),
            columns: vec![
                column("id", 2950),
                column("aggregate_type", 25),
                column("aggregate_id", 25),
                column("event_type", 1043),
                column("payload", 3802),
                column("mood", 0x4006),
            ],
        }),
        Message::Insert { relation_id: 0x400a, columns: 6, row },
        Message::Update { relation_id: 0x400a },
        Message::Delete { relation_id: 0x400a },
        Message::Truncate { relation_ids: vec![0x400a] },
        Message::Logical(LogicalMessage {
            is_transactional: true,
            // Its end, where the commit's record begins.
            lsn: commit_lsn,
            prefix: Bytes::from_static(b"pgoutbox"),
            content: Ok(Bytes::from_static(b"hello")),
        }),
    ]
}

#[track_caller]
fn check_recorded(stream: &str, xid: u32, commit_lsn: &str, end_lsn: &str) {
    let commit_lsn: Lsn = commit_lsn.parse().unwrap();
    let row = recorded(stream).into_iter().find(|message| message[0] == b'I').unwrap().slice(8..);
    let mut expected = vec![Message::Begin(Transaction {
        xid,
        commit_lsn,
        commit_time_micros: COMMIT_TIME_MICROS,
    })];
    expected.extend(expected_changes(row, commit_lsn));
    expected.push(Message::Commit { end_lsn: end_lsn.parse().unwrap() });
    assert_eq!(decoded(stream), expected);
}

#[test]
fn the_oldest_server_is_understood() {
    check_recorded(POSTGRESQL_15, 742, "0/196F2B0", "0/196F430");
}

#[test]
fn the_newest_server_is_understood() {
    check_recorded(POSTGRESQL_18, 769, "0/1B50E58", "0/1B50FD8");
}

#[test]
fn a_row_is_a_slice_of_what_was_read() {
    let insert = recorded_kind(b'I');
    let Ok(Message::Insert { row, .. }) = Message::decode(insert.clone()) else { panic!() };
    assert!(insert.as_ptr_range().contains(&row.as_ptr()));
}

#[test]
fn a_message_cut_anywhere_is_an_error() {
    for message in recorded(POSTGRESQL_18) {
        // Row images are the caller's to check: what decides here is their frame.
        let least = if b"IUD".contains(&message[0]) { 8 } else { message.len() };
        for length in 0..least {
            assert!(Message::decode(message.slice(..length)).is_err(), "{message:?} {length}");
        }
    }
}

#[test]
fn bytes_after_a_message_are_an_error() {
    for kind in b"BCORYTM" {
        let mut message = recorded_kind(*kind).to_vec();
        message.push(0);
        let decoded = Message::decode(message.into());
        assert!(matches!(decoded, Err(DecodeError::Trailing { bytes: 1, .. })), "{decoded:?}");
    }
}

#[test]
fn counts_and_lengths_are_checked_before_they_are_used() {
    let error = |bytes: &'static [u8]| Message::decode(Bytes::from_static(bytes)).unwrap_err();
    assert_eq!(
        error(b"T\x7f\xff\xff\xff\0\0\0\0\x01"),
        DecodeError::Truncated { message: "Truncate", field: "relation ids" }
    );
    assert_eq!(
        error(b"T\xff\xff\xff\xff\0"),
        DecodeError::Negative { message: "Truncate", field: "relation count", value: -1 }
    );
    assert_eq!(
        error(b"R\0\0\0\x01a\0b\0d\xff\xff"),
        DecodeError::Truncated { message: "Relation", field: "columns" }
    );
    assert_eq!(
        error(b"M\0\0\0\0\0\0\0\0\x01p\0\x7f\xff\xff\xffx"),
        DecodeError::Truncated { message: "Message", field: "content" }
    );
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
fn what_protocol_1_does_not_have_is_an_error() {
    let error = |bytes: &'static [u8]| Message::decode(Bytes::from_static(bytes)).unwrap_err();
    assert_eq!(error(b""), DecodeError::Empty);
    // Begin Prepare, of protocol 3.
    assert_eq!(error(b"b"), DecodeError::Kind(b'b'));
    assert_eq!(
        error(b"I\0\0\0\x01K\0\0"),
        DecodeError::Unexpected { message: "Insert", field: "row kind", byte: b'K' }
    );
}
