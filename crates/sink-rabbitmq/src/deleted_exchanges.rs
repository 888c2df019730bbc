//! Reports an exchange that the sink has delivered to, and then has to create again.
//!
//! The bindings of other subscribers were deleted with the exchange. The sink restores only its
//! own, so the broker accepts the next events while those subscribers miss them.

use std::sync::Arc;

use pgoutbox_config::AmqpUrl;
use pgoutbox_primitives::log;
use pgoutbox_sink::losses::UsedExchanges;
use pgoutbox_sink::{Mailbox, TopicLosses};

use super::quarantine::MAX_TRACKED_NAMES;

/// Watches the exchanges of one sink. Clones share what it knows.
#[derive(Clone, Debug, Default)]
pub(super) struct DeletedExchanges {
    sink: String,
    used: UsedExchanges,
    losses: TopicLosses,
    mailbox: Mailbox,
}

impl DeletedExchanges {
    pub(super) fn new(
        sink: &str,
        servers: &[AmqpUrl],
        losses: TopicLosses,
        mailbox: Mailbox,
    ) -> Self {
        // After a reload that moves the sink to another broker, a missing exchange is no loss.
        let addresses = servers.iter().map(|it| format!("{}:{}/{}", it.host, it.port, it.vhost));
        let used = losses.used_exchanges(addresses.collect());
        Self { sink: sink.to_owned(), used, losses, mailbox }
    }

    pub(super) fn on_delivered(&self, exchange: &Arc<str>) {
        let mut used = self.used.lock();
        if used.len() < MAX_TRACKED_NAMES && !used.contains(exchange) {
            used.insert(Arc::clone(exchange));
        }
    }

    /// Reports a loss if the sink has delivered to `exchange` since it was last found missing.
    pub(super) fn on_missing(&self, exchange: &str) {
        let was_used = self.used.lock().remove(exchange);
        if was_used {
            log::warn!(
                sink = self.sink,
                exchange,
                "an exchange was deleted with its bindings; only those under `create` are restored"
            );
            self.losses.add(&self.sink, exchange);
            self.mailbox.wake_relay();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exchange_that_was_used_on_the_same_broker_is_a_loss() {
        let losses = TopicLosses::default();
        // Each call stands for the sink after a reload.
        let sink_at = |url| {
            let servers = [AmqpUrl::parse(url).unwrap()];
            DeletedExchanges::new("s", &servers, losses.clone(), Mailbox::default())
        };
        sink_at("amqp://a").on_delivered(&Arc::from("used"));

        sink_at("amqp://a").on_missing("new");
        sink_at("amqp://b").on_missing("used");
        assert!(losses.recent("s").is_empty());

        sink_at("amqp://a").on_missing("used");
        assert_eq!(losses.recent("s"), ["used"]);
    }
}
