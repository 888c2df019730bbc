//! Fuzzes the templates of a route's topic, key, headers and value. Any JSON that they produce must
//! be valid.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres::fuzz::template(bytes));
