//! Sends a batch of messages to one destination, so that an invalid message does not make the
//! others fail.
//!
//! If the service refuses a whole request for its size or a parameter, each message is sent alone,
//! within the same timeout. The messages have different ordering keys, so those requests can run
//! concurrently.

use futures_util::future::join_all;
use pgoutbox_config::AmazonService;
use pgoutbox_primitives::failure::{Failure, FailureClass};

use super::client::{AmazonClient, MIN_SIZE_LIMIT_BYTES, SendResult};
use super::error::{ErrorCause, too_large};
use super::message::Message;
use super::transport::Attempt;

/// Returns a result for each of the `messages`, in their order.
pub(super) async fn send(
    client: &AmazonClient,
    destination: &str,
    messages: &[Message<'_>],
) -> Vec<SendResult> {
    if messages.is_empty() {
        return Vec::new();
    }
    let attempt = Attempt::new(client.config.timeout);
    // The queue's URL or the topic's ARN is resolved first, so that an error in that step is not
    // mistaken for one about the messages.
    if let Err(failure) = client.address(destination, &attempt).await {
        return vec![Err(failure); messages.len()];
    }

    // A topic's size limit also applies to a whole batch, while a queue's does not.
    let max_request_bytes = match client.config.service {
        AmazonService::Sqs => usize::MAX,
        AmazonService::Sns => client.cached_size_limit(destination).unwrap_or(usize::MAX),
    };
    let sender = BatchSender { client, destination, attempt };
    let mut requests = Vec::new();
    for part in split_by_size(messages, max_request_bytes) {
        requests.push(sender.send_or_split(part));
    }
    let mut results = join_all(requests).await.concat();
    sender.reject_oversized(messages, &mut results).await;

    // A request was repeated after a broken connection. The service may have stored its messages
    // the first time, so every failure is in doubt.
    if sender.attempt.has_lost_response() {
        return results.into_iter().map(|result| result.map_err(Failure::in_doubt)).collect();
    }
    results
}

struct BatchSender<'a> {
    client: &'a AmazonClient,
    destination: &'a str,
    attempt: Attempt,
}

impl BatchSender<'_> {
    async fn send_or_split(&self, messages: &[Message<'_>]) -> Vec<SendResult> {
        let Self { client, destination, attempt } = self;
        let failure = match client.send_messages(destination, messages, attempt).await {
            Ok(results) => return results,
            Err(failure) => failure,
        };
        let cause = ErrorCause::of(&failure);
        // Sending the messages alone helps only if one of them may have caused the failure. If the
        // failure is in doubt, the service may already have them.
        if messages.len() == 1 || !cause.depends_on_messages() || failure.is_in_doubt() {
            return vec![Err(failure); messages.len()];
        }

        let mut requests = Vec::new();
        for single in messages.chunks(1) {
            requests.push(client.send_messages(destination, single, attempt));
        }
        let mut results = Vec::new();
        for result in join_all(requests).await {
            results.extend(result.unwrap_or_else(|failure| vec![Err(failure)]));
        }

        if cause == ErrorCause::TooLong && client.config.service == AmazonService::Sns {
            // With the limit in the cache, the next batches are divided before they are sent.
            client.read_size_limit(destination, attempt).await;
        }
        results
    }

    /// Marks an event as poison if it failed with an invalid parameter, and its message exceeds the
    /// destination's size limit. Neither service has a specific error code for that. The limit
    /// is read again, because an outdated one could reject a valid event.
    async fn reject_oversized(&self, messages: &[Message<'_>], results: &mut [SendResult]) {
        // A message within the lowest possible limit cannot be oversized, so it is no suspect.
        let mut suspects = Vec::new();
        for (message, result) in messages.iter().zip(results) {
            if let Err(failure) = result
                && failure.class() == FailureClass::Fixable
                && ErrorCause::of(failure) == ErrorCause::InvalidParameter
                && message.size() > MIN_SIZE_LIMIT_BYTES
            {
                suspects.push((message.size(), failure));
            }
        }
        if suspects.is_empty() {
            return;
        }

        let Self { client, destination, attempt } = self;
        let Some(limit) = client.read_size_limit(destination, attempt).await else { return };
        for (size, failure) in suspects {
            if size > limit {
                let message = format!(
                    "the message has {size} bytes, but `{destination}` accepts at most {limit}"
                );
                *failure = too_large(message).code("message_too_large");
            }
        }
    }
}

/// Divides the messages into consecutive parts of at most `max_bytes`. A larger message is a part
/// of its own.
fn split_by_size<'a>(mut messages: &'a [Message<'a>], max_bytes: usize) -> Vec<&'a [Message<'a>]> {
    let mut parts = Vec::new();
    while !messages.is_empty() {
        let mut count = 0;
        let mut bytes = 0;
        for message in messages {
            bytes += message.size();
            if count > 0 && bytes > max_bytes {
                break;
            }
            count += 1;
        }
        let (part, rest) = messages.split_at(count);
        parts.push(part);
        messages = rest;
    }
    parts
}
