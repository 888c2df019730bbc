//! The YAML examples are valid configurations, and quoted code is current.

use pgoutbox::internals::config::Config;
use serde_json::{Value, json};

use super::markdown::blocks;
use super::pages;

quick!(yaml_examples_load);

/// One of these top-level keys distinguishes a relay configuration from other YAML.
const SECTIONS: [&str; 7] = ["source", "sinks", "routes", "parking", "monitor", "alerts", "http"];

fn yaml_examples_load() {
    let mut loaded = 0;
    let mut errors = Vec::new();
    for (page, text) in pages() {
        for block in blocks(&text, "yaml") {
            match load(&block) {
                Ok(config) => loaded += usize::from(config.is_some()),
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
    let quote = regex::Regex::new(r"(?s)From \[\S+\]\((\S+)\):\n\n```\w*\n(.*?)```").unwrap();
    let mut count = 0;
    for (page, text) in pages() {
        for found in quote.captures_iter(&text) {
            let file = std::fs::read_to_string(page.with_file_name(&found[1])).unwrap();
            assert!(file.contains(&found[2]), "{} differs from {}", page.display(), &found[1]);
            count += 1;
        }
    }
    assert!(count > 15, "only {count} quotes");
}

/// Loads a configuration, or the one in Helm values. Other YAML only has to parse, and gives `None`.
fn load(block: &str) -> Result<Option<Config>, String> {
    // The secret files of the examples do not exist here.
    let block =
        regex::Regex::new(r"\$\{file:[^}]+\}").unwrap().replace_all(block, "secret".repeat(6));
    let document: Value = serde_saphyr::from_str(&block).map_err(|error| error.to_string())?;
    let example = document.get("config").unwrap_or(&document);
    if !SECTIONS.iter().any(|section| example.get(section).is_some()) {
        return Ok(None);
    }
    let is_complete = ["/source/postgres/url", "/source/cassandra"]
        .iter()
        .any(|it| document.pointer(it).is_some());
    let text = if is_complete { block.into_owned() } else { completed(example.clone()) };
    let config = Config::parse(&text, None, &|name| {
        (!name.starts_with("PGOUTBOX_")).then(|| {
            match name {
                "KAFKA_BROKERS" => "kafka.invalid:9092",
                "AMQP_URL" => "amqp://rabbitmq.invalid",
                "RELAY_HTTP" => "127.0.0.1:7432",
                _ => "secret",
            }
            .to_owned()
        })
    });
    config.map(Some).map_err(|error| error.to_string())
}

/// Adds the required settings that an excerpt omits.
fn completed(mut excerpt: Value) -> String {
    let default = |value: &mut Value, default: Value| {
        if value.is_null() {
            *value = default;
        }
    };
    default(&mut excerpt["source"]["postgres"]["url"], json!("postgres://relay@db.invalid/shop"));
    default(&mut excerpt["source"]["postgres"]["slot"], json!("orders"));
    default(&mut excerpt["sinks"], json!({"events": {"kafka": {"brokers": "kafka.invalid:9092"}}}));
    excerpt.to_string()
}
