//! Tests the runbooks in `docs/runbooks`. Every alert must link to a page that has the standard
//! sections, and whose SQL queries are valid.

use std::collections::BTreeSet;
use std::fs;

use pgoutbox_config::AlertRule;

use super::rules::prometheus_rules;
use crate::common::{read_repo_file, repo_path};
use crate::support::{Database, Server};

on_postgres!(the_read_only_queries_in_runbooks_succeed);

const FOLDER: &str = "docs/runbooks";

/// The headings that every runbook must have, in this order.
const SECTIONS: [&str; 4] = ["## Meaning", "## Diagnosis", "## Remediation", "## Resolution"];

/// Returns the names of the files in [`FOLDER`], without the `.md` extension.
fn page_names() -> BTreeSet<String> {
    let entries = fs::read_dir(repo_path(FOLDER)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.map(|name| name.strip_suffix(".md").expect("not a .md file").to_owned()).collect()
}

/// Returns the name of the page that the runbook URL of `rule` links to.
/// `AlertRule::defaults(FOLDER)` gives each built-in rule a URL of the form `FOLDER/NAME.md`.
fn page_of(rule: &AlertRule) -> String {
    let page = rule.runbook_url.as_ref().unwrap().strip_prefix(FOLDER);
    let page = page.and_then(|page| page.strip_prefix('/')?.strip_suffix(".md"));
    page.unwrap_or_else(|| panic!("{}: {:?}", rule.name, rule.runbook_url)).to_owned()
}

#[test]
fn each_alert_has_a_page_and_each_page_an_alert() {
    let mut pages = page_names();
    // The README is the index, and belongs to no alert.
    assert!(pages.remove("README"), "the runbooks have no README");
    let rules = AlertRule::defaults(FOLDER);
    let needed: BTreeSet<String> = rules.iter().map(page_of).collect();
    assert_eq!(pages, needed);

    for rule in &rules {
        let name = &rule.name;
        let page = page_of(rule);
        let text = read_repo_file(&format!("{FOLDER}/{page}.md"));
        assert!(text.contains(&format!("`{name}`")), "{page} does not name `{name}`");
    }
}

#[test]
fn built_in_and_prometheus_alerts_link_to_the_same_runbooks() {
    let prometheus = prometheus_rules();
    for rule in AlertRule::defaults(FOLDER) {
        let annotations = &prometheus[&rule.name]["annotations"];
        let page = format!("{FOLDER}/{}.md", page_of(&rule));
        assert_eq!(annotations["runbook_url"], page, "{}", rule.name);
    }
}

#[test]
fn runbooks_have_the_standard_sections() {
    for page in page_names().into_iter().filter(|page| page != "README") {
        let text = read_repo_file(&format!("{FOLDER}/{page}.md"));
        let headings: Vec<&str> = text.lines().filter(|line| line.starts_with("## ")).collect();
        assert_eq!(headings, SECTIONS, "{page}");
    }
}

/// Runs the queries in the runbooks' SQL blocks. Statements with side effects are skipped.
async fn the_read_only_queries_in_runbooks_succeed(server: Server) {
    let database = Database::create(server, "runbooks").await;
    database.create_outbox().await;

    let mut queries_run = 0;
    for page in page_names() {
        let text = read_repo_file(&format!("{FOLDER}/{page}.md"));
        let blocks = text.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next());
        for statement in blocks.flat_map(|block| block.split_inclusive(";\n")) {
            let is_query = ["SELECT", "SHOW"].iter().any(|word| statement.starts_with(word));
            let has_side_effects =
                ["pg_terminate", "pg_reload"].iter().any(|it| statement.contains(it));
            if is_query && !has_side_effects {
                let result = database.sql().try_run(statement).await;
                assert!(result.is_ok(), "{page}: {statement}: {result:?}");
                queries_run += 1;
            }
        }
    }

    // The test must not pass merely because it no longer finds the SQL blocks.
    assert!(queries_run > 15, "only {queries_run} queries were found");
}
