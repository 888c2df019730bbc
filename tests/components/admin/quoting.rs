//! Tests on a real server that quoted names and values are read back unchanged.

use pgoutbox_postgres_replication::quote::{comment, dollar_quote, literal};
use postgres_protocol::escape::escape_identifier;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::support::{Database, Server};

on_postgres!(quoted_text_is_read_back_unchanged);

/// The fragments from which random texts are built. Most are special to SQL, a terminal or
/// pgoutbox's dollar quotes.
const TEXT_FRAGMENTS: [&str; 18] = [
    "a",
    "1",
    "ü",
    " ",
    "'",
    "\"",
    "\\",
    "`",
    "\n",
    "\r",
    "\u{1b}",
    "\u{9b}",
    ";",
    "--",
    "/*",
    "$",
    "$pgoutbox",
    "$pgoutbox_$",
];

async fn quoted_text_is_read_back_unchanged(server: Server) {
    let database = Database::create(server, "quoted").await;
    let sql = database.sql();
    let mut random = StdRng::seed_from_u64(1);
    for conforming_strings in ["on", "off"] {
        // PostgreSQL 19 no longer allows `off`.
        sql.run(&format!(
            "DO $$ BEGIN SET standard_conforming_strings = {conforming_strings}; EXCEPTION WHEN feature_not_supported THEN END $$"
        ))
        .await;
        for _ in 0..100 {
            let count = random.random_range(1..6);
            let text: String =
                (0..count).map(|_| *TEXT_FRAGMENTS.choose(&mut random).unwrap()).collect();
            // `dollar_quote` returns a delimiter such as `$pgoutbox$` that is safe to put around
            // the text.
            let delimiter = dollar_quote(&text);
            let name = escape_identifier(&text);
            // The text is used in a comment and a literal, between dollar quotes, and as an
            // identifier.
            for query in [
                format!("{}SELECT {}", comment(&text), literal(&text)),
                format!("SELECT {delimiter}{text}{delimiter}"),
                format!("SELECT json_object_keys(to_json(one)) FROM (SELECT 1 AS {name}) AS one"),
            ] {
                assert_eq!(sql.value(&query).await.as_ref(), Some(&text), "{query}");
            }
        }
    }
}
