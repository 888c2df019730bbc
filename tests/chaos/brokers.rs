//! Creates the topic, queue, webhook or stream that receives a chaos walk's events, and reads it
//! independently of the relay. Relays reach it through a proxy, so that the walk can inject network
//! faults.
//!
//! A walk is synchronous code, so it calls `wait` to block on a future, with a timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lapin::options::{BasicGetOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Connection, ConnectionProperties};
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::message::Headers;
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Result;
use crate::common::amazon::{Emulator, FIFO_NAME, Service};
use crate::common::blocking::{RUNTIME, pause_ms, wait};
use crate::common::nats::{NatsServer, Streams};
use crate::common::proxy::Proxy;
use crate::common::received::ReceivedMessage;
use crate::common::webhook_server::{SIGNING_SECRET, WebhookServer};
use crate::duplicates::Millis;
use crate::options::required_env;

const KAFKA_PARTITIONS: i32 = 4;
const WEBHOOK_PATH: &str = "/events";
const KAFKA_READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Broker {
    Kafka,
    RabbitMq,
    Http,
    Nats,
    /// A FIFO queue in an emulator.
    Sqs,
}

impl Broker {
    pub const ALL: [Self; 5] = [Self::Kafka, Self::RabbitMq, Self::Http, Self::Nats, Self::Sqs];

    /// Whether the destination discards a record whose deduplication ID it has seen before.
    pub fn deduplicates(self) -> bool {
        matches!(self, Self::Http | Self::Nats | Self::Sqs)
    }
}

/// A message that a destination has received. Header names are in lowercase.
pub struct Record {
    /// The key of a Kafka record, which is empty if it is null. It is `None` for the other
    /// destinations.
    pub key: Option<String>,
    /// This is `None` for the destinations other than Kafka.
    pub place: Option<KafkaPlace>,
    pub headers: BTreeMap<String, String>,
    pub payload: Vec<u8>,
}

/// Where a Kafka record is in its topic.
#[derive(Clone, Copy)]
pub struct KafkaPlace {
    pub partition: i32,
    pub offset: i64,
    pub timestamp: Millis,
}

impl From<ReceivedMessage> for Record {
    fn from(ReceivedMessage { headers, body, .. }: ReceivedMessage) -> Self {
        Self { key: None, place: None, headers, payload: body }
    }
}

/// The consumer of a destination. `next` counts the records that it has read.
enum Reader {
    /// Offsets start at 0, so `next` is also the sum of the next offsets of all partitions.
    Kafka {
        consumer: BaseConsumer,
        next: i64,
    },
    RabbitMq {
        connection: Box<Connection>,
        channel: Box<Channel>,
    },
    Http {
        server: WebhookServer,
        next: usize,
    },
    Nats {
        streams: Streams,
        next: usize,
        _server: NatsServer,
    },
    Sqs {
        emulator: Box<Emulator>,
        next: usize,
    },
}

/// A topic, queue, webhook or stream with its consumer. Dropping it deletes the destination.
pub struct Destination {
    pub proxy: Proxy,
    /// The configuration of a sink that connects through the proxy.
    pub sink: Value,
    /// The broker-specific keys of a route to this destination.
    pub route: Value,
    name: String,
    reader: Reader,
}

impl Destination {
    pub fn create(broker: Broker) -> Result<Self> {
        let name = format!("chaos-{}", uuid::Uuid::new_v4().simple());
        match broker {
            Broker::Kafka => Self::create_kafka_topic(name),
            Broker::RabbitMq => Self::create_rabbitmq_queue(name),
            Broker::Http => Ok(Self::start_webhook(name)),
            Broker::Nats => Ok(Self::create_nats_stream(name)),
            Broker::Sqs => Ok(Self::create_sqs_queue()),
        }
    }

    fn create_kafka_topic(name: String) -> Result<Self> {
        let (proxy, address) = start_proxy_for(&required_env("KAFKA_BROKERS")?)?;
        let topic = NewTopic::new(&name, KAFKA_PARTITIONS, TopicReplication::Fixed(1));
        let created =
            wait(kafka_admin_client()?.create_topics([&topic], &AdminOptions::new()))?.remove(0);
        created.map_err(|error| format!("creating a topic: {error:?}"))?;

        let consumer: BaseConsumer = kafka_client_config()?.set("group.id", &name).create()?;
        // This waits until every partition has a leader.
        sum_of_end_offsets(&consumer, &name)?;
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(&name, 0, KAFKA_PARTITIONS - 1);
        partitions.set_all_offsets(Offset::Offset(0))?;
        consumer.assign(&partitions)?;

        let sink = json!({"kafka": {"brokers": address}});
        let route = json!({"topic": name});
        Ok(Self { proxy, sink, route, name, reader: Reader::Kafka { consumer, next: 0 } })
    }

    fn create_rabbitmq_queue(name: String) -> Result<Self> {
        let url = required_env("AMQP_URL")?;
        let (proxy, address) = start_proxy_for(&url)?;
        let connection =
            Box::new(wait(Connection::connect(&url, ConnectionProperties::default()))?);
        let channel = Box::new(wait(connection.create_channel())?);
        let options = QueueDeclareOptions { durable: true, ..Default::default() };
        wait(channel.queue_declare(name.as_str().into(), options, FieldTable::default()))?;

        let sink = json!({"rabbitmq": {"url": address}});
        let route = json!({"exchange": "", "routing_key": name});
        Ok(Self { proxy, sink, route, name, reader: Reader::RabbitMq { connection, channel } })
    }

    fn start_webhook(name: String) -> Self {
        // The webhook is behind nginx. This directive removes nginx's limit on the size of a
        // request.
        let nginx_directives = "client_max_body_size 0;";
        let server = RUNTIME.block_on(WebhookServer::start(nginx_directives));
        let proxy = RUNTIME.block_on(Proxy::start(server.nginx.port));
        let url = format!("http://127.0.0.1:{}", proxy.port());
        let sink = json!({"http": {"url": url, "signing_secrets": SIGNING_SECRET}});
        Self {
            proxy,
            sink,
            route: json!({"path": WEBHOOK_PATH}),
            name,
            reader: Reader::Http { server, next: 0 },
        }
    }

    fn create_nats_stream(name: String) -> Self {
        let extra_server_config = "max_payload: 8MB";
        let server = NatsServer::start(extra_server_config);
        // `streams` is a client for the server's JetStream API.
        let (proxy, streams) =
            RUNTIME.block_on(async { (Proxy::start(server.port).await, server.streams().await) });
        // The stream's name is also its subject.
        let extra_stream_settings = json!({});
        RUNTIME.block_on(streams.create(&name, extra_stream_settings));
        let sink = json!({"nats": {"servers": format!("127.0.0.1:{}", proxy.port())}});
        Self {
            proxy,
            sink,
            route: json!({"subject": name}),
            name,
            reader: Reader::Nats { streams, next: 0, _server: server },
        }
    }

    fn create_sqs_queue() -> Self {
        let emulator = Box::new(Emulator::start(Service::Sqs));
        let proxy = RUNTIME.block_on(Proxy::start(emulator.port));
        let mut sink = emulator.sink_through(proxy.port());
        // Some of the walk's events are encoded with Avro, and SQS accepts only text.
        sink["sqs"]["body"] = json!("base64");
        let route = emulator.route();
        let reader = Reader::Sqs { emulator, next: 0 };
        Self { proxy, sink, route, name: FIFO_NAME.to_owned(), reader }
    }

    /// Returns the name that a relay's status gives this destination.
    pub fn name_in_status(&self) -> String {
        match self.reader {
            Reader::Kafka { .. } | Reader::Nats { .. } | Reader::Sqs { .. } => self.name.clone(),
            Reader::RabbitMq { .. } => format!("default exchange, routing key {}", self.name),
            Reader::Http { .. } => WEBHOOK_PATH.to_owned(),
        }
    }

    pub fn webhook_server(&self) -> Option<&WebhookServer> {
        if let Reader::Http { server, .. } = &self.reader { Some(server) } else { None }
    }

    /// Returns the records since the previous call. With `to_end`, it waits for all that the broker
    /// has acknowledged.
    pub fn read(&mut self, to_end: bool) -> Result<Vec<Record>> {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into();
        let mut records = Vec::new();
        match &mut self.reader {
            Reader::Kafka { consumer, next } => {
                let end = if to_end { sum_of_end_offsets(consumer, &self.name)? } else { 0 };
                // Block until the end is reached. After that, take only what the client has already
                // fetched.
                while let Some(message) =
                    consumer.poll(if *next < end { KAFKA_READ_TIMEOUT } else { Duration::ZERO })
                {
                    let message = message?;
                    *next += 1;
                    let headers = message.headers().into_iter().flat_map(Headers::iter);
                    records.push(Record {
                        key: Some(text(message.key())),
                        place: Some(KafkaPlace {
                            partition: message.partition(),
                            offset: message.offset(),
                            timestamp: message.timestamp().to_millis().unwrap_or_default(),
                        }),
                        headers: headers
                            .map(|it| (it.key.to_lowercase(), text(it.value)))
                            .collect(),
                        payload: message.payload().unwrap_or_default().to_vec(),
                    });
                }
            }
            Reader::Http { server, next } => {
                records.extend(server.read(*next).into_iter().map(Record::from));
                *next += records.len();
            }
            Reader::Nats { streams, next, .. } => {
                records.extend(
                    RUNTIME.block_on(streams.read(&self.name, *next)).into_iter().map(Record::from),
                );
                *next += records.len();
            }
            Reader::Sqs { emulator, next } => {
                for message in RUNTIME.block_on(emulator.read_all()).iter().skip(*next) {
                    let payload = STANDARD.decode(&message.body)?;
                    let headers = message.headers.clone();
                    records.push(Record { key: None, place: None, headers, payload });
                }
                *next += records.len();
            }
            Reader::RabbitMq { channel, .. } => {
                let name = self.name.as_str();
                let options = BasicGetOptions { no_ack: true };
                while let Some(message) = wait(channel.basic_get(name.into(), options))? {
                    let headers = message.properties.headers().iter().flat_map(FieldTable::inner);
                    let headers = headers.map(|(name, value)| {
                        let value = value.as_long_string().map(ToString::to_string);
                        (name.as_str().to_lowercase(), value.unwrap_or_default())
                    });
                    records.push(Record {
                        key: None,
                        place: None,
                        headers: headers.collect(),
                        payload: message.data.clone(),
                    });
                }
            }
        }
        Ok(records)
    }

    fn delete(&self) -> Result {
        let (connection, channel) = match &self.reader {
            Reader::RabbitMq { connection, channel } => (connection, channel),
            Reader::Http { .. } | Reader::Nats { .. } | Reader::Sqs { .. } => return Ok(()),
            Reader::Kafka { .. } => {
                return wait(
                    kafka_admin_client()?.delete_topics(&[&self.name], &AdminOptions::new()),
                )
                .map(drop);
            }
        };
        wait(channel.queue_delete(self.name.as_str().into(), QueueDeleteOptions::default()))?;
        let reply_success = 200;
        wait(connection.close(reply_success, "done".into()))
    }
}

impl Drop for Destination {
    fn drop(&mut self) {
        if let Err(error) = self.delete() {
            println!("warning: cannot delete {}: {error}", self.name);
        }
    }
}

/// Starts a proxy for a loopback address or URL, and returns the address that goes through it.
fn start_proxy_for(address: &str) -> Result<(Proxy, String)> {
    let (before, after) = address.split_once("127.0.0.1:").ok_or("brokers must be on 127.0.0.1")?;
    let (port, path) = after.split_at(after.find('/').unwrap_or(after.len()));
    let proxy = RUNTIME.block_on(Proxy::start_for_broker(port.parse()?));
    let address = format!("{before}127.0.0.1:{}{path}", proxy.port());
    Ok((proxy, address))
}

fn kafka_client_config() -> Result<ClientConfig> {
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", required_env("KAFKA_BROKERS")?)
        .set("enable.auto.commit", "false");
    Ok(config)
}

fn kafka_admin_client() -> Result<AdminClient<DefaultClientContext>> {
    Ok(kafka_client_config()?.create()?)
}

/// Returns the sum of the partitions' high watermarks. It retries, because a new topic has no
/// leader at first.
fn sum_of_end_offsets(consumer: &BaseConsumer, topic: &str) -> Result<i64> {
    let started = Instant::now();
    loop {
        let total: KafkaResult<i64> = (0..KAFKA_PARTITIONS)
            .map(|partition| {
                consumer.fetch_watermarks(topic, partition, KAFKA_READ_TIMEOUT).map(|(_, end)| end)
            })
            .sum();
        match total {
            Err(_) if started.elapsed() < KAFKA_READ_TIMEOUT => pause_ms(100),
            result => return Ok(result?),
        }
    }
}
