//! Defines [`FleetMember`], and the rules that a member's file must follow beyond those of any
//! configuration.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::field::Field;
use super::{Config, ConfigError, Location, is_plain_name};

/// The file in a fleet's directory that has the supervisor's settings.
pub const FLEET_FILE: &str = "_fleet.yaml";

/// A relay that belongs to a *fleet*, the relays that one supervisor runs from one directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetMember {
    pub directory: PathBuf,
    /// The relay's name, which is also the stem of its file.
    pub name: String,
}

impl FleetMember {
    /// Fails if no relay's file can have this name. The file need not exist.
    pub fn new(directory: &Path, name: &str) -> Result<Self, ConfigError> {
        if !is_plain_name(name) || name.starts_with(['_', '.']) {
            let message = format!(
                "`{}` cannot be the name of a relay and its file: use only letters, digits, `_`, \
                 `-` and `.`, and start with neither `_` nor `.`",
                name.escape_debug()
            );
            return Err(ConfigError::about_file(directory, message));
        }
        Ok(Self { directory: directory.to_owned(), name: name.to_owned() })
    }

    /// Returns the member whose file is `path`, if [`FLEET_FILE`] lies beside it.
    pub fn beside_fleet_file(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?.strip_suffix(".yaml")?;
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let member = Self::new(directory.unwrap_or(Path::new(".")), name).ok()?;
        is_listed(&member.directory.join(FLEET_FILE)).then_some(member)
    }

    pub fn path(&self) -> PathBuf {
        self.directory.join(format!("{}.yaml", self.name))
    }

    /// Returns the path under which the supervisor serves this relay's HTTP endpoint.
    pub(super) fn http_path(&self) -> String {
        format!("/relays/{}", self.name)
    }

    /// Checks `config`, which was parsed from `root`, against the rules for a member.
    pub(super) fn check(&self, root: &Field<'_>, config: &Config) -> Result<(), ConfigError> {
        // In an inspection, an earlier error such as a misspelled key may explain a missing one.
        let reports_missing_keys = root.recorded_error_count() == 0;
        let refuse = |location: Location, message: String| {
            root.fail_or_record(ConfigError::invalid(location, message))
        };

        let name = &self.name;
        let reason = "because a relay in a directory is named like its file";
        match root.entry("name") {
            Some(_) if config.name == *name => {}
            Some(field) if field.location.is_in_own_file() => {
                refuse(field.location, format!("`name` must be `{name}`, {reason}"))?;
            }
            // A name that is inherited from another relay's file must be corrected in this one.
            _ if reports_missing_keys => {
                refuse(root.location, format!("`name` is missing: add `name: {name}`, {reason}"))?;
            }
            _ => {}
        }

        if config.source.sharding().has_multiple_shards() {
            let backend = if config.source.postgres().is_some() { "postgres" } else { "cassandra" };
            let shard = ["source", backend, "shard"].into_iter().try_fold(root, Field::entry);
            let message = "a relay in a directory cannot have shards: move its file out of the \
                           directory, and run one process per shard";
            refuse(shard.map_or(root.location, |it| it.key_location), message.to_owned())?;
        }

        let Some(sinks) = root.entry("sinks") else {
            if reports_missing_keys {
                let message = "`sinks` is missing: a relay in a directory must name its broker or \
                               webhook";
                refuse(root.location, message.to_owned())?;
            }
            return Ok(());
        };
        for (name, sink) in sinks.map_entries().unwrap_or_default() {
            if let Some(stdout) = sink.entry("stdout") {
                let message = format!(
                    "sink `{name}` cannot be `stdout`, because nobody reads the output of a relay \
                     in a directory: use a broker or a webhook"
                );
                refuse(stdout.key_location, message)?;
            }
        }
        Ok(())
    }
}

/// Refuses an `http` section in a member's own file or in its bases.
pub(super) fn reject_own_http(root: &Field<'_>) -> Result<(), ConfigError> {
    let Some(http) = root.entry("http") else { return Ok(()) };
    let message = format!(
        "the relays in a directory share one HTTP endpoint: move `http` to `{FLEET_FILE}`, or \
         remove it"
    );
    root.fail_or_record(ConfigError::invalid(http.key_location, message))
}

/// Whether the directory has an entry for `path`. A broken link counts, so that it is reported as
/// unreadable instead of being taken for a file that was removed.
pub(super) fn is_listed(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Fails if `path`, which ends in `.yaml`, was saved as `.yml` instead, or is something that
/// reading could block on, such as a pipe.
pub(super) fn reject_unusable_file(path: &Path) -> Result<(), ConfigError> {
    let misnamed = path.with_extension("yml");
    if !is_listed(path) && is_listed(&misnamed) {
        return Err(wrong_extension(&misnamed));
    }
    if path.exists() && !path.is_file() {
        return Err(ConfigError::about_file(path, "is not a regular file"));
    }
    Ok(())
}

pub(super) fn wrong_extension(path: &Path) -> ConfigError {
    let message = "is not used: rename it so that it ends in `.yaml`, or remove it";
    ConfigError::about_file(path, message)
}
