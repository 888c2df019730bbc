//! Fuzzes the decoding of pgoutput messages and the routing of the resulting events, neither of
//! which may panic.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres::fuzz::pgoutput(bytes));
