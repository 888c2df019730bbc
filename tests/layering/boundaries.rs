//! Checks that each layer is free of what the architecture forbids there, such as a clock
//! in the core.
//!
//! A *rule* is a function that takes a tokenized source file and returns a message for each
//! violation. A *pattern* is a sequence of tokens, separated by spaces.

use super::assert_no_violations;
use super::source::{ALL_SOURCES, PRODUCTION_SOURCES, Source, is_within, library_of};

/// Third-party crates, and the only modules that may use them. One that is reserved for whole
/// crates of ours needs no entry, because only their manifests list it.
const CRATE_OWNERS: [(&str, &[&str]); 14] = [
    ("apache_avro", &["schema/avro"]),
    ("jsonschema", &["schema/json", "config/json_schema"]),
    ("opentelemetry", &["net/otlp"]),
    ("opentelemetry_otlp", &["net/otlp"]),
    ("prometheus", &["primitives/metrics", "service/status", "service/http"]),
    ("scylla", &["cassandra/client", "cassandra/offset"]),
    ("reqwest", &["net/http_client", "net/aws/connector", "sink/http", "sink/amazon/transport"]),
    ("aws_config", &["net/aws"]),
    ("aws_credential_types", &["net/aws"]),
    ("aws_runtime", &["net/aws"]),
    ("aws_sigv4", &["net/aws"]),
    ("aws_smithy_runtime_api", &["net/aws"]),
    ("aws_smithy_types", &["net/aws"]),
    ("aws_smithy_xml", &["sink/amazon/xml"]),
];

const CONSOLE_PATTERNS: [&str; 9] = [
    "print !",
    "println !",
    "eprint !",
    "eprintln !",
    "dbg !",
    "stdin (",
    "stdout (",
    "stderr (",
    "IsTerminal",
];

const SQL_COMMANDS: [&str; 14] = [
    "SELECT", "INSERT", "UPDATE", "DELETE", "WITH", "CREATE", "ALTER", "DROP", "GRANT", "SET",
    "SHOW", "DO", "BEGIN", "COMMIT",
];

/// Reports each token for whose index `is_banned` returns true. A string literal is a single token,
/// which includes its quotes.
fn find_tokens(source: &Source, is_banned: impl Fn(usize) -> bool) -> Vec<String> {
    let banned = (0..source.tokens.len()).filter(|index| is_banned(*index));
    banned.map(|index| source.violation(index, source.token_text(index))).collect()
}

fn find_patterns(source: &Source, banned: &[&str]) -> Vec<String> {
    find_tokens(source, |index| banned.iter().any(|pattern| source.matches(index, pattern)))
}

/// Reports each path that lies within a `banned` module, unless it also lies within an `allowed`
/// one.
fn find_paths(source: &Source, banned: &[&str], allowed: &[&str]) -> Vec<String> {
    let is_in = |path: &str, list: &[&str]| list.iter().any(|module| is_within(path, module));
    let mut found = source.paths();
    found.retain(|(_, path)| is_in(path, banned) && !is_in(path, allowed));
    found.iter().map(|(index, path)| source.violation(*index, &path.replace('/', "::"))).collect()
}

/// Reports identifiers that are specific to PostgreSQL. String literals are exempt, because log
/// field names and messages are public interfaces.
fn postgres_names(source: &Source) -> Vec<String> {
    find_tokens(source, |index| {
        let name = source.token_text(index);
        let has_word = name.split('_').any(|it| ["lsn", "LSN", "postgres"].contains(&it));
        let is_string_literal = name.contains('"');
        !is_string_literal && (has_word || name.contains("Lsn") || name == "SqlSession")
    })
}

/// Reports async code, clocks, I/O and unseeded randomness. `Now::read` is the relay's own function
/// for reading the clocks.
fn nondeterminism(source: &Source) -> Vec<String> {
    let io =
        ["std/io", "std/fs", "std/net", "std/thread", "std/process", "std/env", "pgoutbox/net"];
    let seeded = ["rand/RngExt", "rand/SeedableRng", "rand/rngs/SmallRng"];
    [
        find_patterns(
            source,
            &["async", "await", ":: now", "Now :: read", ". elapsed (", ":: elapsed"],
        ),
        // The last pattern is the method of `BackoffPolicy` that takes its jitter from the
        // thread's unseeded generator.
        find_patterns(source, &["make_rng", "SysRng", ". jittered_delay ("]),
        find_patterns(source, &CONSOLE_PATTERNS),
        find_paths(source, &io, &[]),
        find_paths(source, &["tokio"], &["tokio/time/Instant"]),
        find_paths(source, &["rand"], &seeded),
    ]
    .concat()
}

/// Reports SQL, and uses of the PostgreSQL client. A string counts as SQL only if it starts with a
/// command or names a `.sql` file, so that a message may quote a statement.
fn database_access(source: &Source) -> Vec<String> {
    let is_sql = |index| {
        // `text` is a string literal after its opening quote, so it still ends with the closing
        // one.
        let Some((_, text)) = source.token_text(index).split_once('"') else { return false };
        let first = text.split(|it: char| !it.is_alphabetic()).find(|word| !word.is_empty());
        first.is_some_and(|word| SQL_COMMANDS.contains(&word)) || text.ends_with(".sql\"")
    };
    [
        find_tokens(source, is_sql),
        find_patterns(source, &["SqlSession"]),
        find_paths(
            source,
            &["pgoutbox/postgres/client"],
            // The connection settings and this SQLSTATE constant are allowed, because neither
            // accesses the database.
            &["pgoutbox/postgres/client/Settings", "pgoutbox/postgres/client/CANNOT_CONNECT_NOW"],
        ),
    ]
    .concat()
}

fn shared_memory(source: &Source) -> Vec<String> {
    find_paths(source, &["std/sync", "std/cell", "parking_lot"], &["std/sync/Arc"])
}

fn console_access(source: &Source) -> Vec<String> {
    find_patterns(source, &CONSOLE_PATTERNS)
}

/// Reports uses of crates that [`CRATE_OWNERS`] reserves for other modules.
fn foreign_crates(source: &Source) -> Vec<String> {
    let is_owner = |owners: &[&str]| owners.iter().any(|owner| is_within(&source.path, owner));
    let foreign = CRATE_OWNERS.iter().filter(|(_, owners)| !is_owner(owners));
    find_paths(source, &foreign.map(|(name, _)| *name).collect::<Vec<_>>(), &[])
}

/// Reports imports of `tracing`'s own logging macros, and calls of them that name no target.
fn default_log_targets(source: &Source) -> Vec<String> {
    // A glob imports the macros too.
    let banned = ["error", "warn", "info", "debug", "trace", "event", "enabled", "*"];
    let is_banned = |path: &str| {
        let path = path.trim_start_matches("pgoutbox/primitives/log/");
        path.strip_prefix("tracing/").is_some_and(|name| banned.contains(&name))
    };
    let mut found = source.paths();
    found.retain(|(index, path)| is_banned(path) && !source.matches(index + 1, "! ( target :"));
    let advice = "log with the macros of `pgoutbox_primitives::log`";
    found.iter().map(|(index, _)| source.violation(*index, advice)).collect()
}

/// Asserts that `rule` rejects each of the `examples` and accepts the production code of `module`.
#[track_caller]
fn enforce(module: &str, rule: fn(&Source) -> Vec<String>, examples: &[&str]) {
    for text in examples {
        assert!(!rule(&Source::new(module, text)).is_empty(), "not detected: {text}");
    }
    let sources: Vec<_> =
        PRODUCTION_SOURCES.iter().filter(|it| is_within(&it.path, module)).collect();
    assert!(!sources.is_empty(), "`{module}` does not exist");
    assert_no_violations(&sources.into_iter().flat_map(rule).collect::<Vec<_>>());
}

/// Other modules must pass their timeouts to `postgres::client` as a `Limits` value. The client
/// derives its own deadline from that value, and would not know of a timeout in SQL text.
#[test]
fn only_the_client_writes_timeouts_into_sql() {
    let rule = |source: &Source| {
        // The client applies the timeouts itself. The other exempt modules print SQL for the user
        // to run.
        let exempt = [
            "postgres/client",
            "postgres/setup/index",
            "postgres/setup/script",
            "postgres/setup/teardown/leftovers",
            "postgres/preflight/polling",
            "postgres/table/row_order",
        ];
        if exempt.iter().any(|module| is_within(&source.path, module)) {
            return Vec::new();
        }
        // The last text matches `idle_session_timeout` and `idle_in_transaction_session_timeout`.
        let settings = ["statement_timeout", "lock_timeout", "session_timeout"];
        find_tokens(source, |index| {
            // Look at the text after each mention of a setting, to see whether it is an assignment.
            let mut suffixes =
                settings.iter().flat_map(|name| source.token_text(index).split(*name).skip(1));
            suffixes
                .any(|suffix| suffix.trim_start().starts_with('=') || suffix.starts_with(" TO "))
        })
    };
    let examples = [r#""SET LOCAL lock_timeout = '1s'""#, r#""SET statement_timeout TO 0""#];
    for module in ["postgres", "admin"] {
        enforce(module, rule, &examples);
    }
}

#[test]
fn the_relay_is_independent_of_postgresql() {
    enforce(
        "relay",
        postgres_names,
        &["Lsn::ZERO", "event.commit_lsn", "&SqlSession", "config.source.postgres()"],
    );
}

#[test]
fn cassandra_and_the_checks_of_sinks_use_nothing_of_postgresql() {
    let rule = |source: &Source| {
        [
            find_paths(source, &["pgoutbox/postgres"], &[]),
            find_patterns(source, &["PostgresConfig"]),
        ]
        .concat()
    };
    // These are the modules of `pgoutbox check` that examine sinks, and so apply to every backend.
    let checks = ["sinks", "kafka", "rabbitmq", "key_order", "cloudevents", "checked_sink"]
        .map(|name| format!("admin/check/{name}"));
    let examples = [
        "use pgoutbox_postgres::preflight::Context;",
        "use pgoutbox_postgres_store as store;",
        "&Config<PostgresConfig>",
    ];
    for module in checks.iter().map(String::as_str).chain(["admin/cassandra"]) {
        enforce(module, rule, &examples);
    }
    // This crate cannot name those of PostgreSQL, but it can name their settings.
    let settings = |source: &Source| find_patterns(source, &["PostgresConfig"]);
    enforce("cassandra", settings, &["&Config<PostgresConfig>"]);
}

#[test]
fn the_core_is_synchronous_and_deterministic() {
    let examples = [
        "async fn f() {}",
        "reply.await",
        "Instant::now()",
        "at.unwrap_or_else(Timestamp::now)",
        "start.elapsed()",
        "use std::{fmt, fs};",
        "use pgoutbox_net::http_client;",
        "println!()",
        "use tokio::time::{Instant, sleep};",
        "rand::rng()",
        "rand::make_rng()",
        "RETRY.jittered_delay(3)",
    ];
    enforce("relay/core", nondeterminism, &examples);
}

#[test]
fn the_tracker_has_no_clock_no_shared_memory_and_no_sql() {
    enforce(
        "postgres/source/progress",
        nondeterminism,
        &["async fn f() {}", "Instant::now()", "at.elapsed()"],
    );
    enforce("postgres/source/progress", database_access, &["f(\"SELECT 1\")", "&SqlSession"]);
    let examples = [
        "use std::sync::atomic::AtomicU64;",
        "parking_lot::Mutex",
        "use std::sync::{Arc, OnceLock};",
    ];
    enforce("postgres/source/progress", shared_memory, &examples);
}

#[test]
fn the_rules_for_kafka_tails_have_no_clock_and_no_lock() {
    enforce("sink/kafka/tails", nondeterminism, &["Instant::now()", "use std::thread;"]);
    enforce("sink/kafka/tails", shared_memory, &["parking_lot::Mutex"]);
}

#[test]
fn the_kafka_monitor_has_no_clock_and_no_lock() {
    enforce("sink/kafka/monitor", nondeterminism, &["Instant::now()", "use std::thread;"]);
    enforce("sink/kafka/monitor", shared_memory, &["parking_lot::Mutex"]);
    enforce("sink/kafka/monitor", |source| find_patterns(source, &[". lock ("]), &["topic.lock()"]);
}

#[test]
fn the_plan_of_a_fleet_has_no_clock_and_no_process() {
    let examples = ["Instant::now()", "use std::process::Command;"];
    enforce("service/supervisor/plan", nondeterminism, &examples);
    enforce("service/supervisor/plan", shared_memory, &["parking_lot::Mutex"]);
}

#[test]
fn the_resender_has_no_clock_and_no_sql() {
    enforce("postgres/jobs/resend/machine", nondeterminism, &["async fn f() {}", "Instant::now()"]);
    enforce("postgres/jobs/resend/machine", database_access, &["f(\"SELECT 1\")", "&SqlSession"]);
}

#[test]
fn the_cli_has_no_sql_and_no_session() {
    let examples = [
        "f(\"\\\nSELECT 1\")",
        "include_str!(\"a.sql\")",
        "&SqlSession",
        "use pgoutbox_postgres_client::{Settings, connect};",
        "use pgoutbox_postgres_client::{self};",
        "use pgoutbox_postgres_client as client;",
    ];
    enforce("cli", database_access, &examples);
}

#[test]
fn admin_neither_prints_nor_prompts() {
    enforce("admin", console_access, &["eprintln!()", "write!(io::stdout())", "stdin().lines()"]);
}

/// By default `tracing` takes a target from the crate's name, as in `pgoutbox_relay::core`, which
/// the operators' filters would miss. The binary is named `pgoutbox`, so its targets are right.
#[test]
fn a_library_logs_with_stable_targets() {
    let example = |text| default_log_targets(&Source::new("relay", text));
    for text in [
        "use tracing::{Level, warn};",
        "use tracing::*;",
        "tracing::info!(target = %name)",
        "tracing::enabled!(Level::DEBUG)",
        "pgoutbox_primitives::log::tracing::error!()",
    ] {
        assert_eq!(example(text).len(), 1, "{text}");
    }
    assert_no_violations(&example(r#"use tracing::Level; tracing::warn!(target: "rdkafka")"#));

    let sources = PRODUCTION_SOURCES
        .iter()
        .filter(|source| library_of(&source.path).is_some() && source.path != "primitives/log");
    assert_no_violations(&sources.flat_map(default_log_targets).collect::<Vec<_>>());
}

#[test]
fn a_crate_is_used_only_by_its_owners() {
    let example = |path| foreign_crates(&Source::new(path, "use reqwest::Client;"));
    // A module whose name merely starts like the owner's is not within the owner.
    assert_eq!(example("net/http_client_two"), ["net/http_client_two.rs:1: reqwest::Client"]);
    assert_no_violations(&example("net/http_client/clients"));
    assert_no_violations(&ALL_SOURCES.iter().flat_map(foreign_crates).collect::<Vec<_>>());
}
