//! Chooses the replication factor of a topic that the relay creates, if `create_topics` names none.
//!
//! The request always names the factor. Without one, the topic would get the *controller's*
//! default, which is 1 unless an operator has changed it, whatever the brokers' settings say.
//!
//! The factor does not follow from the number of running brokers, because a topic that is created
//! during a restart would then lack replicas for good.

use pgoutbox_config::CreateTopics;
use rdkafka::error::RDKafkaErrorCode as Code;

use super::admin::{Admin, ClusterDefaults};
use super::settings::number;

/// Kafka's default for `offsets.topic.replication.factor`.
const DEFAULT_OFFSETS_REPLICAS: i32 = 3;

impl ClusterDefaults {
    /// Returns the replication factor of every new topic, or `None` if it depends on whether the
    /// only known broker is really alone.
    pub(super) fn certain_factor(&self, options: &CreateTopics) -> Option<i32> {
        let preferred = self.preferred_factor();
        let is_certain = preferred == 1 || self.known_brokers > 1;
        options.replication_factor.or(is_certain.then_some(preferred))
    }

    /// Returns the larger of the brokers' default factor and that of their offsets topic. The
    /// latter shows how many replicas the operator wants for data that must not be lost.
    fn preferred_factor(&self) -> i32 {
        let default = number(&self.broker_settings, "default.replication.factor");
        let offsets = number(&self.broker_settings, "offsets.topic.replication.factor");
        default.unwrap_or(1).max(offsets.unwrap_or(DEFAULT_OFFSETS_REPLICAS))
    }
}

impl Admin {
    /// Returns the replication factor with which to create `topic`.
    ///
    /// # Errors
    ///
    /// Fails if only one broker is known, and it does not tell whether it could replicate the
    /// topic, for example because the relay may not create it.
    pub(super) fn replication_factor(
        &self,
        topic: &str,
        options: &CreateTopics,
        defaults: &ClusterDefaults,
    ) -> Result<i32, Code> {
        if let Some(factor) = defaults.certain_factor(options) {
            return Ok(factor);
        }

        // This is either a single broker, or the only running one of a cluster whose topics the
        // relay cannot see. The controller knows which, because it also places replicas on brokers
        // that are down.
        let preferred = defaults.preferred_factor();
        let validate_only = true;
        match self.send_create_request(topic, options, preferred, &[], validate_only) {
            Ok(()) | Err(Code::TopicAlreadyExists) => Ok(preferred),
            // An operator who has raised the brokers' own default expects further brokers, so that
            // default is never undercut.
            Err(Code::InvalidReplicationFactor | Code::InvalidRequest | Code::PolicyViolation) => {
                Ok(number(&defaults.broker_settings, "default.replication.factor").unwrap_or(1))
            }
            Err(code) => Err(code),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_larger_factor_is_preferred_and_three_if_they_are_unreadable() {
        let preferred = |pairs: &[(&str, i32)]| {
            let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), value.to_string()));
            ClusterDefaults { broker_settings: pairs.collect(), known_brokers: 5 }
                .preferred_factor()
        };
        let default = "default.replication.factor";
        let offsets = "offsets.topic.replication.factor";
        assert_eq!(preferred(&[(default, 1), (offsets, 3)]), 3);
        assert_eq!(preferred(&[(default, 4), (offsets, 3)]), 4);
        assert_eq!(preferred(&[(default, 1), (offsets, 2)]), 2);
        assert_eq!(preferred(&[(default, 1)]), 3);
        assert_eq!(preferred(&[]), 3);
    }
}
