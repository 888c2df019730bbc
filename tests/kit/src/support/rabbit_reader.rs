//! Consumes RabbitMQ queues, each in order, so that tests can check what a relay has delivered.
//!
//! To find the end of a queue, the reader publishes an *end marker*, an empty message with a unique
//! ID, and reads until that arrives. Tests never see the markers. A stream's message count could
//! not replace them, because the broker takes it from statistics that are several seconds old.

use std::collections::HashSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lapin::message::DeliveryResult;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ConsumerDelegate};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::rabbit_message::{END_MARKER_TYPE, Message};
use super::{Rabbit, wait_while_progressing};

/// The maximum number of unacknowledged messages per consumer.
const PREFETCH: u16 = 1000;

/// How long one attempt to connect and subscribe may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A reader of a stream reconnects after this long without a message, because RabbitMQ 3.10 can
/// forget a consumer that subscribed while the stream was starting.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// AMQP's reply code for a normal close.
const REPLY_SUCCESS: u16 = 200;

const PERSISTENT_DELIVERY_MODE: u8 = 2;

/// Reads queues from their beginning. It acknowledges each message, which removes it unless the
/// queue is a stream.
///
/// The reader reconnects automatically after an outage. The broker then redelivers the
/// unacknowledged messages, which is harmless because they look like any other identical duplicate.
pub struct RabbitReader {
    url: String,
    queues: Vec<QueueCursor>,
    /// Consumes the classic and quorum queues, and publishes the end markers. It is `None` while
    /// disconnected.
    queue_subscription: Option<Subscription>,
    /// Consumes the streams, and is replaced whenever it is idle. Classic and quorum queues must
    /// not share it, because their new consumer would get later messages before the old one's are
    /// requeued.
    stream_subscription: Option<Subscription>,
    inbox: Arc<Inbox>,
    messages: Vec<Message>,
    /// When the reader last subscribed to the streams or received a message.
    last_activity: Instant,
}

/// A queue, and how far it has been read.
struct QueueCursor {
    queue: String,
    /// The next offset to read, or `None` if the queue is not a stream.
    next_stream_offset: Option<i64>,
    /// The ID of the last end marker that was received from this queue.
    last_marker_id: Option<String>,
}

impl QueueCursor {
    fn is_stream(&self) -> bool {
        self.next_stream_offset.is_some()
    }
}

/// An open connection, and the channel of its consumers.
struct Subscription {
    channel: Channel,
    connection: Connection,
    /// Whether a consumer was canceled or has lost its connection.
    has_consumer_ended: Arc<AtomicBool>,
}

impl Subscription {
    fn has_ended(&self) -> bool {
        // A consumer is not always notified when its connection closes.
        self.has_consumer_ended.load(Ordering::SeqCst) || !self.connection.status().connected()
    }

    async fn close(self) {
        // The timeout is short, because an unavailable broker does not respond, and has lost the
        // connection anyway.
        let close = self.connection.close(REPLY_SUCCESS, "the test is over".into());
        let _closed = timeout(CONNECT_TIMEOUT / 5, close).await;
    }
}

/// The buffer through which lapin's threads pass deliveries to the reader.
type Inbox = Mutex<Vec<Message>>;

impl RabbitReader {
    /// Starts consuming `queues`, which must exist.
    pub async fn new(rabbit: &Rabbit, queues: &[&str]) -> Self {
        let cursor = |&queue: &&str| QueueCursor {
            queue: queue.to_owned(),
            next_stream_offset: rabbit.is_stream(queue).then_some(0),
            last_marker_id: None,
        };
        let mut this = Self {
            url: rabbit.admin_url(),
            queues: queues.iter().map(cursor).collect(),
            queue_subscription: None,
            stream_subscription: None,
            inbox: Arc::default(),
            messages: Vec::new(),
            last_activity: Instant::now(),
        };
        this.connect().await.unwrap_or_else(|error| panic!("reader of {queues:?}: {error}"));
        this
    }

    pub fn reads(&self, queue: &str) -> bool {
        self.queues.iter().any(|cursor| cursor.queue == queue)
    }

    /// Reads until the messages so far meet `condition`, and returns them. `what` describes the
    /// wait if it times out.
    pub async fn read_until(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&[Message]) -> bool,
    ) -> &[Message] {
        wait_while_progressing(what, async || {
            self.poll().await;
            if condition(&self.messages) { Ok(()) } else { Err(self.messages.len()) }
        })
        .await;
        &self.messages
    }

    /// Reads until there are `count` messages.
    pub async fn read_count(&mut self, count: usize) -> &[Message] {
        let what = format!("{count} messages");
        self.read_until(&what, |messages| messages.len() >= count).await
    }

    /// Reads every message that the queues currently hold.
    pub async fn read_to_end(&mut self) -> &[Message] {
        let marker_id = Uuid::new_v4().to_string();
        let mut queues_with_marker = HashSet::new();
        wait_while_progressing("the ends of the queues", async || {
            self.poll().await;
            match self.count_unfinished_queues(&marker_id, &mut queues_with_marker).await {
                Some(0) => Ok(()),
                _ => Err(self.messages.len()),
            }
        })
        .await;
        &self.messages
    }

    /// Returns how many queues have not been read to their end, or `None` if the broker is
    /// unavailable. Publishes the end marker to each queue that still needs it, and records
    /// that in `queues_with_marker`.
    async fn count_unfinished_queues(
        &self,
        marker_id: &str,
        queues_with_marker: &mut HashSet<String>,
    ) -> Option<usize> {
        let mut left = 0;
        for cursor in
            self.queues.iter().filter(|cursor| cursor.last_marker_id.as_deref() != Some(marker_id))
        {
            let channel = &self.queue_subscription.as_ref()?.channel;
            left += 1;
            // A full queue may reject the marker, in which case the next call tries again.
            if !queues_with_marker.contains(&cursor.queue)
                && publish_end_marker(channel, &cursor.queue, marker_id).await.unwrap_or(false)
            {
                queues_with_marker.insert(cursor.queue.clone());
            }
        }
        Some(left)
    }

    pub fn messages(&self) -> &[Message] {
        &self.messages
    }

    /// Closes the connection, so that another reader receives all later messages. A reader that is
    /// merely dropped may consume a few more.
    pub async fn close(self) {
        for subscription in
            [self.queue_subscription, self.stream_subscription].into_iter().flatten()
        {
            subscription.close().await;
        }
    }

    /// Collects the new messages, and tries to reconnect if that is necessary.
    async fn poll(&mut self) {
        self.drain_inbox();

        if let Some(ended) = self.queue_subscription.take_if(|it| it.has_ended()) {
            ended.close().await;
        }
        let is_idle = self.last_activity.elapsed() > STREAM_IDLE_TIMEOUT;
        if let Some(ended) = self.stream_subscription.take_if(|it| is_idle || it.has_ended()) {
            eprintln!(
                "reader: resubscribing to the streams after {} messages",
                self.messages.len()
            );
            ended.close().await;
        }

        if let Err(error) = self.connect().await {
            // The next poll retries, and the caller's wait times out if the broker stays
            // unavailable.
            eprintln!("reader: {error}");
        }
    }

    fn drain_inbox(&mut self) {
        for message in self.inbox.lock().unwrap().drain(..) {
            self.last_activity = Instant::now();
            let cursor =
                self.queues.iter_mut().find(|cursor| cursor.queue == message.queue).unwrap();
            if let Some(offset) = message.offset {
                // Skip a known offset, because a replaced consumer and its successor can both
                // deliver it.
                if cursor.next_stream_offset.is_some_and(|next| offset < next) {
                    continue;
                }
                cursor.next_stream_offset = Some(offset + 1);
            }
            if message.is_end_marker() {
                cursor.last_marker_id = message.id().map(str::to_owned);
            } else {
                self.messages.push(message);
            }
        }
    }

    /// Opens the subscriptions that are missing. Messages that arrive during a failed attempt stay
    /// in the inbox, because they have been acknowledged.
    async fn connect(&mut self) -> Result<(), String> {
        let (streams, queues): (Vec<_>, Vec<_>) = self.queues.iter().partition(|it| it.is_stream());
        if self.queue_subscription.is_none() {
            self.queue_subscription = Some(self.consume_with_timeout(&queues).await?);
        }
        if self.stream_subscription.is_none() && !streams.is_empty() {
            self.stream_subscription = Some(self.consume_with_timeout(&streams).await?);
            self.last_activity = Instant::now();
        }
        Ok(())
    }

    async fn consume_with_timeout(&self, queues: &[&QueueCursor]) -> Result<Subscription, String> {
        let subscription = timeout(CONNECT_TIMEOUT, self.consume(queues))
            .await
            .map_err(|_| "no answer".to_owned())?;
        subscription.map_err(|error| error.to_string())
    }

    async fn consume(&self, queues: &[&QueueCursor]) -> lapin::Result<Subscription> {
        let has_consumer_ended = Arc::new(AtomicBool::new(false));
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
        for cursor in queues {
            let mut arguments = FieldTable::default();
            if let Some(next) = cursor.next_stream_offset {
                arguments.insert("x-stream-offset".into(), AMQPValue::LongLongInt(next));
            }
            let queue = cursor.queue.as_str();
            let options = BasicConsumeOptions::default();
            let consumer_tag = queue;
            let consumer = channel
                .basic_consume(queue.into(), consumer_tag.into(), options, arguments)
                .await?;
            let inbox = Arc::clone(&self.inbox);
            consumer.set_delegate(Collector {
                queue: queue.to_owned(),
                inbox,
                has_consumer_ended: Arc::clone(&has_consumer_ended),
            });
        }
        Ok(Subscription { channel, connection, has_consumer_ended })
    }
}

/// Publishes an end marker to `queue`, and returns whether the broker accepted it.
async fn publish_end_marker(
    channel: &Channel,
    queue: &str,
    marker_id: &str,
) -> lapin::Result<bool> {
    let properties = BasicProperties::default()
        .with_type(END_MARKER_TYPE.into())
        .with_message_id(marker_id.into())
        .with_delivery_mode(PERSISTENT_DELIVERY_MODE);
    let options = BasicPublishOptions::default();
    // The default exchange delivers a message to the queue that its routing key names.
    let default_exchange = "";
    let confirm = channel
        .basic_publish(default_exchange.into(), queue.into(), options, b"", properties)
        .await?;
    Ok(confirm.await?.is_ack())
}

/// Puts the messages of one queue in the inbox. lapin calls `on_new_delivery` in the order of the
/// messages, but may run the returned futures in any order. The call itself therefore stores the
/// message, and the future only acknowledges it.
struct Collector {
    queue: String,
    inbox: Arc<Inbox>,
    has_consumer_ended: Arc<AtomicBool>,
}

impl ConsumerDelegate for Collector {
    fn on_new_delivery(
        &self,
        delivery: DeliveryResult,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let Ok(Some(delivery)) = delivery else {
            self.has_consumer_ended.store(true, Ordering::SeqCst);
            return Box::pin(std::future::ready(()));
        };
        let acker = delivery.acker.clone();
        self.inbox.lock().unwrap().push(Message::new(&self.queue, delivery));
        Box::pin(async move {
            // If this fails, the connection is lost and the broker redelivers the message.
            let _acknowledged = acker.ack(BasicAckOptions::default()).await;
        })
    }
}
