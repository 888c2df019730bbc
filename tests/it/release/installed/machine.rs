//! Boots a minimal Debian or Ubuntu system with systemd and the pgoutbox package in Linux
//! namespaces, for the tests of the installed package.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::common::repo_path;
use crate::support::{Process, Settings, children_of, wait_until};

/// The releases that the package is tested on: Ubuntu 22.04, which has the oldest supported
/// systemd, and Debian 12 and 13.
pub(super) const RELEASES: [&str; 3] = ["jammy", "bookworm", "trixie"];

/// A system whose systemd runs as PID 1 in its own namespaces. Dropping it kills all of its
/// processes.
pub(super) struct Machine {
    /// The `unshare` process that created the namespaces. Its child, systemd, dies with it.
    _unshare: Process,
    /// The process ID of the machine's systemd, as the host sees it.
    systemd_pid: u32,
    _log_dir: TempDir,
}

impl Machine {
    /// Boots `release` with the package installed, and waits until systemd has finished
    /// starting.
    pub(super) async fn boot(release: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let mut command = Command::new("unshare");
        command.args(["--pid", "--mount", "--cgroup", "--uts", "--fork", "--kill-child"]);
        // The script takes the release's root file system and the package. It installs the package
        // there, and then becomes systemd.
        command.arg(repo_path("tests/it/release/installed/boot.sh"));
        let machines = env::var("DEBIAN_MACHINES").expect("run this test with `make test-dist`");
        command.arg(Path::new(&machines).join(release));
        command.arg(dist_artifact(".deb"));
        let mut unshare = Process::start(command, &dir.path().join("log"));

        let mut systemd_pid = None;
        let unshare_pid = unshare.pid();
        unshare
            // systemd has finished starting when it reports `running`, or `degraded` if some unit
            // has failed.
            .wait_ready(async |_| {
                systemd_pid = children_of(unshare_pid).first().copied();
                let Some(pid) = systemd_pid else { return false };
                let state = command_in_namespaces(pid, "systemctl")
                    .arg("is-system-running")
                    .output()
                    .unwrap();
                state.stdout == b"running\n" || state.stdout == b"degraded\n"
            })
            .await;
        Self { _unshare: unshare, systemd_pid: systemd_pid.unwrap(), _log_dir: dir }
    }

    /// Returns a command that runs `program` inside the machine.
    pub(super) fn command(&self, program: &str) -> Command {
        command_in_namespaces(self.systemd_pid, program)
    }

    /// Runs a command line inside the machine. The line is split at spaces, without a shell.
    pub(super) fn run(&self, line: &str) -> Output {
        let mut words = line.split(' ');
        let mut command = self.command(words.next().unwrap());
        command.args(words).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs `systemctl` with space-separated `arguments`, and asserts that it succeeds.
    pub(super) fn systemctl(&self, arguments: &str) {
        let output = self.run(&format!("systemctl {arguments}"));
        assert!(output.status.success(), "{output:?}");
    }

    /// Writes a file below `/etc/pgoutbox`, and creates its folder if necessary.
    pub(super) fn write(&self, name: &str, text: &str) {
        let folder = format!("/proc/{}/root/etc/pgoutbox", self.systemd_pid);
        let path = Path::new(&folder).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(super) fn write_config(&self, settings: &Settings) {
        self.write("pgoutbox.yaml", &settings.text());
    }

    /// Adds the lines `directives` to the `[Service]` section of `service`, as `systemctl edit`
    /// does.
    pub(super) fn add_drop_in(&self, service: &str, directives: &str) {
        let pid = self.systemd_pid;
        let folder = PathBuf::from(format!("/proc/{pid}/root/etc/systemd/system/{service}.d"));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("override.conf"), format!("[Service]\n{directives}\n")).unwrap();
        self.systemctl("daemon-reload");
    }

    /// Returns the relay's output from the systemd journal.
    pub(super) fn log(&self) -> String {
        let output = self.run("journalctl --quiet --output=cat _COMM=pgoutbox");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the relay's log contains `text`.
    pub(super) async fn wait_for_log(&self, text: &str) {
        let what = format!("`{text}` in the journal");
        wait_until(&what, async || self.log().contains(text).then_some(())).await;
    }

    /// Returns the final error line of each relay process that has exited with a failure.
    pub(super) fn exit_errors(&self) -> Vec<String> {
        let log = self.log();
        let errors = log.lines().filter(|line| line.starts_with("error: "));
        errors.map(str::to_owned).collect()
    }

    /// Waits until the relay has failed more than `previous_count` times, and its latest error
    /// contains `reason`.
    pub(super) async fn wait_for_exit_error(&self, previous_count: usize, reason: &str) {
        wait_until(&format!("an exit with the error `{reason}`"), async || {
            let errors = self.exit_errors();
            let last = errors.last()?;
            (errors.len() > previous_count && last.contains(reason)).then_some(())
        })
        .await;
    }

    /// Waits until a systemd unit is in `state`, such as `inactive` or `failed`.
    pub(super) async fn wait_for_unit_state(&self, unit: &str, state: &str) {
        wait_until(&format!("{unit} to be {state}"), async || {
            let output = self.run(&format!("systemctl is-active {unit}"));
            (String::from_utf8(output.stdout).unwrap().trim() == state).then_some(())
        })
        .await;
    }
}

/// Returns a command that runs `program` in the namespaces of the process `pid`.
fn command_in_namespaces(pid: u32, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", &pid.to_string(), "--mount", "--pid", "--cgroup", "--uts"]);
    command.args(["--root", "--wd", "--", program]).env_clear().env("PATH", "/usr/sbin:/usr/bin");
    command
}

/// Returns the path of the file built by `make dist` whose name ends with `suffix`.
pub(super) fn dist_artifact(suffix: &str) -> PathBuf {
    let folder = repo_path("target/dist");
    let entries = fs::read_dir(folder).expect("cannot read target/dist: run `make dist`");
    let files = entries.map(|entry| entry.unwrap().path());
    let mut matching = files.filter(|path| path.to_str().unwrap().ends_with(suffix));
    matching.next().expect("target/dist has no such file: run `make dist`")
}
