//! `docs/cli.md` is generated from `--help`.

use std::process::Command;
use std::{env, fs};

use crate::release::deploy::{path, read};
use crate::support::run_to_end;

quick!(the_page_matches_the_help);

const PAGE: &str = "docs/cli.md";
const REGENERATE: &str =
    "PGOUTBOX_UPDATE_DOCS=1 dev/cargo test --features sabotage --test it cli_reference";

fn the_page_matches_the_help() {
    let generated = format!(
        "# Command-line reference\n\n<!-- Generated; do not edit. Run: {REGENERATE} -->\n\n\
         This page contains the `--help` output of every command. For signals and exit codes, see \
         [Running and reloading](operating.md).\n{}",
        sections(&["pgoutbox"])
    );
    assert!(generated.contains("\n### pgoutbox parked skip\n"), "nested commands are missing");
    if env::var_os("PGOUTBOX_UPDATE_DOCS").is_some() {
        fs::write(path(PAGE), &generated).unwrap();
    }
    let page = read(PAGE);
    let difference = page.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(page == generated, "{PAGE} is out of date at {difference:?}; run `{REGENERATE}`");
}

/// The section for a command, followed by those for its subcommands.
fn sections(words: &[&str]) -> String {
    // Help output includes the current values of environment variables.
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
    let help = run_to_end(command.env_clear().args(&words[1..]).arg("--help"));
    let lines: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();
    let level = "#".repeat(words.len().max(2));
    let mut text = format!("\n{level} {}\n\n```text\n{}\n```\n", words.join(" "), lines.join("\n"));
    let list = lines.iter().skip_while(|line| **line != "Commands:").skip(1);
    let names = list.map_while(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        text += &sections(&[words, &[name]].concat());
    }
    text
}
