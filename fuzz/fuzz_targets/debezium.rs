//! Fuzzes the import of a Debezium connector's configuration. The import must either fail, or
//! produce valid YAML that does not contain the database password.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_admin_import::fuzz::debezium(bytes));
