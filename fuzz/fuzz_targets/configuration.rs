//! Fuzzes the configuration parser. No secret may leak, and a printed configuration must parse to
//! the same result.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_config::fuzz::configuration(bytes));
