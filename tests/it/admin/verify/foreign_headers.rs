//! Tests the commands that read a topic in which another producer has written a header whose name
//! is not UTF-8.

use std::ffi::CStr;
use std::ptr;

use rdkafka::ClientConfig;
use rdkafka::bindings::rd_kafka_header_add;
use rdkafka::message::OwnedHeaders;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::util::Timeout;
use tokio::task::block_in_place;

use super::history::History;
use super::{record_all_rows_as_processed, verify};
use crate::support::{Relay, Server, Topics, wait_until};

on_postgres!(a_header_name_that_is_not_utf8_stops_neither_verify_nor_trace);

async fn a_header_name_that_is_not_utf8_stops_neither_verify_nor_trace(server: Server) {
    let history = History::new(server, &["order"]).await;
    let History { database, topics } = &history;
    let settings = history.route_to("order");
    history.init(&settings);
    history.write_and_relay(&settings, 1..=1).await;
    block_in_place(|| produce_foreign_record(topics));
    history.write_and_relay(&settings, 2..=2).await;

    record_all_rows_as_processed(database).await;
    let (_, report) = verify(&settings, &[]);
    assert_eq!(report["events"], 2, "{report}");
    assert_eq!(report["missing"]["count"], 0, "{report}");

    // In a new topic, the foreign record gets the offset that the receipt of event 1 names.
    topics.delete("order").await;
    wait_until("the deletion", async || (!topics.exists("order")).then_some(())).await;
    topics.create("order", 1, 1, &[]).await;
    block_in_place(|| produce_foreign_record(topics));
    let id = database.event_id(1).await;
    let output = block_in_place(|| Relay::command(&settings, "trace", &[&id, "--record"]));
    let text = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap()).concat();
    assert!(text.contains("caf\u{fffd}"), "{text}");
}

fn produce_foreign_record(topics: &Topics) {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", topics.brokers()).create().unwrap();
    let topic = topics.name("order");
    let record = BaseRecord::to(&topic).key("other").payload("foreign");
    producer.send(record.headers(header_named(c"caf\xe9"))).unwrap();
    producer.flush(Timeout::Never).unwrap();
}

/// Returns a list of one header, whose value is null.
#[expect(unsafe_code, reason = "rdkafka accepts only UTF-8 names")]
fn header_named(name: &CStr) -> OwnedHeaders {
    let headers = OwnedHeaders::new();
    let list = ptr::from_ref(headers.as_borrowed()).cast_mut().cast();
    let up_to_nul = -1;
    // SAFETY: a `BorrowedHeaders` has the address of librdkafka's list, which copies the name.
    unsafe { rd_kafka_header_add(list, name.as_ptr(), up_to_nul, ptr::null(), 0) };
    headers
}
