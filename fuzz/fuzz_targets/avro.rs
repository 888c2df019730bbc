#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox::internals::fuzz::avro(bytes));
