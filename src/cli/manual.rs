//! Generates man pages and shell completions from the clap definition of the command line.
//!
//! `make install` and `make dist` call this as `pgoutbox write-manual DIRECTORY`. That command is
//! recognized before clap parses the arguments, so it appears neither in `--help` nor in the
//! generated files.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap_complete::{Shell, generate_to};
use pgoutbox_primitives::failure::Failure;

const HIDDEN_COMMAND: &str = "write-manual";

/// Returns the directory if the process's arguments are `PROGRAM write-manual DIRECTORY`, and
/// otherwise `None`.
pub(super) fn requested_directory(
    arguments: impl IntoIterator<Item = OsString>,
) -> Option<PathBuf> {
    let mut arguments = arguments.into_iter().skip(1);
    if arguments.next()? != HIDDEN_COMMAND {
        return None;
    }
    arguments.next().map(PathBuf::from)
}

/// Writes the man pages and completions to their standard locations below `share_directory`, such
/// as `/usr/share`.
pub(super) fn write(share_directory: &Path, command: &clap::Command) -> Result<(), Failure> {
    let written = write_man_pages(&share_directory.join("man/man1"), command)
        .and_then(|()| write_completions(share_directory, command));
    written.map_err(|error| {
        Failure::definite(format!("cannot write to `{}`", share_directory.display())).cause(error)
    })
}

fn write_man_pages(folder: &Path, command: &clap::Command) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    clap_mangen::generate_to(command.clone(), folder)
}

fn write_completions(share_directory: &Path, command: &clap::Command) -> io::Result<()> {
    for (shell, folder) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/site-functions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let folder = share_directory.join(folder);
        fs::create_dir_all(&folder)?;
        generate_to(shell, &mut command.clone(), command.get_name(), folder)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    /// Lists the paths of `command` and all its subcommands, such as `["pgoutbox", "parked",
    /// "list"]`.
    fn command_paths(command: &clap::Command, parent_path: &[String]) -> Vec<Vec<String>> {
        let words = [parent_path, &[command.get_name().to_owned()]].concat();
        let descendants = command.get_subcommands().flat_map(|child| command_paths(child, &words));
        std::iter::once(words.clone()).chain(descendants).collect()
    }

    #[test]
    fn every_command_has_a_page_and_completions_in_every_shell() {
        let share_directory = tempfile::tempdir().unwrap();
        write(share_directory.path(), &Cli::command()).unwrap();
        let read = |name: &str| fs::read_to_string(share_directory.path().join(name)).unwrap();
        let completions = [
            read("bash-completion/completions/pgoutbox.bash"),
            read("zsh/site-functions/_pgoutbox"),
            read("fish/vendor_completions.d/pgoutbox.fish"),
        ];

        let commands = command_paths(&Cli::command(), &[]);
        // This lower bound ensures that the loop really covers the subcommands.
        assert!(commands.len() > 15, "{commands:?}");
        for words in commands {
            let page = read(&format!("man/man1/{}.1", words.join("-")));
            assert!(page.contains(".SH SYNOPSIS"), "{page}");
            let name = words.last().unwrap();
            assert!(completions.iter().all(|text| text.contains(name)), "{words:?}");
            assert!(completions.iter().all(|text| !text.contains(HIDDEN_COMMAND)));
        }
    }
}
