//! Offers the operations of SQS and SNS through one interface, and caches the address and size
//! limit of each queue or topic.
//!
//! A failure to read them is not cached, and affects only its own destination.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{AmazonConfig, AmazonService};
use pgoutbox_net::aws::{CredentialCache, EndpointSettings};
use pgoutbox_primitives::failure::Failure;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::endpoint::Endpoint;
use super::error::{Operation, is_missing};
use super::message::{MAX_MESSAGE_BYTES, Message};
use super::region::topic_arn;
use super::response::{self, BatchResponse, EntryStatus};
use super::transport::{Attempt, SignedTransport};
use super::{sns, sqs};

/// The size limit of a topic that has no `MaximumMessageSize`. It applies to a message, and to a
/// whole batch.
pub(super) const DEFAULT_TOPIC_LIMIT_BYTES: usize = 256 << 10;
/// The lowest `MaximumMessageSize` that a queue or topic can have.
pub(super) const MIN_SIZE_LIMIT_BYTES: usize = 1024;
/// The cache is emptied at this size, because a template can produce any number of names.
const MAX_CACHED_DESTINATIONS: usize = 10_000;
/// How long a size limit is remembered, since an operator may raise it.
const SIZE_LIMIT_LIFETIME: Duration = Duration::from_secs(60);
const UNREADABLE_BODY: &str = "the body is not in the service's format";

/// `Ok` means that the service has stored the message.
pub(super) type SendResult = Result<(), Failure>;

pub(super) struct AmazonClient {
    pub config: AmazonConfig,
    pub endpoint: Endpoint,
    region: String,
    transport: SignedTransport,
    destinations: Mutex<HashMap<String, Arc<CachedDestination>>>,
}

#[derive(Default)]
struct CachedDestination {
    /// The queue's URL or the topic's ARN. Concurrent batches share one request for it.
    address: OnceCell<Arc<str>>,
    /// The size limit in bytes, and when it was read.
    size_limit: Mutex<Option<(usize, Instant)>>,
}

impl AmazonClient {
    /// Finds the credentials and the region, and tests that the endpoint accepts connections.
    pub(super) async fn connect(
        config: &AmazonConfig,
        credentials: &Arc<CredentialCache>,
        settings: &EndpointSettings,
    ) -> Result<Self, Failure> {
        let region = credentials.signer().await?.region().to_owned();
        let endpoint = Endpoint::choose(config, settings, &region)?;
        let transport = SignedTransport::connect(&endpoint.url, Arc::clone(credentials))
            .await
            .map_err(|failure| endpoint.explain(failure))?;
        Ok(Self {
            config: config.clone(),
            endpoint,
            region,
            transport,
            destinations: Mutex::default(),
        })
    }

    /// Returns the queue's URL, or the topic's ARN. An ARN is derived without a request, so it does
    /// not prove that the topic exists.
    pub(super) async fn resolve(&self, name: &str) -> Result<Arc<str>, Failure> {
        self.address(name, &Attempt::new(self.config.timeout)).await
    }

    pub(super) async fn attributes(&self, name: &str) -> Result<BTreeMap<String, String>, Failure> {
        self.read_attributes(name, &Attempt::new(self.config.timeout)).await
    }

    fn size_limit_in(&self, attributes: &BTreeMap<String, String>) -> usize {
        let default = match self.config.service {
            AmazonService::Sqs => MAX_MESSAGE_BYTES,
            AmazonService::Sns => DEFAULT_TOPIC_LIMIT_BYTES,
        };
        let Some(text) = attributes.get("MaximumMessageSize") else { return default };
        // If the value is invalid or too low to be real, assume the highest possible limit. A limit
        // that is wrongly low would make deliverable events count as poison events.
        let limit = text.parse::<usize>().ok().filter(|limit| *limit >= MIN_SIZE_LIMIT_BYTES);
        limit.unwrap_or(MAX_MESSAGE_BYTES)
    }

    /// Reads and caches the destination's size limit. Returns `None` if that fails, as without the
    /// permission to read attributes.
    pub(super) async fn read_size_limit(&self, name: &str, attempt: &Attempt) -> Option<usize> {
        let attributes = self.read_attributes(name, attempt).await.ok()?;
        let limit = self.size_limit_in(&attributes);
        *self.cached(name).size_limit.lock() = Some((limit, Instant::now()));
        Some(limit)
    }

    /// Returns a recent result of [`Self::read_size_limit`], if there is one.
    pub(super) fn cached_size_limit(&self, name: &str) -> Option<usize> {
        let cached = *self.cached(name).size_limit.lock();
        let (limit, read_at) = cached?;
        (read_at.elapsed() < SIZE_LIMIT_LIFETIME).then_some(limit)
    }

    /// Sends the messages in one request. Returns a result for each in their order, or the failure
    /// of the whole request.
    pub(super) async fn send_messages(
        &self,
        name: &str,
        messages: &[Message<'_>],
        attempt: &Attempt,
    ) -> Result<Vec<SendResult>, Failure> {
        let address = self.address(name, attempt).await?;
        let (action, request) = match self.config.service {
            AmazonService::Sqs => {
                ("SendMessageBatch", sqs::send_message_batch(&address, messages)?)
            }
            AmazonService::Sns => ("PublishBatch", sns::publish_batch(&address, messages)),
        };
        let operation = self.operation(action, name);
        let result = self.transport.call(operation, request, attempt).await;
        if result.as_ref().is_err_and(is_missing) {
            // A queue that is created again may get another URL.
            self.destinations.lock().remove(name);
        }

        let body = result?;
        let response = match self.config.service {
            AmazonService::Sqs => BatchResponse::from_sqs(&body),
            AmazonService::Sns => BatchResponse::from_sns(&body),
        };
        // An unreadable response counts as none, so the events are in doubt.
        let response = response.ok_or_else(|| operation.unanswered(UNREADABLE_BODY))?;
        let results = (0..messages.len()).map(|index| match response.status(index) {
            EntryStatus::Accepted => Ok(()),
            EntryStatus::Failed { code, is_sender_fault } => {
                // The second argument says whether the server is at fault.
                Err(operation.failure(code.as_deref().unwrap_or("UnknownError"), !is_sender_fault))
            }
            EntryStatus::Unconfirmed => {
                Err(operation.unanswered("the event's entry is missing or ambiguous"))
            }
        });
        Ok(results.collect())
    }

    /// Like [`Self::resolve`], but within the time that `attempt` has left.
    pub(super) async fn address(&self, name: &str, attempt: &Attempt) -> Result<Arc<str>, Failure> {
        let cached = self.cached(name);
        let address =
            cached.address.get_or_try_init(|| self.look_up_address(name, attempt)).await?;
        Ok(Arc::clone(address))
    }

    async fn look_up_address(&self, name: &str, attempt: &Attempt) -> Result<Arc<str>, Failure> {
        let account = self.config.account.as_deref();
        if self.config.service == AmazonService::Sns {
            return Ok(topic_arn(&self.region, account.unwrap_or_default(), name).into());
        }
        let operation = self.operation("GetQueueUrl", name);
        let body =
            self.transport.call(operation, sqs::get_queue_url(name, account), attempt).await?;
        response::queue_url(&body)
            .map(Arc::from)
            .ok_or_else(|| operation.unanswered(UNREADABLE_BODY))
    }

    async fn read_attributes(
        &self,
        name: &str,
        attempt: &Attempt,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let address = self.address(name, attempt).await?;
        let (action, request) = match self.config.service {
            AmazonService::Sqs => ("GetQueueAttributes", sqs::get_queue_attributes(&address)),
            AmazonService::Sns => ("GetTopicAttributes", sns::get_topic_attributes(&address)),
        };
        let operation = self.operation(action, name);
        let body = self.transport.call(operation, request, attempt).await?;
        let attributes = match self.config.service {
            AmazonService::Sqs => response::queue_attributes(&body),
            AmazonService::Sns => response::topic_attributes(&body),
        };
        attributes.ok_or_else(|| operation.unanswered(UNREADABLE_BODY))
    }

    fn cached(&self, name: &str) -> Arc<CachedDestination> {
        let mut destinations = self.destinations.lock();
        if let Some(cached) = destinations.get(name) {
            return Arc::clone(cached);
        }
        if destinations.len() >= MAX_CACHED_DESTINATIONS {
            destinations.clear();
        }
        Arc::clone(destinations.entry(name.to_owned()).or_default())
    }

    fn operation<'a>(&'a self, action: &'static str, destination: &'a str) -> Operation<'a> {
        Operation { service: self.config.service, action, region: &self.region, destination }
    }
}
