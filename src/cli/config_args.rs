//! Defines the options with which a command selects its configuration: a file, a directory of
//! relays, or one relay in such a directory.

use std::path::{Path, PathBuf};

use clap::Args;
use pgoutbox_config::{Config, ConfigFile, FleetDirectory, FleetMember, PostgresConfig};
use pgoutbox_primitives::advice;
use pgoutbox_primitives::failure::Failure;

const DEFAULT_CONFIG_FILE: &str = "pgoutbox.yaml";

/// How many relays a fix lists. A directory can have hundreds.
const MAX_LISTED_NAMES: usize = 10;

// The options with which a command selects its configuration file and shard.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ConfigArgs {
    /// Path to the configuration file, or to a directory of relays
    #[arg(
        short,
        long,
        value_name = "FILE",
        env = "PGOUTBOX_CONFIG",
        default_value = DEFAULT_CONFIG_FILE
    )]
    pub(crate) config: PathBuf,
    /// Use only this relay of the directory that `-c` names
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Use only this shard; overrides PGOUTBOX_SHARD and `shard.index`
    #[arg(long, value_name = "INDEX")]
    pub(super) shard: Option<u32>,
}

impl ConfigArgs {
    /// Returns the directory, if the command is for all the relays in one.
    pub(crate) fn directory(&self) -> Option<&Path> {
        (self.name.is_none() && self.config.is_dir()).then_some(self.config.as_path())
    }

    /// Returns the selected relay, if it belongs to a directory of relays. Its file need not exist.
    pub(crate) fn member(&self) -> Result<Option<FleetMember>, Failure> {
        let is_directory = self.config.is_dir();
        match &self.name {
            Some(name) if is_directory => Ok(Some(FleetMember::new(&self.config, name)?)),
            Some(_) => Err(Failure::configuration(format!(
                "`--name` selects a relay in a directory, but `{}` is not a directory",
                self.config.display()
            ))
            .fix("specify the directory with `-c`, or omit `--name`")),
            None if is_directory => Ok(None),
            None => Ok(FleetMember::beside_fleet_file(&self.config)),
        }
    }

    /// Returns the path of the selected file, which is `-c` itself unless there is a `--name`.
    pub(super) fn path(&self) -> PathBuf {
        match self.member() {
            Ok(Some(member)) if self.name.is_some() => member.path(),
            _ => self.config.clone(),
        }
    }

    /// Reads the selected file, and makes the commands in printed fixes select the same one.
    pub(crate) fn read(&self) -> Result<ConfigFile, Failure> {
        if self.is_default_file_missing() {
            return Err(Failure::configuration(format!(
                "`{DEFAULT_CONFIG_FILE}` not found in the current directory"
            ))
            .fix(
                "specify the file with `-c`, or generate one from your database: `pgoutbox init \
                 --example --url postgres://… > pgoutbox.yaml`",
            ));
        }
        if let Some(directory) = self.directory() {
            let message = format!("`{}` is a directory of relays", directory.display());
            return Err(Failure::configuration(message).fix(add_name_fix(&relay_names(directory))));
        }

        let Some(member) = self.member()? else {
            advice::set_config_file(&self.config);
            return Ok(ConfigFile::read(&self.config)?);
        };
        advice::set_fleet_member(&member.directory, &member.name);
        if self.name.is_none() {
            return Ok(ConfigFile::read(&self.config)?);
        }
        if matches!(member.path().try_exists(), Ok(false)) {
            let message = format!("`{}` does not exist", member.path().display());
            let names = list_names(&relay_names(&member.directory));
            return Err(Failure::configuration(message)
                .fix(format!("create it, or give `--name` another relay{names}")));
        }
        Ok(ConfigFile::read_member(&member)?)
    }

    /// [Reads](Self::read) and parses the configuration.
    pub(crate) fn load(&self) -> Result<Config, Failure> {
        Ok(self.read()?.parse(self.shard)?)
    }

    /// Loads the configuration for a command that supports only PostgreSQL, and fails for any other
    /// source.
    pub(crate) fn load_postgres(&self, command: &str) -> Result<Config<PostgresConfig>, Failure> {
        let unsupported =
            || Failure::configuration(format!("`pgoutbox {command}` needs PostgreSQL"));
        self.load()?.postgres().ok_or_else(unsupported)
    }

    /// Fails if `--shard` was given. Commands that always cover all shards call this.
    pub(crate) fn reject_shard_option(&self, command: &str) -> Result<(), Failure> {
        if self.shard.is_none() {
            return Ok(());
        }
        let message = format!("`pgoutbox {command}` always covers all shards");
        Err(Failure::configuration(message).fix("omit `--shard`"))
    }

    /// Returns whether the options select the default file, and no such file exists.
    pub(crate) fn is_default_file_missing(&self) -> bool {
        self.name.is_none()
            && self.config == Path::new(DEFAULT_CONFIG_FILE)
            && !self.config.exists()
    }
}

/// Returns the fix for a command that needs one relay, but was given all of `names`.
pub(super) fn add_name_fix(names: &[String]) -> String {
    format!("add `--name NAME`{}", list_names(names))
}

/// Returns the names of the relays in `directory`, or none if it is unreadable.
fn relay_names(directory: &Path) -> Vec<String> {
    let entries = FleetDirectory::read(directory).map_or_default(|fleet| fleet.entries);
    entries.into_iter().map(|entry| entry.member.name).collect()
}

/// Returns a clause that lists the first of `names`, to be appended to a fix.
fn list_names(names: &[String]) -> String {
    if names.is_empty() {
        return "; there is no relay yet".to_owned();
    }
    let listed = names.iter().take(MAX_LISTED_NAMES).map(|name| format!("`{name}`"));
    let listed = Vec::from_iter(listed).join(" or ");
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => format!(": {listed}"),
        omitted => format!(": {listed} or one of {omitted} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_lists_only_the_first_relays() {
        let names = |count: usize| Vec::from_iter((1..=count).map(|it| format!("r{it}")));
        assert_eq!(add_name_fix(&names(2)), "add `--name NAME`: `r1` or `r2`");
        assert!(add_name_fix(&names(300)).ends_with("`r10` or one of 290 more"));
    }
}
