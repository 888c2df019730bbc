//! Finds the settings with which a RabbitMQ queue can lose messages after the broker has confirmed
//! them.
//!
//! `pgoutbox check` prints a warning for each. A setting comes from a queue argument (`x-NAME`) or
//! a policy (`NAME`).

use std::borrow::Cow;

use pgoutbox_primitives::shell;
use serde::Deserialize;
use serde_json::Value;

/// How often a quorum queue redelivers a message before it drops it, unless configured otherwise.
/// This default exists from RabbitMQ 4.0 on. Earlier versions have no limit by default.
const DEFAULT_DELIVERY_LIMIT: i64 = 20;

/// A queue as the management API shows it.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct Queue {
    pub(super) name: String,
    #[serde(default)]
    vhost: String,
    durable: bool,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    exclusive: bool,
    /// The queue type: `classic`, `quorum` or `stream`.
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    arguments: Value,
    /// The settings that policies apply to the queue. Older brokers send an empty list if there
    /// are none. It is null if the API does not show them.
    #[serde(default)]
    effective_policy_definition: Value,
    /// The name of the operator policy that applies to the queue. The API may show an empty name
    /// if there is none.
    #[serde(default)]
    operator_policy: Option<String>,
    /// The broker's default delivery limit, if its version has one. [`Queue::set_broker_version`]
    /// sets this field and the next.
    #[serde(skip)]
    default_delivery_limit: Option<i64>,
    #[serde(skip)]
    is_before_version_4: bool,
}

/// A way in which a queue loses messages that it has confirmed, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LossRisk {
    /// The rest of a sentence whose subject is the queue, such as "is not durable".
    pub(super) message: Cow<'static, str>,
    pub(super) fix: Cow<'static, str>,
}

const fn loss_risk(message: &'static str, fix: &'static str) -> LossRisk {
    LossRisk { message: Cow::Borrowed(message), fix: Cow::Borrowed(fix) }
}

const DURABLE_FIX: &str = "declare the queue as durable, non-exclusive and without auto-delete";

const NOT_DURABLE: LossRisk = loss_risk("is not durable: a broker restart deletes it", DURABLE_FIX);
const AUTO_DELETED: LossRisk =
    loss_risk("is deleted when its last consumer or its connection closes", DURABLE_FIX);
const EXPIRES: LossRisk = loss_risk(
    "is deleted after a period of inactivity (`x-expires`)",
    "declare the queue without `x-expires`, and clear any policy that sets `expires`",
);
const DROPS_HEAD: LossRisk = loss_risk(
    "drops its oldest message when it is full (`x-overflow` is `drop-head`, the default)",
    "declare the queue with `x-overflow: reject-publish`, or without `x-overflow` under a policy that sets `overflow: reject-publish`",
);
const POLICY_DROPS_HEAD: LossRisk = loss_risk(
    "drops its oldest message when it is full: on a quorum queue, a policy's `overflow` overrides `x-overflow`, and only `reject-publish` keeps messages",
    "set `overflow: reject-publish` in the queue's policy",
);
const UNSUPPORTED_OVERFLOW: LossRisk = loss_risk(
    "drops its oldest message when it is full: quorum queues do not support `x-overflow: reject-publish-dlx`",
    "declare the queue with `x-overflow: reject-publish`, or set `overflow: reject-publish` in a policy",
);
const MESSAGES_EXPIRE: LossRisk = loss_risk(
    "drops expired messages (`x-message-ttl`) and has no dead letter exchange",
    "declare an exchange, bind a queue to it and name it in `x-dead-letter-exchange`; or remove `x-message-ttl`",
);
/// A bug in RabbitMQ before 4.0 (rabbitmq-server pull request 12236). A stream discards a message
/// as a duplicate unless its sequence number is the highest so far. After a leader change, the
/// broker resends unconfirmed messages with numbers from the channel's counter. That counter is
/// higher than the stream's, because it also counts the messages to other queues. New messages use
/// the stream's own counter again, so the stream discards them.
const STREAM_LEADER_CHANGE: LossRisk = loss_risk(
    "is a stream: before version 4.0, RabbitMQ can drop confirmed messages after its leader changes, if the sink also publishes to other queues",
    "upgrade to RabbitMQ 4.0, use a quorum queue, or give the stream a sink of its own",
);

const DEAD_LETTER_FIX: &str = "declare an exchange, bind a queue to it, and name it in this queue's \
     `x-dead-letter-exchange` or in a policy's `dead-letter-exchange`";

impl Queue {
    /// Describes a durable queue of the type `kind`, as the relay would declare it.
    pub(super) fn durable(name: &str, kind: &str) -> Self {
        let name = name.to_owned();
        let kind = kind.to_owned();
        Self { name, kind, durable: true, ..Self::default() }
    }

    /// Records the defaults and the behavior that depend on the broker's `version`, such as
    /// `4.0.5`.
    pub(super) fn set_broker_version(&mut self, version: &str) {
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        let has_default_limit = major.is_some_and(|major| major >= 4);
        self.default_delivery_limit = has_default_limit.then_some(DEFAULT_DELIVERY_LIMIT);
        self.is_before_version_4 = major.is_some_and(|major| major < 4);
    }

    /// Returns the ways in which the queue can lose confirmed messages. A stream's retention is
    /// intended, so it is left out.
    pub(super) fn loss_risks(&self) -> Vec<LossRisk> {
        let has_dead_letters = self.dead_letter_exchange().is_some();
        let is_stream = self.kind == "stream";

        let mut risks = Vec::new();
        if !self.durable {
            risks.push(NOT_DURABLE);
        }
        if self.auto_delete || self.exclusive {
            risks.push(AUTO_DELETED);
        }
        if self.has_setting("expires") {
            risks.push(EXPIRES);
        }
        if self.expires_messages() && !has_dead_letters {
            risks.push(MESSAGES_EXPIRE);
        }
        if is_stream && self.is_before_version_4 {
            risks.push(STREAM_LEADER_CHANGE);
        }
        risks.extend(self.overflow_risk());
        if self.kind == "quorum"
            && !has_dead_letters
            && let Some(limit) = self.delivery_limit()
        {
            risks.push(self.delivery_limit_risk(limit));
        }
        risks
    }

    pub(super) fn expires_messages(&self) -> bool {
        self.kind != "stream" && self.has_setting("message-ttl")
    }

    /// Returns the exchange to which the queue publishes the messages that it would otherwise
    /// drop. A stream has none.
    pub(super) fn dead_letter_exchange(&self) -> Option<&str> {
        if self.kind == "stream" {
            return None;
        }
        self.setting("dead-letter-exchange")?.as_str()
    }

    /// Returns the routing key of the dead letters, or `None` if they keep their own.
    pub(super) fn dead_letter_routing_key(&self) -> Option<&str> {
        self.setting("dead-letter-routing-key")?.as_str()
    }

    /// Whether a policy that the API does not show could add a loss risk. None can on a stream.
    pub(super) fn has_unknown_policies(&self) -> bool {
        self.kind != "stream" && self.effective_policy_definition.is_null()
    }

    /// Checks a queue with a length limit, which drops its oldest message when full unless it is
    /// set to reject new ones. On a classic queue, the argument overrides a policy. On a quorum
    /// queue, the policy overrides the argument.
    fn overflow_risk(&self) -> Option<LossRisk> {
        if self.kind == "stream"
            || !(self.has_setting("max-length") || self.has_setting("max-length-bytes"))
        {
            return None;
        }
        let argument = self.arguments.get("x-overflow").and_then(Value::as_str);
        let policy = self.effective_policy_definition.get("overflow").and_then(Value::as_str);
        if self.kind != "quorum" {
            let rejects =
                matches!(argument.or(policy), Some("reject-publish" | "reject-publish-dlx"));
            return (!rejects).then_some(DROPS_HEAD);
        }
        match (policy, argument) {
            (Some("reject-publish"), _) | (None, Some("reject-publish")) => None,
            (Some(_), _) => Some(POLICY_DROPS_HEAD),
            (None, Some("reject-publish-dlx")) => Some(UNSUPPORTED_OVERFLOW),
            (None, _) => Some(DROPS_HEAD),
        }
    }

    /// Returns how often a message can be redelivered before it is dropped, or `None` if that is
    /// unlimited.
    fn delivery_limit(&self) -> Option<i64> {
        // Only RabbitMQ 4.0 and later have a default limit, so the last two arms use its presence
        // to tell the versions apart.
        match (self.default_delivery_limit, self.configured_delivery_limits().min()) {
            (default, None) => default,
            // Before RabbitMQ 4.0, a negative limit acts like 0.
            (None, Some(limit)) => Some(limit.max(0)),
            // From 4.0 on, a negative limit means unlimited, and the lowest other one applies.
            (Some(_), Some(_)) => {
                self.configured_delivery_limits().filter(|limit| *limit >= 0).min()
            }
        }
    }

    /// Returns the delivery limits that the queue's argument and its policies set.
    fn configured_delivery_limits(&self) -> impl Iterator<Item = i64> {
        let argument = self.arguments.get("x-delivery-limit");
        let by_policy = self.effective_policy_definition.get("delivery-limit");
        argument.into_iter().chain(by_policy).filter_map(Value::as_i64)
    }

    /// Describes the risk of a queue that has this delivery `limit` and no dead letter exchange.
    fn delivery_limit_risk(&self, limit: i64) -> LossRisk {
        let message = format!(
            "drops a message that is redelivered more than {limit} times (its delivery limit) and \
             has no dead letter exchange"
        );
        let fix = match self.configured_delivery_limits().next() {
            None => self.unlimited_deliveries_fix().into(),
            Some(_) => Cow::Borrowed(DEAD_LETTER_FIX),
        };
        LossRisk { message: message.into(), fix }
    }

    /// Returns the fix that removes the default delivery limit. It uses an operator policy, which
    /// is merged with the queue's ordinary policy, whereas a second ordinary policy would
    /// replace it.
    fn unlimited_deliveries_fix(&self) -> String {
        let Self { name, vhost, operator_policy, .. } = self;
        if let Some(policy) = operator_policy.as_deref().filter(|policy| !policy.is_empty()) {
            return format!("add `\"delivery-limit\": -1` to the operator policy `{policy}`");
        }
        let policy = format!("{name}-delivery-limit");
        let pattern = format!("^{}$", regex::escape(name));
        let set = shell::command([
            "rabbitmqctl",
            "set_operator_policy",
            "-p",
            vhost,
            "--apply-to",
            "queues",
            &policy,
            &pattern,
            r#"{"delivery-limit": -1}"#,
        ]);
        format!("`{set}`, or {DEAD_LETTER_FIX}")
    }

    fn has_setting(&self, key: &str) -> bool {
        self.setting(key).is_some()
    }

    /// Returns the argument `x-key`, or else the value that a policy sets for `key`.
    fn setting(&self, key: &str) -> Option<&Value> {
        let argument = self.arguments.get(format!("x-{key}"));
        argument.or_else(|| self.effective_policy_definition.get(key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn risks_of(queue: Value) -> Vec<LossRisk> {
        serde_json::from_value::<Queue>(queue).unwrap().loss_risks()
    }

    /// Returns the risks of a durable classic queue with these arguments and this policy.
    fn classic_queue_risks(arguments: &Value, policy: &Value) -> Vec<LossRisk> {
        risks_of(json!({
            "name": "q", "durable": true, "auto_delete": false, "exclusive": false,
            "type": "classic", "arguments": arguments, "effective_policy_definition": policy,
        }))
    }

    #[test]
    fn a_plain_durable_queue_loses_nothing() {
        assert_eq!(classic_queue_risks(&json!({}), &json!({})), []);
        assert_eq!(
            classic_queue_risks(&json!([]), &json!([])),
            [],
            "as older brokers write an empty map"
        );
        assert_eq!(risks_of(json!({"name": "q", "durable": true})), []);
    }

    #[test]
    fn a_length_limit_drops_messages_unless_overflow_rejects_them() {
        let drops = [DROPS_HEAD];
        assert_eq!(classic_queue_risks(&json!({"x-max-length": 5}), &json!({})), drops);
        assert_eq!(classic_queue_risks(&json!({}), &json!({"max-length-bytes": 5})), drops);
        let rejects = json!({"x-max-length": 5, "x-overflow": "reject-publish"});
        assert_eq!(classic_queue_risks(&rejects, &json!({})), []);
        let by_policy = json!({"overflow": "reject-publish-dlx"});
        assert_eq!(classic_queue_risks(&json!({"x-max-length": 5}), &by_policy), []);
        // Without a length limit, the queue is never full.
        assert_eq!(
            classic_queue_risks(&json!({"x-overflow": "drop-head"}), &json!({})),
            [],
            "never full"
        );
    }

    #[test]
    fn a_message_ttl_needs_a_dead_letter_exchange() {
        assert_eq!(
            classic_queue_risks(&json!({"x-message-ttl": 5}), &json!({})),
            [MESSAGES_EXPIRE]
        );
        let dead_letter = json!({"dead-letter-exchange": "dlx"});
        assert_eq!(classic_queue_risks(&json!({"x-message-ttl": 5}), &dead_letter), []);
    }

    #[test]
    fn the_effective_delivery_limit_is_reported_unless_there_is_a_dead_letter_exchange() {
        // This returns the limit that the warning for a quorum queue names, or `None` if there is
        // no warning.
        let reported_limit = |version, argument: Value, policy: Value| {
            let mut queue: Queue = serde_json::from_value(json!({
                "name": "q", "durable": true, "type": "quorum",
                "arguments": argument, "effective_policy_definition": policy,
            }))
            .unwrap();
            queue.set_broker_version(version);
            let losses = queue.loss_risks();
            assert!(losses.len() < 2, "{losses:?}");
            let loss = losses.into_iter().next()?;
            loss.message.split_whitespace().find_map(|word| word.parse::<i64>().ok())
        };
        // This object has both spellings of the setting, so that it can serve as the queue's
        // arguments or as its policy.
        let limit_of = |limit: i64| json!({"delivery-limit": limit, "x-delivery-limit": limit});
        let none = || json!({});

        assert_eq!(reported_limit("4.0.5", none(), none()), Some(20));
        assert_eq!(reported_limit("4.0.5", limit_of(-1), none()), None);
        assert_eq!(reported_limit("4.0.5", none(), limit_of(-1)), None);
        assert_eq!(reported_limit("4.0.5", limit_of(-1), limit_of(5)), Some(5));
        assert_eq!(reported_limit("4.0.5", limit_of(30), limit_of(40)), Some(30));
        assert_eq!(reported_limit("4.0.5", none(), json!({"dead-letter-exchange": "dlx"})), None);
        assert_eq!(reported_limit("3.10.8", none(), none()), None);
        assert_eq!(reported_limit("3.10.8", limit_of(5), none()), Some(5));
        // Before 4.0, a negative limit acts like 0, so a message is dropped as soon as a consumer
        // returns it to the queue.
        assert_eq!(reported_limit("3.10.8", limit_of(-1), none()), Some(0), "at the first return");
    }

    #[test]
    fn each_way_in_which_a_queue_can_be_deleted_is_reported() {
        let queue = json!({
            "name": "q", "durable": false, "exclusive": true, "arguments": {"x-expires": 1},
        });
        assert_eq!(risks_of(queue), [NOT_DURABLE, AUTO_DELETED, EXPIRES]);
    }

    #[test]
    fn a_stream_can_drop_confirmed_messages_before_version_4() {
        let drops = [("stream", "3.13.7"), ("stream", "4.0.5"), ("quorum", "3.13.7")].map(
            |(kind, version)| {
                let mut queue = Queue::durable("q", kind);
                queue.set_broker_version(version);
                queue.loss_risks().contains(&STREAM_LEADER_CHANGE)
            },
        );
        assert_eq!(drops, [true, false, false]);
    }

    #[test]
    fn the_retention_of_a_stream_is_not_reported() {
        let stream = json!({
            "name": "q", "durable": true, "type": "stream", "arguments": {"x-max-length-bytes": 5},
        });
        assert_eq!(risks_of(stream), []);
    }

    #[test]
    fn a_full_quorum_queue_follows_its_policy_and_only_reject_publish_is_safe() {
        let drop = Some("drop-head");
        let reject = Some("reject-publish");
        let dlx = Some("reject-publish-dlx");
        for (kind, argument, policy, expected) in [
            ("quorum", None, None, Some(DROPS_HEAD)),
            ("quorum", reject, None, None),
            ("quorum", dlx, None, Some(UNSUPPORTED_OVERFLOW)),
            ("quorum", reject, drop, Some(POLICY_DROPS_HEAD)),
            ("quorum", reject, dlx, Some(POLICY_DROPS_HEAD)),
            ("quorum", drop, reject, None),
            ("classic", reject, drop, None),
            ("classic", drop, reject, Some(DROPS_HEAD)),
        ] {
            let found = risks_of(json!({
                "name": "q", "durable": true, "type": kind,
                "arguments": {"x-max-length": 2, "x-overflow": argument},
                "effective_policy_definition": {"overflow": policy},
            }));
            assert_eq!(found, Vec::from_iter(expected), "{kind}, {argument:?}, {policy:?}");
        }
    }
}
