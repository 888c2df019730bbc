//! Commands, flags and their environment variables.

use std::process::{Command, Output};

use super::list::{Entries, assert_listed, captured, listed};

#[test]
fn commands_and_flags_match_the_list() {
    let mut observed = documented("pgoutbox");
    // A deprecated alias may be hidden from the help, but the parser must accept it, with or without a value.
    for entry in &listed("cli.txt") - &observed {
        let is_accepted = |value| help(&format!("{entry} {value}")).status.success();
        if !entry.contains('$') && ["", "1"].into_iter().any(is_accepted) {
            observed.insert(entry);
        }
    }
    assert_listed("cli.txt", &observed);
}

/// What `--help` shows for a command and its subcommands.
fn documented(command: &str) -> Entries {
    let text = String::from_utf8(help(command).stdout).unwrap();
    let long = captured(r"(?m)^  (?:-\w, |    )(--[\w-]+)", &text);
    let short = captured(r"(?m)^  (-\w)\b", &text);
    let variables = captured(r"\[env:\s+(\w+)", &text).into_iter().map(|name| format!("${name}"));
    let options = long.into_iter().chain(short).chain(variables);
    let mut entries: Entries = options.map(|option| format!("{command} {option}")).collect();
    entries.insert(command.to_owned());
    for section in captured(r"(?s)\nCommands:\n(.*?)\n\n", &text) {
        for name in captured(r"(?m)^  ([\w-]+)", &section).iter().filter(|name| *name != "help") {
            entries.extend(documented(&format!("{command} {name}")));
        }
    }
    entries
}

fn help(line: &str) -> Output {
    let words = line.split_whitespace().skip(1);
    Command::new(env!("CARGO_BIN_EXE_pgoutbox")).args(words).arg("--help").output().unwrap()
}
