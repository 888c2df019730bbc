//! `docs/runbooks`: a page for each alert.

use std::collections::BTreeSet;
use std::fs;

use pgoutbox::internals::config::AlertRule;
use regex::Regex;

use super::rules::rules;
use super::{path, read};
use crate::support::{Database, Server};

on_postgres!(what_a_page_asks_postgresql_has_an_answer);

const FOLDER: &str = "docs/runbooks";

/// What an operator under pressure looks for, in this order.
const SECTIONS: [&str; 4] = ["## Meaning", "## Diagnosis", "## Remediation", "## Resolution"];

/// Commands of this release.
const COMMANDS: [&str; 13] = [
    "run", "check", "init", "recover", "drop", "status", "alerts", "parked", "reshard", "audit",
    "tail", "resend", "verify",
];

fn pages() -> BTreeSet<String> {
    let entries = fs::read_dir(path(FOLDER)).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.map(|name| name.strip_suffix(".md").expect("a page").to_owned()).collect()
}

/// The name of the page that an alert of `rule` points to.
fn page_of(rule: &AlertRule) -> String {
    let page = rule.runbook_url.as_ref().unwrap().strip_prefix(FOLDER);
    let page = page.and_then(|page| page.strip_prefix('/')?.strip_suffix(".md"));
    page.unwrap_or_else(|| panic!("{}: {:?}", rule.name, rule.runbook_url)).to_owned()
}

#[test]
fn each_alert_has_a_page_and_each_page_an_alert() {
    let mut pages = pages();
    assert!(pages.remove("README"), "the page about them");
    let rules = AlertRule::defaults("docs/runbooks");
    let needed: BTreeSet<String> = rules.iter().map(page_of).collect();
    assert_eq!(pages, needed);
    for rule in &rules {
        let name = &rule.name;
        let page = page_of(rule);
        let text = read(&format!("{FOLDER}/{page}.md"));
        assert!(text.contains(&format!("`{name}`")), "{page} does not name `{name}`");
    }
}

#[test]
fn both_the_relays_and_prometheus_alerts_point_there() {
    let prometheus = rules();
    for rule in AlertRule::defaults("docs/runbooks") {
        let annotations = &prometheus[&rule.name]["annotations"];
        let page = format!("{FOLDER}/{}.md", page_of(&rule));
        assert_eq!(annotations["runbook_url"], page, "{}", rule.name);
    }
}

#[test]
fn pages_have_their_parts_and_name_commands_that_there_are() {
    let command = Regex::new(r"pgoutbox ([a-z]+)").unwrap();
    for page in pages().into_iter().filter(|page| page != "README") {
        let text = read(&format!("{FOLDER}/{page}.md"));
        let parts: Vec<&str> = text.lines().filter(|line| line.starts_with("## ")).collect();
        assert_eq!(parts, SECTIONS, "{page}");
        // In code, that is: in prose these are two words.
        for code in text.split('`').skip(1).step_by(2) {
            for named in command.captures_iter(code) {
                assert!(COMMANDS.contains(&&named[1]), "{page}: `{code}`");
            }
        }
    }
}

/// Only questions are asked here: what changes something is for an operator who means it.
async fn what_a_page_asks_postgresql_has_an_answer(server: Server) {
    let database = Database::create(server, "runbooks").await;
    database.create_outbox().await;
    let mut asked = 0;
    for page in pages() {
        let text = read(&format!("{FOLDER}/{page}.md"));
        let blocks = text.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next());
        for statement in blocks.flat_map(|block| block.split_inclusive(";\n")) {
            let is_question = ["SELECT", "SHOW"].iter().any(|word| statement.starts_with(word));
            if is_question && !["pg_terminate", "pg_reload"].iter().any(|it| statement.contains(it))
            {
                let answer = database.sql().try_run(statement).await;
                assert!(answer.is_ok(), "{page}: {statement}: {answer:?}");
                asked += 1;
            }
        }
    }
    assert!(asked > 15, "{asked}");
}
