//! Tests that the commands, flags and environment variables match `tests/surface/cli.txt`.
//! An entry is a command, optionally followed by a flag or by `$VARIABLE`.

use std::process::{Command, Output};

use crate::common::binary;
use crate::support::commands_in_help;
use crate::support::surface_list::{Entries, assert_matches_list, read_list, regex_captures};

#[test]
fn commands_and_flags_match_the_list() {
    let mut observed = entries_in_help("pgoutbox");
    // An alias or a hidden option has no line of its own in the help, but the parser must accept
    // it, with or without a value.
    let missing_from_help = &read_list("cli.txt") - &observed;
    for entry in missing_from_help {
        let is_variable = entry.contains('$');
        let is_accepted_with = |value| run_help(&format!("{entry} {value}")).status.success();
        let no_value = "";
        let arbitrary_value = "1";
        if !is_variable && (is_accepted_with(no_value) || is_accepted_with(arbitrary_value)) {
            observed.insert(entry);
        }
    }
    assert_matches_list("cli.txt", &observed);
}

/// Returns the entries that `--help` shows for `command` and, recursively, for its subcommands.
fn entries_in_help(command: &str) -> Entries {
    let text = String::from_utf8(run_help(command).stdout).unwrap();
    // clap prints an option as `-c, --config <FILE> … [env: NAME=]`, indented by two spaces, with
    // four more spaces in place of a missing short flag.
    let long_flags = regex_captures(r"(?m)^  (?:-\w, |    )(--[\w-]+)", &text);
    let short_flags = regex_captures(r"(?m)^  (-\w)\b", &text);
    let variables =
        regex_captures(r"\[env:\s+(\w+)", &text).into_iter().map(|name| format!("${name}"));
    let options = long_flags.into_iter().chain(short_flags).chain(variables);
    let mut entries: Entries = options.map(|option| format!("{command} {option}")).collect();
    entries.insert(command.to_owned());

    for name in commands_in_help(&text).into_iter().filter(|name| *name != "help") {
        entries.extend(entries_in_help(&format!("{command} {name}")));
    }
    entries
}

/// Runs a command line with `--help` appended. Its first word, `pgoutbox`, is replaced by the built
/// binary.
fn run_help(line: &str) -> Output {
    let words = line.split_whitespace().skip(1);
    Command::new(binary::program()).args(words).arg("--help").output().unwrap()
}
