//! Runs the commands that print a secret, which are configured as `password_command` or
//! `token_command`.
//!
//! A command's run time and output are limited. Its output is never shown, not even when it fails.

use std::io::{self, Read as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use pgoutbox_config::{Secret, SecretCommand};
use pgoutbox_primitives::failure::Failure;
use rustix::process::{Pid, Signal, kill_process_group};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_SECRET_BYTES: u64 = 64 << 10;

/// Runs `command`, blocking until it ends, and returns its standard output without trailing
/// whitespace. `setting` is the name of the command's setting, for messages.
pub fn run(command: &SecretCommand, setting: &str) -> Result<Secret, Failure> {
    let SecretCommand { program, arguments } = command;
    let failed = |what: String| {
        Failure::fixable(format!("`{setting}` {what}"))
            .fix("run the command manually as the relay's user to see its output")
    };
    let child = Command::new(program)
        .args(arguments.iter().map(Secret::expose))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        // A process group of its own lets a timeout kill the command's children too.
        .process_group(0)
        .spawn()
        .map_err(|error| failed(format!("cannot run `{program}`: {error}")))?;
    let group = i32::try_from(child.id()).ok().and_then(Pid::from_raw);

    let kill = || {
        if let Some(group) = group {
            kill_process_group(group, Signal::KILL).ok();
        }
    };

    let (sender, receiver) = mpsc::sync_channel(1);
    // Sending fails after a timeout, when the receiver is gone and the result is not needed.
    let wait = move || sender.send(wait_for_output(child)).ok();
    if let Err(error) = thread::Builder::new().spawn(wait) {
        kill();
        return Err(failed(format!("cannot wait for `{program}`: {error}")));
    }
    let Ok(ended) = receiver.recv_timeout(COMMAND_TIMEOUT) else {
        kill();
        return Err(failed(format!("timed out after {} s", COMMAND_TIMEOUT.as_secs())));
    };

    let (status, printed) = ended.map_err(|error| failed(format!("failed: {error}")))?;
    if printed.len() as u64 > MAX_SECRET_BYTES {
        return Err(failed(format!("printed more than {} KiB", MAX_SECRET_BYTES / 1024)));
    }
    match (status.code(), status.signal()) {
        (Some(0), _) => {}
        (Some(code), _) => return Err(failed(format!("failed with exit code {code}"))),
        (None, signal) => {
            return Err(failed(format!("was terminated by signal {}", signal.unwrap_or_default())));
        }
    }
    match String::from_utf8(printed).as_deref().map(str::trim_end) {
        Ok("") => Err(failed("produced no output".to_owned())),
        Ok(secret) => Ok(Secret::new(secret)),
        Err(_) => Err(failed("produced output that is not valid UTF-8".to_owned())),
    }
}

/// Reads the child's output, closes the pipe, and waits for the child to exit. It stops reading one
/// byte beyond [`MAX_SECRET_BYTES`], which tells the caller that the output is too long.
fn wait_for_output(mut child: Child) -> io::Result<(ExitStatus, Vec<u8>)> {
    let mut printed = Vec::new();
    if let Some(output) = child.stdout.take() {
        output.take(MAX_SECRET_BYTES + 1).read_to_end(&mut printed)?;
    }
    Ok((child.wait()?, printed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(line: &str) -> Result<Secret, Failure> {
        let arguments = vec![Secret::new("-c"), Secret::new(line)];
        run(&SecretCommand { program: "sh".to_owned(), arguments }, "password_command")
    }

    #[test]
    fn the_secret_is_the_output_without_its_newline() {
        assert_eq!(shell("echo ' two words'").unwrap().expose(), " two words");
    }

    #[test]
    fn a_failure_names_its_cause_but_never_shows_the_output() {
        for (line, expected) in [
            ("echo hush; echo hush >&2; exit 3", "`password_command` failed with exit code 3"),
            ("true", "`password_command` produced no output"),
            ("echo hush; kill -9 $$", "`password_command` was terminated by signal 9"),
            ("exec yes hush", "`password_command` printed more than 64 KiB"),
            // This prints 64 KiB and one byte. Unlike the endless command above, it exits
            // successfully, but must still be rejected.
            ("yes hush | head -c 65537", "`password_command` printed more than 64 KiB"),
        ] {
            assert_eq!(shell(line).unwrap_err().to_string(), expected, "{line}");
        }
        let missing = SecretCommand { program: "/no/such".to_owned(), arguments: vec![] };
        let failure = run(&missing, "token_command").unwrap_err().to_string();
        assert!(failure.starts_with("`token_command` cannot run `/no/such`: No such"), "{failure}");
    }

    #[test]
    fn a_hanging_command_is_killed_with_its_children() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pid");
        let failure = shell(&format!("sleep 600 & echo $! > {}; wait", file.display()));
        assert!(failure.unwrap_err().to_string().contains("timed out after 10 s"));
        let pid: i32 = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
        // The child ends soon after the signal, but may remain a zombie (state `Z`) until it is
        // reaped.
        let is_gone = || {
            let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            state.is_empty() || state.contains(") Z ")
        };
        // Poll for up to 10 s.
        let mut polls = (0..1000).map(|_| thread::park_timeout(Duration::from_millis(10)));
        assert!(polls.any(|()| is_gone()), "it still runs");
    }
}
