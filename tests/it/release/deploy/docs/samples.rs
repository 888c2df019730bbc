//! Records the manual's sample output from a real relay when `make pictures` runs, and tests that
//! the manual and the recording script have the same set of samples.
//!
//! A page marks a code block with the comment `<!-- sample: NAME -->`, and `samples.sh` records the
//! output of that name. A `console` block gets the commands and their output, and a `text` block
//! only the output.

use std::collections::BTreeSet;
use std::fs;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use tempfile::TempDir;

use super::shell;
use crate::common::REPOSITORY;
use crate::common::port::free_port;
use crate::common::postgres::PASSWORD;
use crate::common::read_repo_file;
use crate::support::markdown::markdown_pages;
use crate::support::{KafkaOptions, PrivateKafka, PrivatePostgres, Server};

const SCRIPT: &str = "tests/it/release/deploy/docs/samples.sh";

/// Matches a marked code block, and captures the sample's name, the block's language and its
/// content.
static SAMPLE_BLOCK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?ms)^<!-- sample: ([\w-]+) -->\n```(console|text)\n(.*?)^```$").unwrap()
});

#[test]
fn the_pages_show_exactly_the_samples_that_the_script_records() {
    let mut shown = BTreeSet::new();
    for (page, text) in markdown_pages() {
        for block in SAMPLE_BLOCK.captures_iter(&text) {
            let (_, [name, _language, content]) = block.extract();
            assert!(!content.is_empty(), "{}: `{}` is empty", page.display(), name);
            shown.insert(name.to_owned());
        }
    }

    // The script records each sample with a line that starts with `sample NAME` or `failing_sample
    // NAME`.
    let script = read_repo_file(SCRIPT);
    let call = Regex::new(r"(?m)^(?:failing_)?sample ([\w-]+) ").unwrap();
    let recorded: BTreeSet<_> = call.captures_iter(&script).map(|it| it[1].to_owned()).collect();
    assert_eq!(shown, recorded);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the sample output in the manual"]
async fn samples_are_recorded_again() {
    // The servers are not shared with other tests, because the script uses fixed names and stops
    // the broker.
    let kafka = PrivateKafka::start(&KafkaOptions::default()).await;
    // The limit on retained WAL is the one that docs/production.md sets.
    let server =
        PrivatePostgres::start(Server::Oldest, &[("max_slot_wal_keep_size", "50GB")]).await;
    let directory = TempDir::new().unwrap();

    let mut script = shell::command(directory.path(), &read_repo_file(SCRIPT));
    script.env("PGPORT", server.cluster().port().to_string());
    script.env("PGPASSWORD", PASSWORD);
    script.env("KAFKA_BROKERS", kafka.brokers());
    let broker_index = 0;
    script.env("KAFKA_PID", kafka.pid(broker_index).to_string());
    script.env("RELAY_HTTP", format!("127.0.0.1:{}", free_port()));
    script.env("REPOSITORY", REPOSITORY);
    let output = tokio::task::spawn_blocking(move || script.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // The script has written each sample to the files `NAME.console` and `NAME.text`.
    for (page, text) in markdown_pages() {
        let updated = SAMPLE_BLOCK.replace_all(&text, |block: &Captures<'_>| {
            let name = &block[1];
            let language = &block[2];
            let file = directory.path().join(format!("{name}.{language}"));
            let sample = fs::read_to_string(file).expect(name);
            format!("<!-- sample: {name} -->\n```{language}\n{sample}```")
        });
        if updated != text {
            fs::write(page, updated.as_bytes()).unwrap();
        }
    }
}
