//! Tests the stored form of receipts: the digests that identify an event, and the batches that hold
//! them.
//!
//! A *disposition* is an outcome with the details that many receipts share, such as the route that
//! dropped the events. A `ReceiptKey` has digests of an event's ID and of its creation time, if
//! known, which tells reused IDs apart.

use proptest::prelude::*;

use super::*;

fn time(micros: i64) -> Timestamp {
    Timestamp::from_micros(micros)
}

#[test]
fn the_stored_digests_never_change() {
    // The ID and the creation time are arbitrary. If their digests changed, the receipts of earlier
    // releases would no longer be found.
    let key = ReceiptKey::new(b"order-17", Some(time(1_796_029_500_000_250)));
    insta::assert_snapshot!(format!("{:02x?}", key.to_bytes()), @"[d8, ea, 63, 69, 55, f0, 1e, 5c, c7, 15]");
}

#[test]
fn a_batch_that_is_extended_back_keeps_its_receipts() {
    let delivered = Disposition::new(FinalOutcome::Delivered, None, None);
    let mut receipts = Receipts::default();
    for (id, settled_at) in [(b"1", time(9_000_500)), (b"2", time(9_250_500))] {
        let key = ReceiptKey::new(id, None);
        receipts.add_key(("public", "outbox"), key, None, &delivered, settled_at);
    }
    let mut batch = receipts.into_batches().pop().unwrap();
    let before: Vec<_> = batch.receipts().collect();

    batch.extend_back_to(time(1_000_000));
    assert_eq!(batch.settled_from, time(1_000_500));
    assert_eq!(batch.receipts().collect::<Vec<_>>(), before);
}

#[test]
fn a_reused_id_matches_only_without_a_creation_time() {
    let [first, second, unknown] =
        [Some(time(1)), Some(time(2)), None].map(|at| ReceiptKey::new(b"7", at));
    assert!(!first.matches(second));
    assert!(first.matches(unknown) && unknown.matches(second));
    assert!(!unknown.matches(ReceiptKey::new(b"8", None)));
    // Trailing spaces are ignored, because a `char(n)` column adds them.
    assert_eq!(unknown, ReceiptKey::new(b"7  ", None));
}

#[test]
fn a_batch_has_one_table_and_a_bounded_size() {
    let mut receipts = Receipts::default();
    // Only the tables matter here. The outcome, the ID and the times are arbitrary, and optional
    // details are left out.
    let accepted =
        Disposition::new(FinalOutcome::Accepted, /* by */ None, /* reason */ None);
    let created = None;
    let settled_at = time(0);
    // The first batch of table `a` is filled, so that the table's last receipt needs a new one.
    for table in std::iter::repeat_n("a", MAX_BATCH_EVENTS).chain(["b", "a"]) {
        receipts.add_key(
            ("public", table),
            ReceiptKey::new(b"1", created),
            created,
            &accepted,
            settled_at,
        );
    }
    let sizes: Vec<_> =
        receipts.batches().iter().map(|it| (&*it.table, it.receipts().count())).collect();
    assert_eq!(sizes, [("a", MAX_BATCH_EVENTS), ("b", 1), ("a", 1)]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn receipts_read_back_as_written(entries in prop::collection::vec(any::<(u8, u32, Option<(u32, u64)>)>(), 1..50)) {
        let mut receipts = Receipts::default();
        let settled_from = time(0);
        let batch = receipts.open_batch("public", "outbox", settled_from);
        // An entry is an event ID, a time in ms, and an optional Kafka partition and offset. The
        // IDs are spread over three routes, so that the batch has several dispositions and receipts
        // share them.
        let receipt = |(id, millis, record): (u8, u32, Option<(u32, u64)>)| Receipt {
            key: ReceiptKey::new(&[id], Some(time(millis.into()))),
            disposition: Disposition::new(FinalOutcome::Dropped, Some(format!("route {}", id % 3)), /* reason */ None),
            at: time(i64::from(millis) * 1000),
            record: record.map(|(partition, offset)| RecordOffset { partition, offset }),
        };
        let written: Vec<_> = entries.into_iter().map(receipt).collect();
        // `created` only extends the batch's range of creation times, which is not part of a
        // decoded receipt.
        let created = None;
        for receipt in &written {
            receipts.push(batch, receipt.key, created, &receipt.disposition, receipt.at, receipt.record);
        }
        prop_assert_eq!(receipts.batches()[0].receipts().collect::<Vec<_>>(), written);
    }
}
