//! Generates `docs/cli.md` from the `--help` output of every command, and tests that the committed
//! page is up to date. With `PGOUTBOX_UPDATE_DOCS` set, the test rewrites the page.

use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use regex::Regex;

use crate::common::binary;
use crate::common::{read_repo_file, repo_path};
use crate::support::{commands_in_help, run_to_end};

in_fast_suite!(the_page_matches_the_help);

const PAGE: &str = "docs/cli.md";
const REGENERATE_COMMAND: &str = "PGOUTBOX_UPDATE_DOCS=1 dev/test all cli_reference";

const COMMON_OPTIONS_SECTION: &str = "
## Common options

Every command that reads a configuration takes these options, so the sections below omit them.

| Option | Meaning |
|---|---|
| `-c`, `--config <FILE>` | Path to the configuration file, or to a directory of relays; it may also precede the command. The default is `PGOUTBOX_CONFIG`, or else `pgoutbox.yaml` |
| `--name <NAME>` | Use only this relay of the directory that `-c` names |
| `--shard <INDEX>` | Use only this shard; overrides `PGOUTBOX_SHARD` and `shard.index` |
| `-h`, `--help` | Print help |

`--relay` is the HTTP address of a running relay. The commands that have this option also accept it as `--url`. In all other commands, `--url` is a database.
";

/// Matches the entry of a common option in the help, including its description, which is indented
/// by ten spaces.
static COMMON_OPTION_ENTRY: LazyLock<Regex> = LazyLock::new(|| {
    let first_line =
        r"(?:  -c, --config <FILE>|      --name <NAME>|      --shard <INDEX>|  -h, --help).*\n";
    Regex::new(&format!(r"(?m)^{first_line}(?:\n? {{10}}.*\n)*")).unwrap()
});

fn the_page_matches_the_help() {
    let generated = format!(
        "# Command-line reference\n\n<!-- Generated; do not edit. Run: {REGENERATE_COMMAND} -->\n\n\
         This page contains the `--help` output of every command. See also the \
         [exit codes](diagnostics.md#exit-codes).\n{COMMON_OPTIONS_SECTION}{}",
        sections(&["pgoutbox"])
    );
    assert!(generated.contains("\n### pgoutbox parked skip\n"), "nested commands are missing");

    if env::var_os("PGOUTBOX_UPDATE_DOCS").is_some() {
        fs::write(repo_path(PAGE), &generated).unwrap();
    }

    let page = read_repo_file(PAGE);
    let difference = page.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(
        page == generated,
        "{PAGE} is out of date at {difference:?}; run `{REGENERATE_COMMAND}`"
    );
}

/// Returns the Markdown sections of a command, such as `["pgoutbox", "parked"]`, and of all its
/// subcommands.
fn sections(command_path: &[&str]) -> String {
    // Clear the environment, because the help shows the current values of environment variables.
    let mut command = Command::new(binary::program());
    let help = run_to_end(command.env_clear().args(&command_path[1..]).arg("--help"));
    let lines: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();

    // The program and its commands get second-level headings, and nested commands third-level ones.
    let heading_prefix = "#".repeat(command_path.len().max(2));
    let shown = without_common_options(&format!("{}\n", lines.join("\n")));
    let mut text =
        format!("\n{heading_prefix} {}\n\n```text\n{shown}\n```\n", command_path.join(" "));
    for name in commands_in_help(&help).into_iter().filter(|name| *name != "help") {
        text += &sections(&[command_path, &[name]].concat());
    }
    text
}

fn without_common_options(help: &str) -> String {
    let help = COMMON_OPTION_ENTRY.replace_all(help, "");
    let blank_lines = Regex::new(r"\n{3,}").unwrap();
    let help = blank_lines.replace_all(&help, "\n\n");
    // Removing an entry can leave a blank line after `Options:`. If an indented option follows,
    // remove only that blank line. Otherwise no option is left, so remove the heading too,
    // whether it is in the middle or at the end.
    let help = help.replace("Options:\n\n  ", "Options:\n  ").replace("Options:\n\n", "");
    help.trim_end().trim_end_matches("Options:").trim_end().to_owned()
}
