//! Compares the relay that answers at an HTTP address with the relay that a configuration file
//! describes.
//!
//! All relays listen on the same port by default, so the one that answers may belong to another
//! file.

use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_service::status::SourceIdentity;
use serde::Deserialize;
use serde_json::Value;

/// The fields of `/status` that tell relays apart.
#[derive(Clone, Debug, Deserialize)]
struct RelayIdentity {
    /// The Cassandra consumer group.
    group: Option<String>,
    /// The configured database and `slot` setting, which all shards share. Only a PostgreSQL relay
    /// has them.
    source: Option<SourceIdentity>,
}

/// The identity that the configured relay should report. Its fields correspond to those of
/// [`RelayIdentity`].
#[derive(Clone, Debug)]
pub(super) struct ExpectedRelay {
    group: Option<String>,
    source: Option<SourceIdentity>,
}

impl ExpectedRelay {
    pub(super) fn from_config(config: &Config) -> Self {
        Self { group: config.source.group().map(str::to_owned), source: SourceIdentity::of(config) }
    }

    /// Fails if `status`, the answer from the configured address `url`, is certainly that of
    /// another relay.
    pub(super) fn refuse_other_relay(&self, url: &str, status: &Value) -> Result<(), Failure> {
        let Some(difference) = self.mismatch(status) else { return Ok(()) };
        let message = format!("another relay answers at `{url}`: it {difference}");
        Err(Failure::fixable(message).fix(
            "give each relay on this host its own `http.listen`, or specify the address: `--relay http://HOST:PORT`",
        ))
    }

    /// Compares a `/status` document with the configuration, and returns a phrase such as "has slot
    /// `a`, but …". Returns `None` if the document is unreadable, or has the same slot or group.
    fn mismatch(&self, status: &Value) -> Option<String> {
        let actual = RelayIdentity::deserialize(status).ok()?;
        if actual.group != self.group {
            return Some(describe_difference(
                "group",
                actual.group.as_deref(),
                self.group.as_deref(),
            ));
        }

        let expected_slot = self.source.as_ref().and_then(|it| it.slot.as_deref());
        let actual_slot = actual.source?.slot;
        if actual_slot.as_deref() == expected_slot {
            return None;
        }
        Some(describe_difference("slot", actual_slot.as_deref(), expected_slot))
    }
}

fn describe_difference(property: &str, actual: Option<&str>, expected: Option<&str>) -> String {
    let describe = |value: Option<&str>| match value {
        Some(value) => format!("{property} `{value}`"),
        None => format!("no {property}"),
    };
    format!("has {}, but the configuration has {}", describe(actual), describe(expected))
}
