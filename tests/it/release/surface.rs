//! Tests the public surface, which is the names that users' scripts, configurations and dashboards
//! depend on.
//!
//! The lists in `tests/surface` are a snapshot of today's names, so that none changes by accident.
//! Each test compares one list with what the program does, and fails if an entry has disappeared or
//! a new one is not listed.
//!
//! The modules cover commands and flags (`cli`), configuration keys (`yaml`), HTTP routes (`http`)
//! and fields of JSON output (`json`). `tests/components` covers the metrics and alert rules.
//!
//! `read_list` loads a list as `Entries`, a set of lines, and `assert_matches_list` compares a list
//! with the observed entries. `regex_captures` returns the first capture group of each match.
//! `member_paths` returns the path of each field in a JSON document, with a given prefix before it.

mod cli;
mod yaml;
mod http;
mod json;
