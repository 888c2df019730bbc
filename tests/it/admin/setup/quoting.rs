//! Tests on a real server that generated SQL quotes names and values correctly, so that none is
//! executed as SQL.

use std::fs;

use postgres_protocol::escape::escape_identifier;
use serde_json::json;

use super::*;
use crate::support::{postgres_client, run_to_end};

on_postgres!(names_stay_text_in_the_printed_script);

/// `init --print` builds its script by replacing text in SQL templates. These names contain line
/// ends, quotes, the script's dollar-quote delimiters, and text from the templates, such as
/// `public.outbox`. The script must create objects with exactly these names.
async fn names_stay_text_in_the_printed_script(server: Server) {
    let database = Database::create(server, "names").await;
    let publication = "p$pgoutbox$ '\nSELECT 1/0; $slot$ public.outbox `\\";
    let table = "t$pgoutbox$\n); PRIMARY KEY DEFAULT 'insert'";
    let qualified_table = format!("public.{}", escape_identifier(table));
    // For the pattern `tenant_*`, the script also has the publication's name in an SQL comment.
    let settings = stdout_settings(&database)
        .with("source.postgres.publication", json!(publication))
        .with("source.postgres.tables", json!([qualified_table, "public.tenant_*"]));

    let printed =
        run_command(&settings, "init", &["--print", "--create-table", "--partitioned"]).await;
    assert!(printed.success, "{printed:?}");
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, &printed.stdout).unwrap();
    let mut psql = postgres_client("psql");
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &database.admin_url(), "-f"])
        .arg(script.path());
    spawn_blocking(move || run_to_end(&mut psql)).await.unwrap();

    let published =
        database.sql().value("SELECT pubname || tablename FROM pg_publication_tables").await;
    assert_eq!(published, Some(format!("{publication}{table}")));
}
