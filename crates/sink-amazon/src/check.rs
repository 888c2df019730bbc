//! Inspects a sink's queues or topics in a test start.
//!
//! A missing or unreachable destination fails the test start. A missing permission to read its
//! attributes is only a warning, because delivery does not need it.

use std::collections::BTreeMap;

use pgoutbox_config::{AmazonConfig, AmazonService};
use pgoutbox_primitives::failure::{Failure, FailureScope};
use pgoutbox_sink::{Mailbox, SinkUpdate, TestStartDetails};

use super::client::AmazonClient;
use super::error::{is_access_denied, is_missing};

/// Inspects the destinations in `names`: the routes' queue or topic names without placeholders. If
/// one fails, an update in `mailbox` names it.
pub(super) async fn inspect(
    client: &AmazonClient,
    names: &[String],
    mailbox: &Mailbox,
) -> Result<TestStartDetails, Failure> {
    let service = client.config.service;
    let mut details = TestStartDetails::default();
    details.notes.extend(client.endpoint.note().map(Failure::fixable));
    details.warnings.extend(client.endpoint.warning());
    if names.is_empty() {
        details.notes.push(nothing_verified_note(service));
    }

    for name in names {
        details.warnings.extend(order_warning(service, name));
        match verify_destination(client, name).await {
            Ok(warning) => details.warnings.extend(warning),
            Err(failure) => {
                let failure = client.endpoint.explain(failure);
                let destination = (failure.scope() != FailureScope::Sink).then(|| name.clone());
                mailbox.put(SinkUpdate::Blocked { destination, failure: failure.clone() });
                return Err(failure);
            }
        }
    }
    Ok(details)
}

/// Fails if the destination is unusable. Otherwise returns a warning about its attributes, if there
/// is one.
async fn verify_destination(client: &AmazonClient, name: &str) -> Result<Option<Failure>, Failure> {
    // Delivery needs a queue's URL, so here a missing permission is an error.
    client.resolve(name).await?;
    // SQS can answer that a queue is missing when it denies access. `resolve` has just found this
    // queue, so that answer can only mean denied access.
    let is_queue = client.config.service == AmazonService::Sqs;
    match client.attributes(name).await {
        Ok(attributes) => Ok(subscription_warning(name, &attributes)),
        Err(failure) if is_access_denied(&failure) || (is_queue && is_missing(&failure)) => Ok(
            Some(failure.while_doing("cannot read the attributes, which delivery does not need")),
        ),
        Err(failure) => Err(failure),
    }
}

fn nothing_verified_note(service: AmazonService) -> Failure {
    // `word` is "queue" or "topic".
    let word = service.name_rules().word;
    Failure::fixable(format!(
        "no route has a fixed {word} name, so the endpoint and the permissions are not checked; \
         only {word}s whose names end in `.fifo` keep order"
    ))
}

fn order_warning(service: AmazonService, name: &str) -> Option<Failure> {
    if AmazonConfig::is_fifo(name) {
        return None;
    }
    let word = service.name_rules().word;
    let warning = Failure::fixable(format!(
        "{word} `{name}` is a standard {word}, which keeps no order and discards no duplicates"
    ));
    Some(warning.fix(format!(
        "if order matters, route the events to a FIFO {word}, whose name ends in `.fifo`"
    )))
}

/// Warns about a topic without a confirmed subscription. A queue has no such attribute.
fn subscription_warning(name: &str, attributes: &BTreeMap<String, String>) -> Option<Failure> {
    if attributes.get("SubscriptionsConfirmed")? != "0" {
        return None;
    }
    let warning = Failure::fixable(format!(
        "topic `{name}` has no confirmed subscriptions, so SNS acknowledges events that nobody receives"
    ));
    Some(
        warning
            .fix("subscribe the consumers, and confirm their subscriptions, before the relay runs"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_standard_destination_gets_a_warning_about_order() {
        assert!(order_warning(AmazonService::Sqs, "mail.fifo").is_none());
        let warning = order_warning(AmazonService::Sns, "mail").unwrap();
        assert!(warning.to_string().starts_with("topic `mail` is a standard topic"));
    }

    #[test]
    fn only_a_count_of_zero_gets_a_warning_about_subscriptions() {
        let confirmed =
            |count: &str| BTreeMap::from([("SubscriptionsConfirmed".to_owned(), count.to_owned())]);
        assert!(subscription_warning("mail", &confirmed("0")).is_some());
        assert!(subscription_warning("mail", &confirmed("2")).is_none());
        assert!(subscription_warning("mail", &BTreeMap::new()).is_none());
    }
}
