//! Tests that the YAML examples in the documentation are valid configurations, and that code which
//! a page quotes from a file is still in that file. Each test requires a minimum number of
//! examples, so that it cannot pass by finding none.

use pgoutbox_config::Config;
use serde_json::{Value, json};

use crate::support::markdown::code_blocks;
use crate::support::markdown::markdown_pages;

in_fast_suite!(yaml_examples_load);

/// One of these top-level keys distinguishes a relay configuration from other YAML.
const SECTIONS: [&str; 7] = ["source", "sinks", "routes", "parking", "monitor", "alerts", "http"];

fn yaml_examples_load() {
    let mut loaded = 0;
    let mut errors = Vec::new();
    for (page, text) in markdown_pages() {
        for block in code_blocks(&text, "yaml") {
            match load(&block) {
                Ok(Some(_)) => loaded += 1,
                Ok(None) => {}
                Err(error) => errors.push(format!("{}: {error}\n{block}", page.display())),
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(loaded > 25, "only {loaded} examples");
}

#[test]
fn a_misspelled_key_in_an_excerpt_is_detected() {
    assert!(load("routes: [{topic: orders}]").unwrap().is_some());
    assert!(load("routes: [{topik: orders}]").unwrap_err().contains("topik"));
}

#[test]
fn quoted_code_is_in_its_file() {
    // A quote is the word "From" and a link to the file, followed by a code block.
    let quote = regex::Regex::new(r"(?s)From \[\S+\]\((\S+)\):\n\n```\w*\n(.*?)```").unwrap();
    let mut count = 0;
    for (page, text) in markdown_pages() {
        for found in quote.captures_iter(&text) {
            let linked_path = &found[1];
            let quoted_code = &found[2];
            let file = std::fs::read_to_string(page.with_file_name(linked_path)).unwrap();
            assert!(file.contains(quoted_code), "{} differs from {}", page.display(), linked_path);
            count += 1;
        }
    }
    assert!(count > 15, "only {count} quotes");
}

/// Parses `block` as a relay configuration, or as Helm values that have one under `config`. Returns
/// `None` for any other valid YAML.
fn load(block: &str) -> Result<Option<Config>, String> {
    // The examples' secret files do not exist here, so substitute a value that is long enough for
    // any secret.
    let block =
        regex::Regex::new(r"\$\{file:[^}]+\}").unwrap().replace_all(block, "secret".repeat(6));
    let document: Value = serde_saphyr::from_str(&block).map_err(|error| error.to_string())?;
    let example = document.get("config").unwrap_or(&document);
    if !SECTIONS.iter().any(|section| example.get(section).is_some()) {
        return Ok(None);
    }

    // An example that says how to reach its database must load as it is. Any other example, and any
    // configuration within Helm values, counts as an excerpt, which is completed first.
    let has_database = ["/source/postgres/url", "/source/cassandra"]
        .iter()
        .any(|pointer| document.pointer(pointer).is_some());
    // The file that an example extends does not exist here, so that example is an excerpt too.
    let is_complete = has_database && example.get("extends").is_none();
    let text =
        if is_complete { block.into_owned() } else { with_required_settings(example.clone()) };
    let config_path = None;
    let config =
        Config::parse(&text, config_path, &example_variable).map_err(|error| error.to_string())?;
    config.require_sinks().map_err(|failure| failure.to_string())?;
    Ok(Some(config))
}

/// Returns a placeholder for an environment variable of an example. The relay's own variables stay
/// unset.
fn example_variable(name: &str) -> Option<String> {
    if name.starts_with("PGOUTBOX_") {
        return None;
    }
    let value = match name {
        "KAFKA_BROKERS" => "kafka.invalid:9092",
        "AMQP_URL" => "amqp://rabbitmq.invalid",
        "RELAY_HTTP" => "127.0.0.1:7432",
        _ => "secret",
    };
    Some(value.to_owned())
}

/// Adds the required settings that an excerpt omits.
fn with_required_settings(mut excerpt: Value) -> String {
    excerpt.as_object_mut().unwrap().remove("extends");
    let set_if_missing = |value: &mut Value, default: Value| {
        if value.is_null() {
            *value = default;
        }
    };
    set_if_missing(
        &mut excerpt["source"]["postgres"]["url"],
        json!("postgres://relay@db.invalid/shop"),
    );
    set_if_missing(&mut excerpt["source"]["postgres"]["slot"], json!("orders"));
    set_if_missing(
        &mut excerpt["sinks"],
        json!({"events": {"kafka": {"brokers": "kafka.invalid:9092"}}}),
    );
    excerpt.to_string()
}
