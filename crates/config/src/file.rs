//! Reads the files of a configuration, and keeps their texts for a reload. The relay parses all
//! settings. `pgoutbox reload` parses only what it needs to reach the relay, so that it works
//! without the sinks' secrets and despite a mistake elsewhere in the file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use pgoutbox_primitives::failure::Failure;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::expand::ParseContext;
use super::field::{Field, Yaml};
use super::{
    Config, ConfigError, FleetMember, HttpTls, Inspection, Secret, SourceConfig, environment,
    extends, fleet, http, member, read_file, root, shard, source, text, yaml,
};

/// The texts of a relay's file and of those that it inherits from. They are read once, so that the
/// digest describes exactly what is parsed. The secrets in `${file:…}` are read by each parse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigFile {
    own: FileText,
    shared: SharedFiles,
    member: Option<FleetMember>,
}

/// The files from which a relay's own file inherits settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFiles {
    /// The chain of `extends`, starting with the file that the relay's own file names.
    bases: Vec<FileText>,
    /// The file from which a fleet's member takes its `http` section, if the directory has it.
    fleet: Option<FileText>,
}

impl SharedFiles {
    fn iter(&self) -> impl Iterator<Item = &FileText> {
        self.bases.iter().chain(&self.fleet)
    }

    /// Returns `own`, followed by the paths of these files.
    pub(super) fn paths_after(&self, own: PathBuf) -> Vec<PathBuf> {
        std::iter::once(own).chain(self.iter().map(|file| file.path.clone())).collect()
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileText {
    pub(super) path: PathBuf,
    pub(super) text: String,
}

impl FileText {
    pub(super) fn read(path: &Path) -> Result<Self, ConfigError> {
        Ok(Self { path: path.to_owned(), text: read_file(path)? })
    }

    pub(super) fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new(""))
    }
}

/// Hides the text, which may contain passwords.
impl fmt::Debug for FileText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileText").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The settings with which a command reaches a relay's HTTP endpoint, and recognizes the relay.
#[derive(Debug)]
pub struct RelayAccess {
    /// The listen address of the selected shard, or of each shard if none is selected. It is empty
    /// with `http.listen: off`.
    pub addresses: Vec<SocketAddr>,
    /// The same as [`Config::http_path`].
    pub path: String,
    pub token: Option<Secret>,
    pub tls: Option<HttpTls>,
    /// The relay's name. Like `slot` and `group`, it is `None` if the file omits it or it cannot
    /// be resolved.
    pub name: Option<String>,
    pub slot: Option<String>,
    /// The Cassandra consumer group.
    pub group: Option<String>,
    /// The database that has the relay's token, or why that section cannot be parsed.
    pub source: Result<SourceConfig, Failure>,
}

impl ConfigFile {
    /// Reads the file at `path` and those that it extends. It is a fleet's member if it is
    /// [beside the fleet's file](FleetMember::beside_fleet_file).
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::read_as(path, FleetMember::beside_fleet_file(path))
    }

    pub fn read_member(member: &FleetMember) -> Result<Self, ConfigError> {
        Self::read_as(&member.path(), Some(member.clone()))
    }

    /// Reads the files of `running` as they are now. The relay neither joins nor leaves a fleet,
    /// even if the fleet's file has appeared or vanished.
    pub fn reread(running: &Config) -> Result<Self, ConfigError> {
        Self::read_as(&running.file.clone().unwrap_or_default(), running.member.clone())
    }

    fn read_as(path: &Path, member: Option<FleetMember>) -> Result<Self, ConfigError> {
        let mut shared = SharedFiles::default();
        if let Some(member) = &member {
            member::reject_unusable_file(path)?;
            shared.fleet = fleet::read_fleet_file(&member.directory)?;
        }
        let mut file = Self { own: FileText::read(path)?, shared, member };
        file.read_bases(&text::read)?;
        Ok(file)
    }

    /// Returns a file outside any fleet. The caller must call [`Self::read_bases`] next.
    pub(super) fn from_text(path: PathBuf, text: String) -> Self {
        Self { own: FileText { path, text }, shared: SharedFiles::default(), member: None }
    }

    pub(super) fn read_bases(
        &mut self,
        read: &dyn Fn(&Path) -> io::Result<String>,
    ) -> Result<(), ConfigError> {
        let result = extends::read_bases(&self.own, &mut self.shared.bases, read);
        result.map_err(|error| error.in_files(&self.paths()))
    }

    /// Returns the files as they were when `config` was parsed from them, without any later edit.
    pub fn as_applied(config: &Config) -> Self {
        let path = config.file.clone().unwrap_or_default();
        let own = FileText { path, text: config.text.expose().to_owned() };
        Self { own, shared: config.shared_files.clone(), member: config.member.clone() }
    }

    /// Returns the SHA-256 digest of the texts, in lowercase hexadecimal. For a single file, it is
    /// that of its text.
    pub fn digest(&self) -> String {
        let mut digest = Context::new(&SHA256);
        digest.update(self.own.text.as_bytes());
        for file in self.shared.iter() {
            // No text contains this separator.
            digest.update(b"\0");
            digest.update(file.text.as_bytes());
        }
        hex::encode(digest.finish())
    }

    /// Returns the same as [`Config::file_paths`].
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.shared.paths_after(self.own.path.clone())
    }

    /// Parses all settings, with the process's environment variables. `shard_flag` is the value of
    /// `--shard`.
    pub fn parse(&self, shard_flag: Option<u32>) -> Result<Config, ConfigError> {
        let config = self.parse_with(&environment(shard_flag), &text::read)?;
        Ok(Config { shard_flag, ..config.watching_certificates() })
    }

    /// Parses like [`Self::parse`], but collects all errors, and needs no secrets.
    pub fn inspect(&self, shard_flag: Option<u32>) -> Inspection {
        Inspection::of(self, &environment(shard_flag))
    }

    pub(super) fn parse_with(
        &self,
        env: &dyn Fn(&str) -> Option<String>,
        read: &dyn Fn(&Path) -> io::Result<String>,
    ) -> Result<Config, ConfigError> {
        let context = self.context(env, read);
        let config = self.settings(&context).and_then(|root| self.parse_settings(&root));
        // The parser collects likely mistakes, such as `$NAME` without braces. If it fails on such
        // a value, the error suggests the correction. If it succeeds, they become warnings.
        let config = config
            .map_err(|error| context.mistakes.append_correction(error).in_files(&self.paths()))?;
        let likely_mistakes = context.mistakes.take_warnings();
        let watched_files = context.watched_files.take();
        Ok(Config { likely_mistakes, watched_files, ..config })
    }

    /// Parses only the sections `http` and `source`, and the relay's name.
    pub fn parse_access(&self, shard_flag: Option<u32>) -> Result<RelayAccess, ConfigError> {
        let env = environment(shard_flag);
        let context = self.context(&env, &text::read);
        let access = extends::merge(&self.own, &self.shared.bases, &context)
            .and_then(|root| self.with_fleet_http(root))
            .and_then(|root| read_access(&root, self));
        access.map_err(|error| error.in_files(&self.paths()))
    }

    pub(super) fn context<'a>(
        &self,
        env: &'a dyn Fn(&str) -> Option<String>,
        read: &'a dyn Fn(&Path) -> io::Result<String>,
    ) -> ParseContext<'a> {
        let mut context = ParseContext::new(env, read, self.own.directory().to_owned());
        context.shared_dirs = self.shared.iter().map(|file| file.directory().to_owned()).collect();
        context
    }

    /// Returns the settings of all files as one tree.
    pub(super) fn settings<'a>(
        &'a self,
        context: &'a ParseContext<'a>,
    ) -> Result<Field<'a>, ConfigError> {
        let root = extends::merge(&self.own, &self.shared.bases, context)?;
        if self.member.is_some() {
            member::reject_own_http(&root)?;
        }
        self.with_fleet_http(root)
    }

    /// Replaces a member's `http` section with that of its fleet.
    fn with_fleet_http<'a>(&'a self, mut root: Field<'a>) -> Result<Field<'a>, ConfigError> {
        if self.member.is_some() {
            root.remove_entry("http");
        }
        let Some(file) = &self.shared.fleet else { return Ok(root) };
        let file_index = self.shared.bases.len() + 1;
        let fleet_root = yaml::parse_file(&file.text, file_index, root.context)?;
        // A misspelled `http` must not leave the relay without the fleet's token.
        fleet::fleet_file_fields(&fleet_root)?;
        if let Some(http) = fleet_root.entry("http")
            && let Yaml::Map(entries) = &mut root.yaml
        {
            entries.push(("http".to_owned(), http.clone()));
        }
        Ok(root)
    }

    /// Parses the tree that [`Self::settings`] has returned.
    pub(super) fn parse_settings(&self, settings: &Field<'_>) -> Result<Config, ConfigError> {
        let config = root::parse_config(settings)?;
        if let Some(member) = &self.member {
            member.check(settings, &config)?;
        }
        Ok(Config {
            file: Some(self.own.path.clone()),
            text: Secret::new(self.own.text.as_str()),
            shared_files: self.shared.clone(),
            member: self.member.clone(),
            ..config
        })
    }
}

/// Reads the [`RelayAccess`] from the top level of `file`, and ignores all other settings.
fn read_access(root: &Field<'_>, file: &ConfigFile) -> Result<RelayAccess, ConfigError> {
    let fields = root.map_with_any_keys()?;
    let settings = fields.read_or("http", "{}", http::parse_http)?;

    let backends = fields.need("source")?.map_with_any_keys()?;
    let (source, sharding) = match backends.get("cassandra") {
        #[cfg(feature = "cassandra")]
        Some(cassandra) => {
            let source = cassandra.map_with_any_keys()?;
            // The number of partitions only limits the number of shards, which the relay checks
            // itself.
            let partitions = u32::MAX;
            let sharding = shard::parse_for_cassandra(&source, partitions)?;
            (source, sharding)
        }
        _ => {
            let source = backends.need("postgres")?.map_with_any_keys()?;
            let sharding = shard::parse_for_postgres(&source)?;
            (source, sharding)
        }
    };

    // Shards that share a file listen on consecutive ports. `has_index` means that one shard is
    // selected, or that there is only one. Otherwise the ports of all shards are listed.
    let port_offsets = if sharding.has_index {
        sharding.port_offset..sharding.port_offset + 1
    } else {
        0..sharding.own_shard.count
    };
    let addresses = port_offsets.map_while(|offset| {
        let listen = settings.listen?;
        let port = listen.port().checked_add(u16::try_from(offset).ok()?)?;
        Some(SocketAddr::new(listen.ip(), port))
    });

    let parsed_source = fields.need("source").and_then(source::parse_source);
    Ok(RelayAccess {
        addresses: addresses.collect(),
        path: file.member.as_ref().map_or_default(FleetMember::http_path),
        token: settings.token,
        tls: settings.tls,
        name: fields.get("name").and_then(|field| field.text().ok()),
        slot: source.get("slot").and_then(|field| field.text().ok()),
        group: source.get("group").and_then(|field| field.text().ok()),
        source: parsed_source.map_err(|error| error.in_files(&file.paths()).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_located_despite_missing_secrets_and_unknown_keys() {
        let text = "{rotues: [], http: '127.0.0.1:9000', \
                    source: {postgres: {url: '${file:missing}', slot: orders, shard: {of: 2}}}}";
        let file = ConfigFile::from_text(PathBuf::from("orders.yaml"), text.to_owned());
        let ports = |shard_flag| -> Vec<u16> {
            file.parse_access(shard_flag).unwrap().addresses.iter().map(SocketAddr::port).collect()
        };
        assert_eq!(ports(None), [9000, 9001]);
        assert_eq!(ports(Some(1)), [9001]);
    }
}
