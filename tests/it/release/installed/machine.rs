//! A Debian that has the package and nothing else.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::support::{Process, Settings, children_of, wait_until};

/// What the package is tested on.
pub(super) const RELEASES: [&str; 2] = ["bookworm", "trixie"];

/// A systemd as the first process of namespaces of its own; dropping it ends all that runs there.
pub(super) struct Machine {
    _processes: Process,
    init: u32,
    _dir: TempDir,
}

impl Machine {
    pub(super) async fn boot(release: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let mut command = Command::new("unshare");
        command.args(["--pid", "--mount", "--cgroup", "--uts", "--fork", "--kill-child"]);
        command.arg("tests/it/release/installed/boot.sh");
        command.arg(Path::new(&env::var("DEBIAN_MACHINES").expect("make test-dist")).join(release));
        command.arg(made(".deb"));
        let mut processes = Process::start(command, &dir.path().join("log"));
        let mut init = None;
        let pid = processes.pid();
        processes
            .wait_ready(async |_| {
                init = children_of(pid).first().copied();
                init.is_some_and(|init| {
                    let state = enter(init, "systemctl").arg("is-system-running").output().unwrap();
                    [&b"running\n"[..], b"degraded\n"].contains(&&*state.stdout)
                })
            })
            .await;
        Self { _processes: processes, init: init.unwrap(), _dir: dir }
    }

    /// A command of its own.
    pub(super) fn command(&self, program: &str) -> Command {
        enter(self.init, program)
    }

    pub(super) fn run(&self, line: &str) -> Output {
        let mut words = line.split(' ');
        let mut command = self.command(words.next().unwrap());
        command.args(words).stdin(Stdio::null()).output().unwrap()
    }

    /// A command that has to succeed.
    pub(super) fn systemctl(&self, words: &str) {
        let output = self.run(&format!("systemctl {words}"));
        assert!(output.status.success(), "{output:?}");
    }

    /// Writes a file below `/etc/pgoutbox`.
    pub(super) fn write(&self, name: &str, text: &str) {
        let folder = format!("/proc/{}/root/etc/pgoutbox", self.init);
        fs::write(Path::new(&folder).join(name), text).unwrap();
    }

    pub(super) fn configure(&self, settings: &Settings) {
        self.write("pgoutbox.yaml", &settings.text());
    }

    /// What the relay has said.
    pub(super) fn log(&self) -> String {
        let output = self.run("journalctl --quiet --output=cat _COMM=pgoutbox");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the relay's log has this.
    pub(super) async fn wait_for_log(&self, words: &str) {
        let what = format!("`{words}` in the journal");
        wait_until(&what, async || self.log().contains(words).then_some(())).await;
    }

    /// The last words of each relay that has ended with a failure.
    pub(super) fn ends(&self) -> Vec<String> {
        let log = self.log();
        let errors = log.lines().filter(|line| line.starts_with("error: "));
        errors.map(str::to_owned).collect()
    }

    /// Waits until there are more than `count` such ends, the last one for this reason.
    pub(super) async fn wait_for_end(&self, count: usize, reason: &str) {
        wait_until(&format!("an end by `{reason}`"), async || {
            let ends = self.ends();
            let last = ends.last()?;
            (ends.len() > count && last.contains(reason)).then_some(())
        })
        .await;
    }

    /// Waits until a unit is `inactive`, `failed`, ….
    pub(super) async fn wait_state(&self, unit: &str, state: &str) {
        wait_until(&format!("{unit} to be {state}"), async || {
            let output = self.run(&format!("systemctl is-active {unit}"));
            (String::from_utf8(output.stdout).unwrap().trim() == state).then_some(())
        })
        .await;
    }
}

/// A command in the namespaces of a process.
fn enter(pid: u32, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &pid.to_string(), "--mount", "--pid", "--cgroup", "--uts"]);
    command.args(["--root", "--wd", "--", program]).env_clear().env("PATH", "/usr/sbin:/usr/bin");
    command
}

/// The file of `make dist` with this ending.
pub(super) fn made(ending: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/dist");
    let files = fs::read_dir(folder).expect("make dist").map(|entry| entry.unwrap().path());
    let mut made = files.filter(|path| path.to_str().unwrap().ends_with(ending));
    made.next().expect("make dist")
}
