//! Reads a configuration file for a reload. The relay parses the whole file. `pgoutbox reload`
//! parses only what it needs to reach the relay, so that it works without the sinks' secrets and
//! despite a mistake elsewhere in the file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};

use super::expand::ParseContext;
use super::field::Field;
use super::{
    Config, ConfigError, HttpTls, Secret, SourceConfig, environment, http, read_file, shard,
    source, text, yaml,
};
use crate::primitives::failure::Failure;

/// The text of a configuration file. It is read once, so that its digest describes exactly what is
/// parsed.
pub struct ConfigFile {
    path: PathBuf,
    text: String,
}

/// The settings with which a command reaches a relay's HTTP endpoint, and recognizes the relay.
#[derive(Debug)]
pub struct RelayAccess {
    /// The listen address of the selected shard, or of each shard if none is selected. It is empty
    /// with `http.listen: off`.
    pub addresses: Vec<SocketAddr>,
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
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Ok(Self { path: path.to_owned(), text: read_file(path)? })
    }

    /// Returns the file as it was when `config` was parsed from it, without any later edit.
    pub fn as_applied(config: &Config) -> Self {
        let path = config.file.clone().unwrap_or_default();
        Self { path, text: config.text.expose().to_owned() }
    }

    /// Returns the SHA-256 digest of the text, in lowercase hexadecimal.
    pub fn digest(&self) -> String {
        hex::encode(digest(&SHA256, self.text.as_bytes()))
    }

    /// Parses the whole file, with the process's environment variables. `shard_flag` is the value
    /// of `--shard`.
    pub fn parse(&self, shard_flag: Option<u32>) -> Result<Config, ConfigError> {
        let env = environment(shard_flag);
        let config = Config::parse(&self.text, Some(self.path.clone()), &env)?;
        Ok(Config { shard_flag, ..config })
    }

    /// Parses only the sections `http` and `source`, and the relay's name.
    pub fn parse_access(&self, shard_flag: Option<u32>) -> Result<RelayAccess, ConfigError> {
        let env = environment(shard_flag);
        let base_dir = self.path.parent().unwrap_or(Path::new("")).to_owned();
        let context = ParseContext::new(&env, &text::read, base_dir);
        let access =
            yaml::parse(&self.text, &context).and_then(|root| read_access(&root, &self.path));
        access.map_err(|error| error.in_file(Some(self.path.as_path())))
    }
}

/// Reads the [`RelayAccess`] from the file's top level, and ignores all other settings.
fn read_access(root: &Field<'_>, path: &Path) -> Result<RelayAccess, ConfigError> {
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
        token: settings.token,
        tls: settings.tls,
        name: fields.get("name").and_then(|field| field.text().ok()),
        slot: source.get("slot").and_then(|field| field.text().ok()),
        group: source.get("group").and_then(|field| field.text().ok()),
        source: parsed_source.map_err(|error| error.in_file(Some(path)).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_located_despite_missing_secrets_and_unknown_keys() {
        let text = "{rotues: [], http: '127.0.0.1:9000', \
                    source: {postgres: {url: '${file:missing}', slot: orders, shard: {of: 2}}}}";
        let file = ConfigFile { path: PathBuf::from("orders.yaml"), text: text.to_owned() };
        let ports = |shard_flag| -> Vec<u16> {
            file.parse_access(shard_flag).unwrap().addresses.iter().map(SocketAddr::port).collect()
        };
        assert_eq!(ports(None), [9000, 9001]);
        assert_eq!(ports(Some(1)), [9001]);
    }
}
