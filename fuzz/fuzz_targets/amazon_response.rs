//! Fuzzes the parsers of the responses of SQS and SNS.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_sink_amazon::fuzz::amazon_response(bytes));
