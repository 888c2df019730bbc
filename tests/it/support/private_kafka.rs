//! A Kafka cluster of a test's own: brokers that may be stopped, killed, and told whom to trust.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::metadata::{Metadata, MetadataTopic};
use serde_json::Value;
use tempfile::TempDir;

use super::certificates::Certificates;
use super::pool::{Lent, Pool};
use super::services::{java, kafka_arguments, kafka_libraries};
use super::{Topics, wait_while_moving};
use crate::common::port::free_port;
use crate::common::process::{Process, run, server_command, server_directory};

/// Any 16 bytes in Kafka's base64.
const CLUSTER_ID: &str = "cGdvdXRib3gtdGVzdHMtMQ";

/// The file of [`TokenCheck::Keys`].
const TOKEN_KEYS: &str = "keys.json";

/// The folder of [`TokenCheck::SignedUrls`].
const CLASSES: &str = "classes";

/// How a private cluster differs from a plain broker.
#[derive(Clone, Debug, Default)]
pub(crate) struct KafkaOptions {
    /// Brokers besides the first, which are no controllers and may be stopped.
    pub(crate) more_brokers: usize,
    /// The JIT compiler, collector and heap of `kafka-server-start.sh`, instead of those that start quickly.
    pub(crate) production_jvm: bool,
    /// A listener where `relay` logs in by SASL PLAIN and may do what an ACL says.
    pub(crate) acls: bool,
    /// Listeners with TLS: where everybody may come, where only a client certificate may, and where
    /// `relay` logs in by SCRAM.
    pub(crate) tls: Option<KafkaTls>,
    /// A listener for tokens (SASL OAUTHBEARER).
    pub(crate) tokens: Option<TokenCheck>,
    /// Further lines of `server.properties`.
    pub(crate) properties: Vec<(&'static str, String)>,
}

/// Which tokens let in.
#[derive(Clone, Debug)]
pub(crate) enum TokenCheck {
    /// Those that one of these keys has signed, for the audience `kafka`.
    Keys(Value),
    /// Those of Amazon MSK: URLs that are signed as `SignedUrls.java` says.
    SignedUrls,
}

/// Files of a broker with TLS.
#[derive(Clone, Debug)]
pub(crate) struct KafkaTls {
    identity: PathBuf,
    authority: PathBuf,
}

impl From<&Certificates> for KafkaTls {
    fn from(certificates: &Certificates) -> Self {
        Self { identity: certificates.identity(), authority: certificates.authority() }
    }
}

/// Where clients come in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KafkaListener {
    /// Everybody may do everything.
    Plain,
    /// SASL PLAIN without TLS.
    Sasl,
    /// TLS.
    Tls,
    /// TLS, and the client has to show a certificate.
    Mutual,
    /// SASL SCRAM-SHA-512 over TLS.
    Scram,
    /// SASL OAUTHBEARER without TLS.
    Token,
    /// As plain, but the brokers advertise another port, where nobody listens unless a test does.
    Elsewhere,
}

impl KafkaListener {
    /// Kafka's name of it and the protocol there.
    fn name(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("PLAIN", "PLAINTEXT"),
            Self::Sasl => ("SASL", "SASL_PLAINTEXT"),
            Self::Tls => ("TLS", "SSL"),
            Self::Mutual => ("MUTUAL", "SSL"),
            Self::Scram => ("SCRAM", "SASL_SSL"),
            Self::Token => ("TOKEN", "SASL_PLAINTEXT"),
            Self::Elsewhere => ("ELSEWHERE", "PLAINTEXT"),
        }
    }
}

/// One or two brokers; dropping them kills them and deletes their data.
pub(crate) struct PrivateKafka {
    brokers: Vec<Broker>,
}

struct Broker {
    process: Process,
    controller: u16,
    listeners: Vec<(KafkaListener, u16)>,
    /// What [`KafkaListener::Elsewhere`] is advertised as.
    elsewhere: u16,
    dir: TempDir,
}

impl KafkaOptions {
    fn listeners(&self) -> impl Iterator<Item = KafkaListener> {
        let sasl = self.acls.then_some(KafkaListener::Sasl);
        let tls = [KafkaListener::Tls, KafkaListener::Mutual, KafkaListener::Scram];
        let tls = tls.into_iter().filter(|_| self.tls.is_some());
        let token = self.tokens.as_ref().map(|_| KafkaListener::Token);
        let plain = [KafkaListener::Plain, KafkaListener::Elsewhere];
        plain.into_iter().chain(sasl).chain(tls).chain(token)
    }
}

impl PrivateKafka {
    /// Lends a broker with a listener for ACLs.
    pub(crate) async fn lent() -> Lent<Self> {
        static POOL: Pool<PrivateKafka> = Pool::new(2);
        Self::lend(&POOL, false).await
    }

    /// The same of a cluster of two, where leaders go back soon to the brokers that prefer them.
    pub(crate) async fn lent_pair() -> Lent<Self> {
        static POOL: Pool<PrivateKafka> = Pool::new(1);
        Self::lend(&POOL, true).await
    }

    /// Lends a cluster from `pool`.
    pub(crate) async fn lend(pool: &'static Pool<Self>, two_brokers: bool) -> Lent<Self> {
        let properties = [
            ("leader.imbalance.check.interval.seconds", "1"),
            ("leader.imbalance.per.broker.percentage", "0"),
        ];
        let properties = properties.map(|(name, value)| (name, value.to_owned())).to_vec();
        let options = KafkaOptions {
            more_brokers: two_brokers.into(),
            acls: true,
            properties,
            ..Default::default()
        };
        pool.lend(async || Self::start(&options).await, Self::heal).await
    }

    /// Undoes what a test did to the brokers.
    async fn heal(&mut self) -> Result<(), String> {
        for broker in &mut self.brokers {
            if broker.process.ended().is_some() {
                broker.process = launch(broker.dir.path());
            }
            broker.process.signal("CONT");
        }
        self.wait_started().await
    }

    /// Waits until every broker has joined the cluster; fails if one exits during startup.
    async fn wait_started(&mut self) -> Result<(), String> {
        for broker in &mut self.brokers {
            broker.process.try_ready(async |log| log.contains("Kafka Server started")).await?;
        }
        self.wait_ready(self.brokers.len()).await;
        Ok(())
    }

    /// Starts the cluster; topics are created by hand only.
    pub(crate) async fn start(options: &KafkaOptions) -> Self {
        let mut brokers: Vec<Broker> = Vec::new();
        for node in 1..=options.more_brokers + 1 {
            let controller = brokers.first().map_or_else(free_port, |first| first.controller);
            brokers.push(Broker::start(node, controller, options));
        }
        let mut this = Self { brokers };
        this.wait_started().await.unwrap_or_else(|error| panic!("{error}"));
        this
    }

    /// `host:port` of all brokers, where everybody may do everything.
    pub(crate) fn brokers(&self) -> String {
        self.brokers_of(KafkaListener::Plain)
    }

    /// `host:port` of all brokers, where only ACLs allow anything.
    pub(crate) fn sasl_brokers(&self) -> String {
        self.brokers_of(KafkaListener::Sasl)
    }

    /// `host:port` of one listener of all brokers.
    pub(crate) fn brokers_of(&self, listener: KafkaListener) -> String {
        let address = |broker: &Broker| {
            let of_it = broker.listeners.iter().find(|(it, _)| *it == listener);
            format!("127.0.0.1:{}", of_it.expect("a listener that was asked for").1)
        };
        self.brokers.iter().map(address).collect::<Vec<_>>().join(",")
    }

    /// Where [`KafkaListener::Elsewhere`] of the first broker is advertised.
    pub(crate) fn elsewhere(&self) -> String {
        format!("127.0.0.1:{}", self.brokers[0].elsewhere)
    }

    /// A broker's process ID.
    pub(crate) fn pid(&self, broker: usize) -> u32 {
        self.brokers[broker].process.pid()
    }

    /// A broker's `log.dirs`.
    pub(crate) fn data_directory(&self, broker: usize) -> PathBuf {
        self.brokers[broker].dir.path().join("data")
    }

    /// librdkafka's properties of the user `relay`.
    pub(crate) fn sasl_properties() -> [(&'static str, &'static str); 4] {
        [
            ("security.protocol", "SASL_PLAINTEXT"),
            ("sasl.mechanism", "PLAIN"),
            ("sasl.username", "relay"),
            ("sasl.password", "secret"),
        ]
    }

    /// Runs `kafka-acls` with these arguments, such as `--add --allow-principal User:relay …`.
    pub(crate) fn acl(&self, arguments: &[&str]) {
        run(java_command("org.apache.kafka.tools.AclCommand")
            .args(["--bootstrap-server", &self.brokers()])
            .args(arguments));
    }

    /// Sends a signal to a broker: 0 is the controller too, 1 holds copies only.
    pub(crate) fn signal(&self, broker: usize, signal: &str) {
        self.brokers[broker].process.signal(signal);
    }

    /// Stops a broker in an orderly way: it hands its partitions over first.
    pub(crate) async fn stop(&mut self, broker: usize) {
        let process = &mut self.brokers[broker].process;
        process.signal("TERM");
        process.wait().await;
    }

    /// `kill -9` of a broker.
    pub(crate) fn kill(&mut self, broker: usize) {
        self.brokers[broker].process.kill();
    }

    /// Starts a broker that was killed or stopped, with its data and ports.
    pub(crate) async fn start_again(&mut self, broker: usize) {
        let killed = &mut self.brokers[broker];
        killed.process = launch(killed.dir.path());
        self.wait_started().await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits until the cluster says that it has this many brokers.
    pub(crate) async fn wait_ready(&self, count: usize) {
        self.wait_metadata("a private Kafka", |metadata| metadata.brokers().len() == count).await;
    }

    /// Waits until a broker leads some partition of the topics.
    pub(crate) async fn wait_leads(&self, broker: usize, topics: &Topics) {
        let id = i32::try_from(broker + 1).unwrap();
        self.wait_metadata(&format!("broker {broker} to lead"), |metadata| {
            let ours = metadata.topics().iter().filter(|it| it.name().starts_with(topics.prefix()));
            ours.flat_map(MetadataTopic::partitions).any(|partition| partition.leader() == id)
        })
        .await;
    }

    async fn wait_metadata(&self, what: &str, is_it: impl Fn(&Metadata) -> bool) {
        let mut properties = ClientConfig::new();
        properties.set("bootstrap.servers", self.brokers()).set("log_level", "0");
        wait_while_moving(what, async || {
            // A client that was told of no broker never finds one again.
            let client: BaseConsumer = properties.create().unwrap();
            let look = || client.fetch_metadata(None, Duration::from_secs(2));
            let metadata = tokio::task::block_in_place(look).ok();
            let work: u64 = self.brokers.iter().map(|broker| broker.process.work()).sum();
            metadata.filter(|metadata| is_it(metadata)).map(drop).ok_or(work)
        })
        .await;
    }
}

impl Broker {
    fn start(node: usize, controller: u16, options: &KafkaOptions) -> Self {
        let dir = server_directory();
        let listeners: Vec<_> =
            options.listeners().map(|listener| (listener, free_port())).collect();
        let mut format = java_command("kafka.tools.StorageTool");
        format.args(["format", "--cluster-id", CLUSTER_ID, "-c"]);
        format.arg(dir.path().join("server.properties"));
        if node == 1 {
            format.arg("--standalone");
        }
        if options.tls.is_some() {
            format.args(["--add-scram", "SCRAM-SHA-512=[name=relay,password=secret]"]);
        }
        let elsewhere = free_port();
        let lines = properties(dir.path(), node, controller, &listeners, elsewhere, options);
        fs::write(dir.path().join("server.properties"), lines).unwrap();
        match &options.tokens {
            Some(TokenCheck::Keys(keys)) => {
                fs::write(dir.path().join(TOKEN_KEYS), keys.to_string()).unwrap();
            }
            Some(TokenCheck::SignedUrls) => compile(&dir.path().join(CLASSES)),
            None => {}
        }
        fs::write(
            dir.path().join(JVM_OPTIONS),
            if options.production_jvm { PRODUCTION_JVM } else { "" },
        )
        .unwrap();
        run(&mut format);
        Self { process: launch(dir.path()), controller, listeners, elsewhere, dir }
    }
}

const JVM_OPTIONS: &str = "jvm.options";
const PRODUCTION_JVM: &str =
    "-XX:TieredStopAtLevel=4 -XX:-UseSerialGC -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -Xms1g -Xmx1g";

fn launch(dir: &Path) -> Process {
    let mut command = server_command(java());
    // These save page faults and full collections during a start. Benchmarks keep the defaults.
    if cfg!(debug_assertions) {
        command.args(["-XX:+UseTransparentHugePages", "-XX:MetaspaceSize=128m"]);
    }
    let keys = format!("file://{}", path(&dir.join(TOKEN_KEYS)));
    command
        .args(["-Xms64m", "-Xmx256m"])
        .arg(format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={keys}"))
        .arg(format!("@{}", kafka_arguments()))
        .arg(format!("@{}", path(&dir.join(JVM_OPTIONS))));
    let classes = dir.join(CLASSES);
    if classes.exists() {
        command.args(["-cp", &format!("{}/*:{}", kafka_libraries(), path(&classes))]);
    }
    command.arg("kafka.Kafka").arg(dir.join("server.properties"));
    Process::start(command, &dir.join("log"))
}

/// Compiles `SignedUrls.java`; any Java runtime can do that.
fn compile(classes: &Path) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/sink/kafka_sink/SignedUrls.java");
    let libraries = kafka_libraries();
    let mut files = fs::read_dir(&libraries).unwrap().map(|file| file.unwrap().path());
    let is_client = |file: &PathBuf| path(file).contains("/kafka-clients-");
    run(server_command(java())
        .args(["-m", "jdk.compiler/com.sun.tools.javac.Main", "-d"])
        .arg(classes)
        .arg("-cp")
        .arg(files.find(is_client).expect("Kafka's client"))
        .arg(source));
}

fn java_command(class: &str) -> Command {
    let mut command = server_command(java());
    command.args(["-Xms64m", "-Xmx256m"]).arg(format!("@{}", kafka_arguments())).arg(class);
    command
}

fn properties(
    dir: &Path,
    node: usize,
    controller: u16,
    listeners: &[(KafkaListener, u16)],
    elsewhere: u16,
    options: &KafkaOptions,
) -> String {
    let mut lines = vec![
        ("node.id", node.to_string()),
        ("log.dirs", path(&dir.join("data"))),
        ("controller.quorum.bootstrap.servers", format!("127.0.0.1:{controller}")),
        ("controller.listener.names", "CONTROLLER".to_owned()),
        ("inter.broker.listener.name", "PLAIN".to_owned()),
        ("auto.create.topics.enable", "false".to_owned()),
        // Events of a test may be as old as they like.
        ("log.retention.ms", "-1".to_owned()),
        // `LogManager.startup` allocates this as one array. The default of 128 MiB does not always fit
        // into the old generation of the heap (171 MiB), and the broker exits with `OutOfMemoryError`.
        ("log.cleaner.dedupe.buffer.size", (4 << 20).to_string()),
        ("offsets.topic.replication.factor", "1".to_owned()),
        ("offsets.topic.num.partitions", "1".to_owned()),
        ("transaction.state.log.replication.factor", "1".to_owned()),
        ("transaction.state.log.min.isr", "1".to_owned()),
        // A broker that was stopped shall be missed soon.
        ("broker.session.timeout.ms", "3000".to_owned()),
        ("broker.heartbeat.interval.ms", "500".to_owned()),
        ("replica.lag.time.max.ms", "2000".to_owned()),
    ];
    let mut protocols = "CONTROLLER:PLAINTEXT".to_owned();
    let mut addresses = Vec::new();
    let mut advertised = Vec::new();
    for (listener, port) in listeners {
        let (name, protocol) = listener.name();
        protocols.push_str(&format!(",{name}:{protocol}"));
        addresses.push(format!("{name}://127.0.0.1:{port}"));
        let advertised_port = if *listener == KafkaListener::Elsewhere { &elsewhere } else { port };
        advertised.push(format!("{name}://127.0.0.1:{advertised_port}"));
    }
    let addresses = addresses.join(",");
    lines.push(("listener.security.protocol.map", protocols));
    lines.push(("advertised.listeners", advertised.join(",")));
    if node == 1 {
        lines.push(("process.roles", "broker,controller".to_owned()));
        lines.push(("listeners", format!("{addresses},CONTROLLER://127.0.0.1:{controller}")));
    } else {
        lines.push(("process.roles", "broker".to_owned()));
        lines.push(("listeners", addresses));
    }
    if options.acls {
        lines.extend(acl_properties());
    }
    lines.extend(options.tls.iter().flat_map(tls_properties));
    if let Some(check) = &options.tokens {
        lines.extend(token_properties(dir, check));
    }
    lines.extend(options.properties.iter().cloned());
    lines.into_iter().map(|(name, value)| format!("{name}={value}\n")).collect()
}

/// Who comes through the plain listener is nobody in particular, and may do everything.
fn acl_properties() -> [(&'static str, String); 5] {
    [
        (
            "authorizer.class.name",
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer".to_owned(),
        ),
        ("super.users", "User:ANONYMOUS".to_owned()),
        ("allow.everyone.if.no.acl.found", "false".to_owned()),
        ("sasl.enabled.mechanisms", "PLAIN".to_owned()),
        (
            "listener.name.sasl.plain.sasl.jaas.config",
            "org.apache.kafka.common.security.plain.PlainLoginModule required user_relay=\"secret\";"
                .to_owned(),
        ),
    ]
}

fn tls_properties(tls: &KafkaTls) -> [(&'static str, String); 7] {
    [
        ("ssl.keystore.type", "PEM".to_owned()),
        ("ssl.keystore.location", path(&tls.identity)),
        ("ssl.truststore.type", "PEM".to_owned()),
        ("ssl.truststore.location", path(&tls.authority)),
        ("listener.name.mutual.ssl.client.auth", "required".to_owned()),
        ("sasl.enabled.mechanisms", "SCRAM-SHA-512".to_owned()),
        (
            "listener.name.scram.scram-sha-512.sasl.jaas.config",
            "org.apache.kafka.common.security.scram.ScramLoginModule required;".to_owned(),
        ),
    ]
}

/// A session ends with its token.
fn token_properties(dir: &Path, check: &TokenCheck) -> [(&'static str, String); 7] {
    let handler = match check {
        TokenCheck::Keys(_) => {
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler"
        }
        TokenCheck::SignedUrls => "SignedUrls",
    };
    [
        ("sasl.enabled.mechanisms", "OAUTHBEARER".to_owned()),
        ("connections.max.reauth.ms", "3600000".to_owned()),
        ("sasl.oauthbearer.jwks.endpoint.url", format!("file://{}", path(&dir.join(TOKEN_KEYS)))),
        ("sasl.oauthbearer.expected.audience", "kafka".to_owned()),
        ("sasl.oauthbearer.expected.issuer", "tests".to_owned()),
        ("listener.name.token.oauthbearer.sasl.server.callback.handler.class", handler.to_owned()),
        (
            "listener.name.token.oauthbearer.sasl.jaas.config",
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required;"
                .to_owned(),
        ),
    ]
}

fn path(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}
