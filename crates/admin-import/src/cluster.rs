//! Converts every outbox connector of a file, such as the listing of a whole Kafka Connect cluster,
//! for `pgoutbox import debezium --all`.
//!
//! Each result is what `--connector` gives, with a smaller window. A connector that cannot be
//! converted does not stop the others.

use std::collections::BTreeSet;

use pgoutbox_config::ConfigError;

use super::configuration::{self, Imported, WindowSize};
use super::connector::DebeziumConnector;
use super::form::{FileContents, NO_LOCATION};
use super::request::ImportRequest;
use super::{choice, class};

/// The reference that replaces a password which is not copied.
const SHARED_PASSWORD: &str = "${env:PGPASSWORD}";

#[derive(Debug)]
pub struct ImportedCluster {
    /// The connectors in the order of the file, followed by the parts that could not be read.
    pub connectors: Vec<ClusterConnector>,
    /// Whether connectors with different passwords now read the same environment variable.
    pub has_merged_passwords: bool,
}

#[derive(Debug)]
pub struct ClusterConnector {
    /// What to call it in a message, such as ``connector 2 (`orders`)``. The number is the one
    /// that `--connector` takes.
    pub label: String,
    /// The relay's name and configuration, or why the connector is skipped.
    pub relay: Result<(String, Imported), ConfigError>,
}

/// Converts all connectors in the request's input. Fails only if an input as a whole is unusable.
pub fn debezium_cluster(request: &ImportRequest<'_>) -> Result<ImportedCluster, ConfigError> {
    let workers = request.read_workers()?;
    let in_file = |error: ConfigError| error.in_file(request.input.file);
    let mut contents = FileContents::parse(request.input.text).map_err(in_file)?;
    let candidates = choice::take_connectors(&mut contents, request.input.text).map_err(in_file)?;

    let mut connectors = Vec::new();
    let mut replaced_passwords = BTreeSet::new();
    for (number, candidate) in (1_usize..).zip(candidates) {
        let name = choice::name(&candidate).map_or_default(|name| format!(" (`{name}`)"));
        let label = format!("connector {number}{name}");
        if !class::is_outbox(&candidate.options) {
            let reason = "it is not a PostgreSQL connector with the outbox EventRouter";
            let relay = Err(ConfigError::invalid(NO_LOCATION, reason));
            connectors.push(ClusterConnector { label, relay });
            continue;
        }

        let password = candidate.options.value("database.password").map(str::to_owned);
        let connector = request.merge_options(candidate, &contents, workers.clone());
        let relay = connector.and_then(|connector| named_relay(&connector)).map_err(in_file);
        if relay.as_ref().is_ok_and(|(_, imported)| imported.yaml.contains(SHARED_PASSWORD)) {
            replaced_passwords.extend(password);
        }
        connectors.push(ClusterConnector { label, relay });
    }

    for error in contents.unreadable {
        let label = "a part of the file".to_owned();
        connectors.push(ClusterConnector { label, relay: Err(in_file(error)) });
    }
    Ok(ImportedCluster { connectors, has_merged_passwords: replaced_passwords.len() > 1 })
}

/// Converts one connector. Unlike a single relay, one in a directory must have a name.
fn named_relay(connector: &DebeziumConnector) -> Result<(String, Imported), ConfigError> {
    let imported = configuration::convert(connector, WindowSize::Small)?;
    let Some(name) = configuration::relay_name(connector) else {
        let reason = "it has no usable name: import it with `--connector` and `--set name=NAME`";
        return Err(ConfigError::invalid(NO_LOCATION, reason));
    };
    Ok((name, imported))
}
