//! A queue, and how it may lose what it was given.

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::Value;

use crate::primitives::shell;

/// How often a message may come back from the consumers of a quorum queue that says nothing of it, from
/// RabbitMQ 4.0 on. Before that, as often as it likes.
const DELIVERY_LIMIT: i64 = 20;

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
    /// `classic`, `quorum`, `stream`.
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    arguments: Value,
    /// What policies add to the arguments; an empty list where there are none.
    #[serde(default)]
    effective_policy_definition: Value,
    #[serde(default)]
    operator_policy: Option<String>,
    /// Of the broker: not a queue's to say.
    #[serde(skip)]
    default_delivery_limit: Option<i64>,
    #[serde(skip)]
    is_before_version_4: bool,
}

/// A way in which a queue loses messages that it has confirmed, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) message: Cow<'static, str>,
    pub(super) fix: Cow<'static, str>,
}

const fn loss(message: &'static str, fix: &'static str) -> Loss {
    Loss { message: Cow::Borrowed(message), fix: Cow::Borrowed(fix) }
}

const DURABLE: &str = "declare the queue as durable, non-exclusive and without auto-delete";

const NOT_DURABLE: Loss = loss("is not durable: a broker restart deletes it", DURABLE);
const LEAVES: Loss = loss("is deleted when its last consumer or its connection closes", DURABLE);
const EXPIRES: Loss = loss(
    "is deleted after a period of inactivity (`x-expires`)",
    "declare the queue without `x-expires`, and clear any policy that sets `expires`",
);
const DROPS_HEAD: Loss = loss(
    "drops its oldest message when it is full (`x-overflow` is `drop-head`, the default)",
    "declare the queue with `x-overflow: reject-publish`, or without `x-overflow` under a policy that sets `overflow: reject-publish`",
);
const POLICY_DROPS_HEAD: Loss = loss(
    "drops its oldest message when it is full: on a quorum queue, a policy's `overflow` overrides `x-overflow`, and only `reject-publish` keeps messages",
    "set `overflow: reject-publish` in the queue's policy",
);
const UNSUPPORTED_OVERFLOW: Loss = loss(
    "drops its oldest message when it is full: quorum queues do not support `x-overflow: reject-publish-dlx`",
    "declare the queue with `x-overflow: reject-publish`, or set `overflow: reject-publish` in a policy",
);
const MESSAGES_END: Loss = loss(
    "drops expired messages (`x-message-ttl`) and has no dead letter exchange",
    "add an `x-dead-letter-exchange`, or remove `x-message-ttl`",
);
/// The channel resends with its own publish numbers, so the stream takes later messages for duplicates (rabbitmq-server pull request 12236).
const STREAM_RESEND: Loss = loss(
    "is a stream: before version 4.0, RabbitMQ can drop confirmed messages after its leader changes, if the sink also publishes to other queues",
    "upgrade to RabbitMQ 4.0, use a quorum queue, or give the stream a sink of its own",
);

const DEAD_LETTERS: &str = "declare the queue with an `x-dead-letter-exchange`, or set `dead-letter-exchange` in a \
     policy";

impl Queue {
    /// One that is still to be created.
    pub(super) fn durable(name: &str, kind: &str) -> Self {
        let name = name.to_owned();
        let kind = kind.to_owned();
        Self { name, kind, durable: true, ..Self::default() }
    }

    /// What the queue leaves to a broker of this version.
    pub(super) fn set_defaults(&mut self, version: &str) {
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        self.default_delivery_limit = major.filter(|major| *major >= 4).map(|_| DELIVERY_LIMIT);
        self.is_before_version_4 = major.is_some_and(|major| major < 4);
    }

    /// How it may lose what it has confirmed. A stream's retention is what it is for, and left out.
    pub(super) fn losses(&self) -> Vec<Loss> {
        let has_dead_letters = self.has("dead-letter-exchange");
        let is_stream = self.kind == "stream";
        let losses = [
            (!self.durable, NOT_DURABLE),
            (self.auto_delete || self.exclusive, LEAVES),
            (self.has("expires"), EXPIRES),
            (!is_stream && self.has("message-ttl") && !has_dead_letters, MESSAGES_END),
            (is_stream && self.is_before_version_4, STREAM_RESEND),
        ];
        let limit = self.delivery_limit().filter(|_| self.kind == "quorum" && !has_dead_letters);
        let found = losses.into_iter().filter(|(is_so, _)| *is_so).map(|(_, loss)| loss);
        found.chain(self.overflow_loss()).chain(limit.map(|limit| self.gives_up(limit))).collect()
    }

    /// A full queue drops its oldest message unless it is set to reject new ones. A classic queue prefers its argument
    /// to a policy, and a quorum queue the policy.
    fn overflow_loss(&self) -> Option<Loss> {
        if self.kind == "stream" || !(self.has("max-length") || self.has("max-length-bytes")) {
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

    /// How often a message may come back from consumers; `None` where that does not matter.
    fn delivery_limit(&self) -> Option<i64> {
        match (self.default_delivery_limit, self.delivery_limits().min()) {
            (default, None) => default,
            // Before there was a default, -1 was just a small number.
            (None, Some(limit)) => Some(limit.max(0)),
            (Some(_), Some(_)) => self.delivery_limits().filter(|limit| *limit >= 0).min(),
        }
    }

    /// What the queue's argument and its policies say, of which the lowest counts.
    fn delivery_limits(&self) -> impl Iterator<Item = i64> {
        let argument = self.arguments.get("x-delivery-limit");
        let by_policy = self.effective_policy_definition.get("delivery-limit");
        argument.into_iter().chain(by_policy).filter_map(Value::as_i64)
    }

    /// A message ends when it has come back from consumers more often than this, and goes nowhere.
    fn gives_up(&self, limit: i64) -> Loss {
        let message = format!(
            "drops a message that is redelivered more than {limit} times (its delivery limit) and \
             has no dead letter exchange"
        );
        let fix = match self.delivery_limits().next() {
            None => self.lift_delivery_limit().into(),
            Some(_) => Cow::Borrowed(DEAD_LETTERS),
        };
        Loss { message: message.into(), fix }
    }

    /// An operator's policy, since that adds to a user's, where a second one of a user's would replace it.
    fn lift_delivery_limit(&self) -> String {
        let Self { name, vhost, operator_policy, .. } = self;
        if let Some(policy) = operator_policy {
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
        format!("`{set}`, or declare the queue with an `x-dead-letter-exchange`")
    }

    /// Whether the queue has the argument `x-key`, or a policy sets `key`.
    fn has(&self, key: &str) -> bool {
        let argument = self.arguments.get(format!("x-{key}"));
        argument.or_else(|| self.effective_policy_definition.get(key)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn losses(queue: Value) -> Vec<Loss> {
        serde_json::from_value::<Queue>(queue).unwrap().losses()
    }

    fn with(arguments: &Value, policy: &Value) -> Vec<Loss> {
        losses(json!({
            "name": "q", "durable": true, "auto_delete": false, "exclusive": false,
            "type": "classic", "arguments": arguments, "effective_policy_definition": policy,
        }))
    }

    #[test]
    fn a_plain_durable_queue_loses_nothing() {
        assert_eq!(with(&json!({}), &json!({})), []);
        assert_eq!(with(&json!([]), &json!([])), [], "as older brokers write an empty map");
        assert_eq!(losses(json!({"name": "q", "durable": true})), []);
    }

    #[test]
    fn a_bound_without_a_word_about_overflow_drops() {
        let drops = [DROPS_HEAD];
        assert_eq!(with(&json!({"x-max-length": 5}), &json!({})), drops);
        assert_eq!(with(&json!({}), &json!({"max-length-bytes": 5})), drops);
        let rejects = json!({"x-max-length": 5, "x-overflow": "reject-publish"});
        assert_eq!(with(&rejects, &json!({})), []);
        let by_policy = json!({"overflow": "reject-publish-dlx"});
        assert_eq!(with(&json!({"x-max-length": 5}), &by_policy), []);
        assert_eq!(with(&json!({"x-overflow": "drop-head"}), &json!({})), [], "never full");
    }

    #[test]
    fn messages_that_end_must_go_somewhere() {
        assert_eq!(with(&json!({"x-message-ttl": 5}), &json!({})), [MESSAGES_END]);
        let dead_letter = json!({"dead-letter-exchange": "dlx"});
        assert_eq!(with(&json!({"x-message-ttl": 5}), &dead_letter), []);
    }

    #[test]
    fn a_message_that_comes_back_too_often_must_go_somewhere() {
        let limit = |version, argument: Value, policy: Value| {
            let mut queue: Queue = serde_json::from_value(json!({
                "name": "q", "durable": true, "type": "quorum",
                "arguments": argument, "effective_policy_definition": policy,
            }))
            .unwrap();
            queue.set_defaults(version);
            let losses = queue.losses();
            assert!(losses.len() < 2, "{losses:?}");
            let loss = losses.into_iter().next()?;
            loss.message.split_whitespace().find_map(|word| word.parse::<i64>().ok())
        };
        let of = |limit: i64| json!({"delivery-limit": limit, "x-delivery-limit": limit});
        let none = || json!({});
        assert_eq!(limit("4.0.5", none(), none()), Some(20));
        assert_eq!(limit("4.0.5", of(-1), none()), None);
        assert_eq!(limit("4.0.5", none(), of(-1)), None);
        assert_eq!(limit("4.0.5", of(-1), of(5)), Some(5));
        assert_eq!(limit("4.0.5", of(30), of(40)), Some(30));
        assert_eq!(limit("4.0.5", none(), json!({"dead-letter-exchange": "dlx"})), None);
        assert_eq!(limit("3.10.8", none(), none()), None);
        assert_eq!(limit("3.10.8", of(5), none()), Some(5));
        assert_eq!(limit("3.10.8", of(-1), none()), Some(0), "at the first return");
    }

    #[test]
    fn a_queue_that_leaves_takes_its_messages_along() {
        let queue = json!({
            "name": "q", "durable": false, "exclusive": true, "arguments": {"x-expires": 1},
        });
        assert_eq!(losses(queue), [NOT_DURABLE, LEAVES, EXPIRES]);
    }

    #[test]
    fn a_stream_can_drop_confirmed_messages_before_version_4() {
        let drops = [("stream", "3.13.7"), ("stream", "4.0.5"), ("quorum", "3.13.7")].map(
            |(kind, version)| {
                let mut queue = Queue::durable("q", kind);
                queue.set_defaults(version);
                queue.losses().contains(&STREAM_RESEND)
            },
        );
        assert_eq!(drops, [true, false, false]);
    }

    #[test]
    fn a_streams_retention_is_no_loss() {
        let stream = json!({
            "name": "q", "durable": true, "type": "stream", "arguments": {"x-max-length-bytes": 5},
        });
        assert_eq!(losses(stream), []);
    }

    #[test]
    fn a_full_quorum_queue_follows_its_policy_and_only_reject_publish_is_safe() {
        let (drop, reject, dlx) =
            (Some("drop-head"), Some("reject-publish"), Some("reject-publish-dlx"));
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
            let found = losses(json!({
                "name": "q", "durable": true, "type": kind,
                "arguments": {"x-max-length": 2, "x-overflow": argument},
                "effective_policy_definition": {"overflow": policy},
            }));
            assert_eq!(found, Vec::from_iter(expected), "{kind}, {argument:?}, {policy:?}");
        }
    }
}
