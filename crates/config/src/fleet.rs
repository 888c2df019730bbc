//! Reads the directory of a fleet: the supervisor's own settings in [`FLEET_FILE`], and one relay
//! from each other YAML file.
//!
//! A name that starts with `_` or `.` is no relay. That leaves out the files that relays extend,
//! the lock files of editors, and the `..data` link of a Kubernetes volume.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::show_bytes;

use super::expand::ParseContext;
use super::field::{Field, Fields};
use super::file::FileText;
use super::member::{is_listed, reject_unusable_file, wrong_extension};
use super::{
    AlertsConfig, Config, ConfigError, ConfigFile, FLEET_FILE, FleetMember, HttpTls, Secret,
    StreamKey, WatchedFile, alerts, environment, http, memory, text, yaml,
};

/// The supervisor's settings. The fields mean the same as in [`Config`].
#[derive(Clone, Debug)]
pub struct FleetConfig {
    pub http_listen: Option<SocketAddr>,
    pub http_token: Option<Secret>,
    pub http_tls: Option<HttpTls>,
    pub pod_ip: Option<IpAddr>,
    /// Where the supervisor's own alerts go. It has no rules.
    pub alerts: AlertsConfig,
    pub watched_files: Vec<WatchedFile>,
}

impl FleetConfig {
    /// Reads [`FLEET_FILE`] in `directory`. Without that file, every setting has its default.
    pub fn load(directory: &Path) -> Result<Self, ConfigError> {
        let file_text = read_fleet_file(directory)?.map_or_default(|file| file.text);
        let env = environment(/* shard_flag */ None);
        let context = ParseContext::new(&env, &text::read, directory.to_owned());
        let config = yaml::parse(&file_text, &context).and_then(|root| Self::parse(&root));
        let path = directory.join(FLEET_FILE);
        config.map_err(|error| context.mistakes.append_correction(error).in_file(Some(&path)))
    }

    fn parse(root: &Field<'_>) -> Result<Self, ConfigError> {
        let fields = fleet_file_fields(root)?;
        let http = fields.read_or("http", "{}", http::parse_http)?;
        let alerts = fields.read_or("alerts", "{}", parse_fleet_alerts)?;
        Ok(Self {
            http_listen: http.listen,
            http_token: http.token,
            http_tls: http.tls,
            pod_ip: http::pod_ip(root)?,
            alerts,
            watched_files: root.context.watched_files.take(),
        })
    }

    pub fn http_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }
}

/// Reads [`FLEET_FILE`], or returns `None` if `directory` does not have it.
pub(super) fn read_fleet_file(directory: &Path) -> Result<Option<FileText>, ConfigError> {
    let path = directory.join(FLEET_FILE);
    reject_unusable_file(&path)?;
    is_listed(&path).then(|| FileText::read(&path)).transpose()
}

/// Returns the sections of [`FLEET_FILE`], whose top level is `root`.
pub(super) fn fleet_file_fields<'a>(root: &'a Field<'_>) -> Result<Fields<'a>, ConfigError> {
    root.map_with_keys(&["http", "alerts"])
}

fn parse_fleet_alerts(field: &Field<'_>) -> Result<AlertsConfig, ConfigError> {
    if let Some(rules) = field.entry("rules").or_else(|| field.entry("defaults")) {
        let message = format!(
            "`{}` applies only to relays: move it to a file that they extend, such as `_base.yaml`",
            rules.path
        );
        return Err(ConfigError::invalid(rules.key_location, message));
    }
    Ok(AlertsConfig { rules: Vec::new(), ..alerts::parse_alerts(field)? })
}

/// A member's texts, and the configuration that was parsed from them.
#[derive(Clone, Debug)]
pub struct LoadedRelay {
    pub file: ConfigFile,
    pub config: Config,
}

/// A file that is meant as a relay, whether or not it is valid.
#[derive(Clone, Debug)]
pub struct FleetEntry {
    pub member: FleetMember,
    pub loaded: Result<LoadedRelay, Failure>,
}

/// The relays that a directory described when it was read.
#[derive(Clone, Debug)]
pub struct FleetDirectory {
    /// The entries, sorted by their unique names. An entry is loaded even if it has
    /// [conflicts](Self::conflicts).
    pub entries: Vec<FleetEntry>,
}

impl FleetDirectory {
    /// Reads and parses every relay's file. Fails only if the directory cannot be listed.
    pub fn read(directory: &Path) -> Result<Self, Failure> {
        let paths = list_yaml_files(directory).map_err(|error| {
            ConfigError::about_file(directory, format!("cannot be listed: {error}"))
        })?;

        let mut names = BTreeSet::new();
        let mut entries = Vec::new();
        for path in paths {
            let mut name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            // `orders.yml` beside `orders.yaml` must not hide that relay.
            if names.contains(&name) {
                name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            }
            if names.insert(name.clone()) {
                let loaded = load_relay(directory, &name, &path).map_err(Failure::from);
                let member = FleetMember { directory: directory.to_owned(), name };
                entries.push(FleetEntry { member, loaded });
            }
        }
        entries.sort_by(|a, b| a.member.name.cmp(&b.member.name));
        Ok(Self { entries })
    }

    /// Returns a failure for each relay that has the same [`StreamKey`] as another, by its name.
    pub fn conflicts(&self) -> BTreeMap<String, Failure> {
        let mut conflicts = BTreeMap::new();
        for relays in self.relays_by_stream().into_values() {
            for (member, config) in &relays {
                if let Some((other, _)) = relays.iter().find(|(other, _)| other != member) {
                    conflicts.insert(member.name.clone(), conflict(member, config, other));
                }
            }
        }
        conflicts
    }

    /// Returns a warning if the relays can need more memory than the process's cgroup allows.
    pub fn memory_warning(&self) -> Option<Advice> {
        self.memory_warning_for(memory::cgroup_limit(Path::new("/"))?)
    }

    fn memory_warning_for(&self, limit_bytes: u64) -> Option<Advice> {
        let predicted_bytes = self.predicted_memory_bytes();
        let predicted = show_bytes(predicted_bytes as f64);
        let limit = show_bytes(limit_bytes as f64);
        (predicted_bytes > limit_bytes).then(|| Advice {
            cause: format!(
                "during an outage of their sinks, the relays can need {predicted} of memory, but \
                 the limit is {limit}"
            ),
            fix: "raise the memory limit, or give the relays' sources a smaller window, as in \
                  `window: {bytes: 1MiB, events: 1000}`"
                .to_owned(),
        })
    }

    /// Returns the memory that the valid relays need when all their windows are full.
    pub fn predicted_memory_bytes(&self) -> u64 {
        self.valid_relays().map(|(_, config)| memory::predicted_bytes(config)).sum()
    }

    fn valid_relays(&self) -> impl Iterator<Item = (&FleetMember, &Config)> {
        let entries = self.entries.iter();
        entries.filter_map(|entry| Some((&entry.member, &entry.loaded.as_ref().ok()?.config)))
    }

    fn relays_by_stream(&self) -> BTreeMap<StreamKey, Vec<(&FleetMember, &Config)>> {
        let mut relays: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (member, config) in self.valid_relays() {
            if let Some(key) = StreamKey::of(config) {
                relays.entry(key).or_default().push((member, config));
            }
        }
        relays
    }
}

impl FleetMember {
    /// Whether this member's file exists and has the PostgreSQL slot `slot`, on any server. Fails
    /// if the file exists but cannot be used, so that its slot is unknown.
    pub fn has_slot(&self, slot: &str) -> Result<bool, ConfigError> {
        if !is_listed(&self.path()) {
            return Ok(false);
        }
        let config = ConfigFile::read_member(self)?.parse(/* shard_flag */ None)?;
        Ok(config.source.postgres().is_some_and(|source| source.slot.as_deref() == Some(slot)))
    }
}

/// Fails if a reload from `running` to `next` would move a member to a stream that another file in
/// its directory has. A member that keeps its stream is not refused for another file's mistake.
pub fn require_free_stream(running: &Config, next: &Config) -> Result<(), Failure> {
    let (Some(member), Some(key)) = (&next.member, StreamKey::of(next)) else { return Ok(()) };
    if StreamKey::of(running).as_ref() == Some(&key) {
        return Ok(());
    }
    let directory = FleetDirectory::read(&member.directory)?;
    let relays = directory.relays_by_stream().remove(&key).unwrap_or_default();
    match relays.into_iter().find(|(other, _)| other.name != member.name) {
        Some((other, _)) => Err(conflict(member, next, other)),
        None => Ok(()),
    }
}

/// Returns the failure of `member`, whose `config` has the same stream as `other`.
fn conflict(member: &FleetMember, config: &Config, other: &FleetMember) -> Failure {
    let (setting, key) = match config.source.postgres() {
        Some(_) => ("server and slot", "source.postgres.slot"),
        None => ("keyspace and group", "source.cassandra.group"),
    };
    let message = format!(
        "has the same {setting} as `{}.yaml`, so one relay would consume the other's events",
        other.name
    );
    Failure::from(ConfigError::about_file(&member.path(), message))
        .fix(format!("give the newer of the two files its own `{key}`"))
}

/// Lists the files that are meant as relays. Those that end in `.yaml` come first.
fn list_yaml_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let is_hidden = entry.file_name().to_string_lossy().starts_with(['_', '.']);
        let path = entry.path();
        let extension = path.extension().unwrap_or_default();
        if !is_hidden && ["yaml", "yml"].iter().any(|it| extension.eq_ignore_ascii_case(it)) {
            paths.push(path);
        }
    }
    paths.sort_by_key(|path| (!has_relay_extension(path), path.clone()));
    Ok(paths)
}

fn has_relay_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml")
}

fn load_relay(directory: &Path, name: &str, path: &Path) -> Result<LoadedRelay, ConfigError> {
    if !has_relay_extension(path) {
        return Err(wrong_extension(path));
    }
    let file = ConfigFile::read_member(&FleetMember::new(directory, name)?)?;
    let config = file.parse(/* shard_flag */ None)?;
    Ok(LoadedRelay { file, config })
}

#[cfg(test)]
mod tests;
