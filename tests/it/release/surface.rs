//! Tests the public surface, which is the names that users' scripts, configurations and dashboards
//! depend on.
//!
//! The lists in `tests/surface` are a snapshot of today's names, so that none changes by accident.
//! Each test compares one list with what the program does, and fails if an entry has disappeared or
//! a new one is not listed.
//!
//! `list` has the helpers that read and compare the lists. The other modules cover commands and
//! flags (`cli`), configuration keys (`yaml`), HTTP routes (`http`), fields of JSON output
//! (`json`), and metrics and alert rules (`monitoring`).
//!
//! `read_list` loads a list as `Entries`, a set of lines, and `assert_matches_list` compares a list
//! with the observed entries. `regex_captures` returns the first capture group of each match.
//! `member_paths` returns the path of each field in a JSON document, with a given prefix before it.

pub(super) mod list;
mod cli;
mod yaml;
mod http;
mod json;
mod monitoring;
