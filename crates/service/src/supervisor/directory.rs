//! Reads a directory of relays into the form that the plan takes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{
    Config, ConfigFile, FLEET_FILE, FleetConfig, FleetDirectory, FleetEntry, FleetMember,
    LoadedRelay, Severity, SourceConfig, StreamKey, WatchedFile,
};
use pgoutbox_primitives::advice::{Advice, CHECK, RELOAD};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::plan::{DirectoryRefusal, RelayFiles, Revision};
use crate::fleet_status::FleetProblem;
use crate::process::endpoint_change_failure;

/// How often to check the secrets that `_fleet.yaml` references for changes.
const SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What the fleet's supervisor keeps of a relay's file.
#[derive(Debug)]
pub(super) struct RelayText {
    pub(super) file: ConfigFile,
    pub(super) source: SourceConfig,
    pub(super) member: Option<FleetMember>,
}

impl RelayText {
    /// `config` is the result of parsing `file`.
    pub(super) fn revision(file: ConfigFile, config: Config) -> Revision<Arc<Self>> {
        Revision {
            digest: file.digest(),
            stream: StreamKey::of(&config),
            grace_period: config.grace_period,
            content: Arc::new(Self { file, source: config.source, member: config.member }),
        }
    }
}

pub(super) struct DirectoryScan {
    pub(super) fleet_file: FleetFile,
    pub(super) files: RelayFiles<Arc<RelayText>>,
    pub(super) memory_warning: Option<Advice>,
}

impl DirectoryScan {
    /// Reads and parses every file. `running` has the settings in effect, except at the start.
    pub(super) fn read(
        directory: &Path,
        running: Option<&FleetConfig>,
    ) -> Result<Self, DirectoryRefusal> {
        let check = || format!("`{CHECK}` shows why; correct that, and run `{RELOAD}`");
        let listing = FleetDirectory::read(directory)
            .map_err(|failure| refuse(failure, "the directory cannot be read", check()))?;
        // An empty directory is more likely a failed mount than the wish to stop every relay.
        if listing.entries.is_empty() {
            let message = format!("the directory `{}` has no relay's file", directory.display());
            let fix = "add a file `NAME.yaml` for each relay";
            let failure = Failure::configuration(message).fix(fix);
            let fix = format!("{fix}, and run `{RELOAD}`");
            return Err(refuse(failure, "the directory has no relay's file", fix));
        }

        let fleet_file = FleetFile::read(directory)
            .map_err(|failure| refuse(failure, &format!("`{FLEET_FILE}` is invalid"), check()))?;
        let next = &fleet_file.config;
        if let Some(running) = running
            && (running.http_listen != next.http_listen || running.http_tls != next.http_tls)
        {
            let failure = endpoint_change_failure();
            let cause = failure.to_string();
            let fix = failure.known_fix().unwrap_or_default().to_owned();
            return Err(refuse(failure, &cause, fix));
        }

        let memory_warning = listing.memory_warning();
        let files = listing.entries.into_iter().map(|FleetEntry { member, loaded }| {
            let file = loaded.map(|LoadedRelay { file, config }| RelayText::revision(file, config));
            (member.name, file)
        });
        Ok(Self { fleet_file, files: files.collect(), memory_warning })
    }
}

/// `cause` and `fix` are public, so they must not quote a file.
fn refuse(failure: Failure, cause: &str, fix: String) -> DirectoryRefusal {
    let cause = format!("nothing was applied, because {cause}");
    let problem = FleetProblem { severity: Severity::Warning, cause, fix: Some(fix) };
    DirectoryRefusal { failure, problem }
}

pub(super) fn log_memory_warning(warning: Option<Advice>) {
    if let Some(Advice { cause, fix }) = warning {
        warn!(fix, "{cause}");
    }
}

/// The settings of the fleet itself.
#[derive(Clone)]
pub(super) struct FleetFile {
    pub(super) config: Arc<FleetConfig>,
    /// The content of `_fleet.yaml`, or `None` without that file.
    text: Option<Vec<u8>>,
}

impl FleetFile {
    fn read(directory: &Path) -> Result<Self, Failure> {
        let text = fs::read(directory.join(FLEET_FILE)).ok();
        Ok(Self { config: Arc::new(FleetConfig::load(directory)?), text })
    }

    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.text == other.text && self.config.watched_files == other.config.watched_files
    }

    /// Waits until a referenced secret has changed, and returns the settings with its new value.
    pub(super) async fn wait_for_rotation(self, directory: PathBuf) -> Self {
        if self.config.watched_files.is_empty() {
            return std::future::pending().await;
        }
        loop {
            sleep(SECRET_CHECK_INTERVAL).await;
            let (current, directory) = (self.clone(), directory.clone());
            if let Ok(Some(next)) = spawn_blocking(move || current.rotated(&directory)).await {
                info!("a file referenced by `{FLEET_FILE}` has changed");
                return next;
            }
        }
    }

    /// Returns `None` unless a secret has changed. It also does so while the file itself has an
    /// edit, which nobody has asked to apply.
    fn rotated(&self, directory: &Path) -> Option<Self> {
        if !self.config.watched_files.iter().any(WatchedFile::has_changed) {
            return None;
        }
        Self::read(directory).ok().filter(|next| next.text == self.text)
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::FailureClass;

    use super::*;

    fn refusal(directory: &Path, running: Option<&FleetConfig>) -> DirectoryRefusal {
        DirectoryScan::read(directory, running).err().unwrap()
    }

    #[test]
    fn an_empty_directory_and_a_refused_fleet_file_apply_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        assert_eq!(refusal(directory, None).failure.class(), FailureClass::Configuration);

        // The mistake in a relay's file concerns only that relay.
        fs::write(directory.join("orders.yaml"), "unfinished").unwrap();
        let first = DirectoryScan::read(directory, None).unwrap();
        assert!(first.files["orders"].is_err());

        fs::write(directory.join(FLEET_FILE), "hunter2: 1").unwrap();
        let cause = refusal(directory, None).problem.cause;
        assert_eq!(cause, "nothing was applied, because `_fleet.yaml` is invalid");

        fs::write(directory.join(FLEET_FILE), "http: {listen: '127.0.0.1:1'}").unwrap();
        let fix = refusal(directory, Some(&first.fleet_file.config)).problem.fix;
        assert!(fix.unwrap().contains("restart"));
    }

    #[test]
    fn a_rotated_token_is_used_but_applies_no_edit() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let write = |name: &str, text: &str| fs::write(directory.join(name), text).unwrap();
        write("token", "the-first-token-0123456789abcdef");
        write(FLEET_FILE, "http: {token: '${file:token}'}");
        let running = FleetFile::read(directory).unwrap();
        assert!(running.rotated(directory).is_none());

        write("token", "the-second-token-0123456789abcdef");
        let next = running.rotated(directory).unwrap();
        assert!(!next.is_same_as(&running));
        assert!(next.config.http_token.as_ref().unwrap().expose().contains("second"));

        write(FLEET_FILE, "http: {token: '${file:token}'}\nalerts: {repeat: 5m}");
        assert!(running.rotated(directory).is_none());
    }
}
