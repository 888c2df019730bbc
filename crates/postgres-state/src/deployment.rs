//! Records a relay's *deployment*: whether it is configured or a trial, and which sinks it delivers
//! to.
//!
//! A trial (`run --url`) and a production relay can have the same name, and therefore the same
//! stored position. This record tells them apart, so that printing an event never counts as
//! delivering it to a broker. It is stored in one of the relay's JSON documents, and so needs no
//! DDL.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use pgoutbox_config::{Config, PostgresConfig, SinkConfig};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The kind of the sink that prints events, and also its name in a trial.
const STDOUT: &str = "stdout";

/// The kind of a sink that is known only from a receipt.
const UNKNOWN_KIND: &str = "unknown kind";

/// How many bytes of the SHA-256 digest of an address are stored.
const DIGEST_BYTES: usize = 12;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Deployment {
    pub kind: DeploymentKind,
    /// The `name` of the configured relay. It is `None` for a trial, and if an earlier release
    /// wrote the record last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay_name: Option<String>,
    sinks: Vec<RecordedSink>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DeploymentKind {
    /// The relay has a configuration file.
    Configured,
    /// `run --url` created the relay, and no configured relay has used it since.
    Trial,
    /// An earlier release created the relay, or another client created its slot.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct RecordedSink {
    name: String,
    /// The messaging system, such as `kafka`.
    kind: String,
    /// A digest of the sink's server addresses. They are not stored, because every reader of the
    /// relay's state could see them.
    address_digest: String,
}

impl Deployment {
    /// Describes the relay of this process.
    pub fn of(config: &Config<PostgresConfig>) -> Self {
        let kind = match config.source.trial {
            Some(_) => DeploymentKind::Trial,
            None => DeploymentKind::Configured,
        };
        let sinks = config.sinks.iter().map(|(name, sink)| RecordedSink::new(name, sink));
        let relay_name = (kind == DeploymentKind::Configured).then(|| config.name.clone());
        Self { kind, relay_name, sinks: sinks.collect() }
    }

    /// Returns a deployment of which nothing is known.
    pub fn unknown() -> Self {
        Self { kind: DeploymentKind::Unknown, relay_name: None, sinks: Vec::new() }
    }

    /// Guesses the deployment from the sinks in the latest receipts, for a relay of an earlier
    /// release that stored no such record. Even if the only sink is `stdout`, the kind stays
    /// unknown: a trial has that sink, but a configuration file may have it too.
    pub fn inferred_from_receipts(sink_names: BTreeSet<String>) -> Self {
        if sink_names.len() == 1 && sink_names.contains(STDOUT) {
            let sinks = vec![RecordedSink::new(STDOUT, &SinkConfig::Stdout)];
            return Self { sinks, ..Self::unknown() };
        }
        let unknown_sink = |name| RecordedSink {
            name,
            kind: UNKNOWN_KIND.to_owned(),
            address_digest: String::new(),
        };
        let sinks = sink_names.into_iter().map(unknown_sink).collect();
        Self { sinks, ..Self::unknown() }
    }

    /// Whether some sink is known to do more than print.
    pub fn delivers(&self) -> bool {
        self.sinks.iter().any(|sink| sink.kind != STDOUT)
    }

    /// Whether the relay is known to only print events, and is not known to have a configuration
    /// file. Only such a relay's position may be advanced by a trial that prints.
    pub fn is_printing_trial(&self) -> bool {
        self.kind != DeploymentKind::Configured && !self.sinks.is_empty() && !self.delivers()
    }

    /// Whether both deliver to the same servers, whatever they call their sinks.
    pub fn has_same_sinks(&self, other: &Self) -> bool {
        self.addresses() == other.addresses()
    }

    /// Returns the record to store when this deployment takes the relay over from `previous`.
    ///
    /// A trial never relabels another relay as a trial, because `drop --trial` would then remove
    /// that relay. So a trial leaves the record of a configured relay unchanged. In any other
    /// record, it replaces the sinks and keeps the kind.
    pub fn after_takeover_from(self, previous: &Self) -> Self {
        match (self.kind, previous.kind) {
            (DeploymentKind::Trial, DeploymentKind::Configured) => previous.clone(),
            (DeploymentKind::Trial, kind) => Self { kind, ..self },
            _ => self,
        }
    }

    /// Returns the record to store for a slot that another client created. It is never a trial, so
    /// `drop --trial` spares the slot.
    pub fn on_adopted_slot(self) -> Self {
        self.after_takeover_from(&Self::unknown())
    }

    /// Lists the sinks for a message, as in "sink `events` (kafka)".
    pub fn describe_sinks(&self) -> String {
        if self.sinks.is_empty() {
            return "an unknown sink".to_owned();
        }
        let describe = |sink: &RecordedSink| format!("sink `{}` ({})", sink.name, sink.kind);
        self.sinks.iter().map(describe).collect::<Vec<_>>().join(" and ")
    }

    /// Returns the kind and the address digest of each sink.
    fn addresses(&self) -> BTreeSet<(&str, &str)> {
        self.sinks.iter().map(|sink| (&*sink.kind, &*sink.address_digest)).collect()
    }
}

impl RecordedSink {
    fn new(name: &str, sink: &SinkConfig) -> Self {
        let servers = Vec::from_iter(sink.server_addresses()).join(",");
        let hash = digest(&SHA256, servers.as_bytes());
        let prefix = hash.as_ref().get(..DIGEST_BYTES).unwrap_or_default();
        Self {
            name: name.to_owned(),
            kind: sink.messaging_system().to_owned(),
            address_digest: BASE64_STANDARD_NO_PAD.encode(prefix),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(kind: DeploymentKind, sink: &str) -> Deployment {
        let text = format!("source: {{postgres: {{url: x, slot: s}}}}\nsinks: {{events: {sink}}}");
        let config = Config::parse(&text, /* file */ None, /* environment */ &|_| None)
            .unwrap()
            .postgres()
            .unwrap();
        Deployment { kind, ..Deployment::of(&config) }
    }

    fn inferred(sink_names: &[&str]) -> Deployment {
        Deployment::inferred_from_receipts(sink_names.iter().map(|&name| name.into()).collect())
    }

    #[test]
    fn an_earlier_release_is_a_printing_trial_only_if_every_receipt_says_so() {
        assert!(inferred(&["stdout"]).is_printing_trial());
        assert!(!inferred(&["stdout", "events"]).is_printing_trial());
        assert!(!inferred(&[]).is_printing_trial());
    }

    #[test]
    fn sinks_are_compared_by_their_servers_in_any_order() {
        let kafka = |brokers| {
            deployment(DeploymentKind::Trial, &format!("{{kafka: {{brokers: [{brokers}]}}}}"))
        };
        assert!(kafka("'a:1', 'b:1'").has_same_sinks(&kafka("'b:1', 'a:1'")));
        assert!(!kafka("'a:1'").has_same_sinks(&kafka("'b:1'")));
    }

    #[test]
    fn a_trial_never_relabels_another_relay_as_a_trial() {
        let trial = deployment(DeploymentKind::Trial, "{kafka: {brokers: ['a:1']}}");
        let configured = deployment(DeploymentKind::Configured, "{kafka: {brokers: ['b:1']}}");
        assert_eq!(trial.clone().after_takeover_from(&configured), configured);
        assert_eq!(configured.clone().after_takeover_from(&trial), configured);

        let upgraded = trial.clone().after_takeover_from(&inferred(&["events"]));
        assert_eq!(upgraded.kind, DeploymentKind::Unknown);
        assert!(upgraded.has_same_sinks(&trial));
    }
}
