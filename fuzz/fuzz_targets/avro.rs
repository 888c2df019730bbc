//! Fuzzes the Avro decoder, and the encoder of JSON payloads. Neither may panic, and whatever is
//! encoded must be decodable.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_schema::fuzz::avro(bytes));
