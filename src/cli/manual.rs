//! Man pages and completions, made from the command line's own definition.
//!
//! `make install` and `make dist` call this as `pgoutbox write-manual SHARE`. It is no command of the
//! definition: nothing that is made here, nor `--help`, shows it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap_complete::{Shell, generate_to};

use crate::failure::Failure;

const WORD: &str = "write-manual";

/// The directory to write to, if that is what the process's arguments ask for.
pub(super) fn wanted(arguments: impl IntoIterator<Item = OsString>) -> Option<PathBuf> {
    let mut arguments = arguments.into_iter().skip(1);
    (arguments.next()? == WORD).then(|| arguments.next().map(PathBuf::from)).flatten()
}

/// Writes them to where `man` and the shells look below `share`, such as `/usr/share`.
pub(super) fn write(share: &Path, command: &clap::Command) -> Result<(), Failure> {
    let written = write_pages(&share.join("man/man1"), command)
        .and_then(|()| write_completions(share, command));
    written.map_err(|error| {
        Failure::definite(format!("cannot write to `{}`", share.display())).cause(error)
    })
}

fn write_pages(folder: &Path, command: &clap::Command) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    clap_mangen::generate_to(command.clone(), folder)
}

fn write_completions(share: &Path, command: &clap::Command) -> io::Result<()> {
    for (shell, folder) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/site-functions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let folder = share.join(folder);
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

    /// Each command with the words that lead to it: `["pgoutbox", "parked", "list"]`.
    fn commands(command: &clap::Command, above: &[String]) -> Vec<Vec<String>> {
        let words = [above, &[command.get_name().to_owned()]].concat();
        let below = command.get_subcommands().flat_map(|below| commands(below, &words));
        std::iter::once(words.clone()).chain(below).collect()
    }

    #[test]
    fn every_command_has_a_page_and_completions_in_every_shell() {
        let share = tempfile::tempdir().unwrap();
        write(share.path(), &Cli::command()).unwrap();
        let read = |name: &str| fs::read_to_string(share.path().join(name)).unwrap();
        let completions = [
            read("bash-completion/completions/pgoutbox.bash"),
            read("zsh/site-functions/_pgoutbox"),
            read("fish/vendor_completions.d/pgoutbox.fish"),
        ];
        let commands = commands(&Cli::command(), &[]);
        assert!(commands.len() > 15, "{commands:?}");
        for words in commands {
            let page = read(&format!("man/man1/{}.1", words.join("-")));
            assert!(page.contains(".SH SYNOPSIS"), "{page}");
            let name = words.last().unwrap();
            assert!(completions.iter().all(|text| text.contains(name)), "{words:?}");
            assert!(completions.iter().all(|text| !text.contains(WORD)));
        }
    }
}
