//! Runs a Kafka cluster for one test at a time, which may stop or kill its brokers and configure
//! their authentication.
//!
//! Methods take a broker's index, from 0. Kafka's node ID is the index plus one. Broker 0 is also
//! the KRaft controller.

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
use super::{Topics, wait_while_progressing};
use crate::common::port::free_port;
use crate::common::process::{Process, run, server_command, server_directory};
use crate::common::repo_path;

/// The ID of every private cluster. Kafka accepts any 16 bytes in base64.
const CLUSTER_ID: &str = "cGdvdXRib3gtdGVzdHMtMQ";

/// The file in a broker's directory that holds the key set of [`TokenCheck::Keys`].
const TOKEN_KEYS_FILE: &str = "keys.json";

/// The folder in a broker's directory that holds the compiled Java validator of
/// [`TokenCheck::SignedUrls`].
const CLASSES_DIR: &str = "classes";

/// The options of a private cluster. The default is one broker without TLS or authentication.
#[derive(Clone, Debug, Default)]
pub struct KafkaOptions {
    /// The number of brokers besides the first. They are not controllers, so the cluster survives
    /// their loss.
    pub more_brokers: usize,
    /// Whether to use the JIT compiler, collector and heap of `kafka-server-start.sh`, not those
    /// that start quickly.
    pub production_jvm: bool,
    /// Whether to add a SASL PLAIN listener, on which the user `relay` may do only what ACLs
    /// allow.
    pub acls: bool,
    /// If set, adds three TLS listeners: an anonymous one, one for mutual TLS, and one where
    /// `relay` uses SCRAM.
    pub tls: Option<KafkaTls>,
    /// If set, adds a SASL OAUTHBEARER listener that validates tokens in this way.
    pub tokens: Option<TokenCheck>,
    /// Further lines of `server.properties`.
    pub properties: Vec<(&'static str, String)>,
}

/// How a broker validates OAUTHBEARER tokens.
#[derive(Clone, Debug)]
pub enum TokenCheck {
    /// Accepts JWTs for the audience `kafka` that are signed by a key in this JSON Web Key Set.
    Keys(Value),
    /// Accepts presigned URLs, as Amazon MSK does. The tests' own `SignedUrls.java` checks their
    /// signatures.
    SignedUrls,
}

/// The PEM files of a broker with TLS.
#[derive(Clone, Debug)]
pub struct KafkaTls {
    /// The broker's private key and certificate.
    identity: PathBuf,
    /// The certificate of the CA that the broker trusts.
    authority: PathBuf,
}

impl From<&Certificates> for KafkaTls {
    fn from(certificates: &Certificates) -> Self {
        Self { identity: certificates.pem_keystore(), authority: certificates.ca_certificate() }
    }
}

/// A listener to which clients can connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KafkaListener {
    /// Plaintext, without authentication or access restrictions.
    Plain,
    /// SASL PLAIN without TLS.
    Sasl,
    /// TLS without client authentication.
    Tls,
    /// TLS, and the client has to show a certificate.
    Mutual,
    /// SASL SCRAM-SHA-512 over TLS.
    Scram,
    /// SASL OAUTHBEARER without TLS.
    Token,
    /// Like `Plain`, but the brokers advertise another port, which is closed unless the test
    /// listens on it.
    Misadvertised,
}

impl KafkaListener {
    /// Returns the listener's name and security protocol, as written in `server.properties`.
    fn name_and_protocol(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("PLAIN", "PLAINTEXT"),
            Self::Sasl => ("SASL", "SASL_PLAINTEXT"),
            Self::Tls => ("TLS", "SSL"),
            Self::Mutual => ("MUTUAL", "SSL"),
            Self::Scram => ("SCRAM", "SASL_SSL"),
            Self::Token => ("TOKEN", "SASL_PLAINTEXT"),
            Self::Misadvertised => ("ELSEWHERE", "PLAINTEXT"),
        }
    }
}

/// A running cluster. Dropping it kills its brokers and deletes their data.
pub struct PrivateKafka {
    brokers: Vec<Broker>,
}

struct Broker {
    process: Process,
    controller_port: u16,
    /// Each listener with the port that it is bound to.
    listeners: Vec<(KafkaListener, u16)>,
    /// The port that the broker advertises for [`KafkaListener::Misadvertised`].
    misadvertised_port: u16,
    dir: TempDir,
}

impl KafkaOptions {
    fn listeners(&self) -> impl Iterator<Item = KafkaListener> {
        let mut listeners = vec![KafkaListener::Plain, KafkaListener::Misadvertised];
        if self.acls {
            listeners.push(KafkaListener::Sasl);
        }
        if self.tls.is_some() {
            listeners.extend([KafkaListener::Tls, KafkaListener::Mutual, KafkaListener::Scram]);
        }
        if self.tokens.is_some() {
            listeners.push(KafkaListener::Token);
        }
        listeners.into_iter()
    }
}

impl PrivateKafka {
    /// Borrows a cluster of one broker, with ACLs enabled, from a pool of at most two such
    /// clusters.
    pub async fn from_pool() -> Lent<Self> {
        static POOL: Pool<PrivateKafka> = Pool::new(2);
        let two_brokers = false;
        Self::lend(&POOL, two_brokers).await
    }

    /// Borrows the only pooled cluster of two brokers, with ACLs enabled.
    pub async fn two_brokers_from_pool() -> Lent<Self> {
        static POOL: Pool<PrivateKafka> = Pool::new(1);
        let two_brokers = true;
        Self::lend(&POOL, two_brokers).await
    }

    /// Lends a cluster from `pool`. If a new cluster has to be started, it has ACLs enabled. It has
    /// two brokers if `two_brokers` is set, and otherwise one.
    pub async fn lend(pool: &'static Pool<Self>, two_brokers: bool) -> Lent<Self> {
        // These settings quickly return a partition's leadership to its preferred replica.
        let properties = [
            ("leader.imbalance.check.interval.seconds", "1"),
            ("leader.imbalance.per.broker.percentage", "0"),
        ];
        let properties = properties.map(|(name, value)| (name, value.to_owned())).to_vec();
        let options = KafkaOptions {
            more_brokers: usize::from(two_brokers),
            acls: true,
            properties,
            ..Default::default()
        };
        pool.lend(async || Self::start(&options).await, Self::heal).await
    }

    /// Restarts or resumes the brokers that the previous test stopped or froze.
    async fn heal(&mut self) -> Result<(), String> {
        for broker in &mut self.brokers {
            if broker.process.exit_status().is_some() {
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

    /// Starts a cluster and waits until it is ready. By default, it does not create topics
    /// automatically.
    pub async fn start(options: &KafkaOptions) -> Self {
        let mut brokers: Vec<Broker> = Vec::new();
        for node_id in 1..=options.more_brokers + 1 {
            let controller_port =
                brokers.first().map_or_else(free_port, |first| first.controller_port);
            brokers.push(Broker::start(node_id, controller_port, options));
        }
        let mut this = Self { brokers };
        this.wait_started().await.unwrap_or_else(|error| panic!("{error}"));
        this
    }

    /// Returns the bootstrap servers of the unrestricted plaintext listener.
    pub fn brokers(&self) -> String {
        self.brokers_of(KafkaListener::Plain)
    }

    /// Returns the bootstrap servers of the SASL PLAIN listener, which enforces ACLs.
    pub fn sasl_brokers(&self) -> String {
        self.brokers_of(KafkaListener::Sasl)
    }

    /// Returns the `host:port` of `listener` on each broker, separated by commas.
    pub fn brokers_of(&self, listener: KafkaListener) -> String {
        let address = |broker: &Broker| {
            let found = broker.listeners.iter().find(|(kind, _)| *kind == listener);
            let (_, port) = found.expect("the cluster's options do not enable this listener");
            format!("127.0.0.1:{port}")
        };
        self.brokers.iter().map(address).collect::<Vec<_>>().join(",")
    }

    /// Returns the address that the first broker advertises for [`KafkaListener::Misadvertised`].
    pub fn misadvertised_address(&self) -> String {
        format!("127.0.0.1:{}", self.brokers[0].misadvertised_port)
    }

    /// Returns the address that each broker advertises for [`KafkaListener::Misadvertised`], in the
    /// order of [`Self::brokers_of`].
    #[allow(dead_code, reason = "only `make compare` uses this")]
    pub fn misadvertised_addresses(&self) -> Vec<String> {
        let address = |broker: &Broker| format!("127.0.0.1:{}", broker.misadvertised_port);
        self.brokers.iter().map(address).collect()
    }

    pub fn pid(&self, broker: usize) -> u32 {
        self.brokers[broker].process.pid()
    }

    /// Returns what a broker has logged since its last start.
    pub fn log(&self, broker: usize) -> String {
        let (_path, text) = self.brokers[broker].process.output();
        text
    }

    /// A broker's `log.dirs`.
    pub fn data_directory(&self, broker: usize) -> PathBuf {
        self.brokers[broker].dir.path().join("data")
    }

    /// Returns the librdkafka properties that log in to the SASL PLAIN listener as the user
    /// `relay`.
    pub fn sasl_properties() -> [(&'static str, &'static str); 4] {
        [
            ("security.protocol", "SASL_PLAINTEXT"),
            ("sasl.mechanism", "PLAIN"),
            ("sasl.username", "relay"),
            ("sasl.password", "secret"),
        ]
    }

    /// Runs `kafka-acls` with these arguments, such as `--add --allow-principal User:relay …`.
    pub fn acl(&self, arguments: &[&str]) {
        run(java_command("org.apache.kafka.tools.AclCommand")
            .args(["--bootstrap-server", &self.brokers()])
            .args(arguments));
    }

    /// Sends a signal, named without `SIG`, to a broker. Signaling broker 0 affects the controller
    /// too.
    pub fn signal(&self, broker: usize, signal: &str) {
        self.brokers[broker].process.signal(signal);
    }

    /// Stops a broker gracefully, so that it hands over the leadership of its partitions first.
    pub async fn stop(&mut self, broker: usize) {
        let process = &mut self.brokers[broker].process;
        process.signal("TERM");
        process.wait().await;
    }

    pub fn kill(&mut self, broker: usize) {
        self.brokers[broker].process.kill();
    }

    /// Starts a broker that was killed or stopped, with its data and ports.
    pub async fn start_again(&mut self, broker: usize) {
        let killed = &mut self.brokers[broker];
        killed.process = launch(killed.dir.path());
        self.wait_started().await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits until the cluster says that it has this many brokers.
    pub async fn wait_ready(&self, count: usize) {
        self.wait_metadata("a private Kafka", |metadata| metadata.brokers().len() == count).await;
    }

    /// Waits until a broker leads some partition of the topics.
    pub async fn wait_leads(&self, broker: usize, topics: &Topics) {
        let id = i32::try_from(broker + 1).unwrap();
        self.wait_metadata(&format!("broker {broker} to lead"), |metadata| {
            let ours = metadata.topics().iter().filter(|it| it.name().starts_with(topics.prefix()));
            ours.flat_map(MetadataTopic::partitions).any(|partition| partition.leader() == id)
        })
        .await;
    }

    /// Polls the cluster's metadata until it meets `condition`. `what` describes the wait if it
    /// times out.
    async fn wait_metadata(&self, what: &str, condition: impl Fn(&Metadata) -> bool) {
        let mut properties = ClientConfig::new();
        properties.set("bootstrap.servers", self.brokers()).set("log_level", "0");
        wait_while_progressing(what, async || {
            // Each attempt uses a new client, because one that has received an empty broker list
            // never recovers.
            let client: BaseConsumer = properties.create().unwrap();
            let fetch_all_topics = || client.fetch_metadata(None, Duration::from_secs(2));
            let metadata = tokio::task::block_in_place(fetch_all_topics);

            // The wait continues for as long as the brokers are using the CPU.
            let cpu_seconds: u64 =
                self.brokers.iter().map(|broker| broker.process.cpu_seconds()).sum();
            match metadata {
                Ok(metadata) if condition(&metadata) => Ok(()),
                _ => Err(cpu_seconds),
            }
        })
        .await;
    }
}

impl Broker {
    /// Writes a new broker's configuration, formats its storage and launches it, without waiting
    /// for it.
    fn start(node_id: usize, controller_port: u16, options: &KafkaOptions) -> Self {
        let dir = server_directory();
        let listeners: Vec<_> =
            options.listeners().map(|listener| (listener, free_port())).collect();

        let mut format_storage = java_command("kafka.tools.StorageTool");
        format_storage.args(["format", "--cluster-id", CLUSTER_ID, "-c"]);
        format_storage.arg(dir.path().join("server.properties"));
        if node_id == 1 {
            format_storage.arg("--standalone");
        }
        if options.tls.is_some() {
            format_storage.args(["--add-scram", "SCRAM-SHA-512=[name=relay,password=secret]"]);
        }

        let misadvertised_port = free_port();
        let lines = server_properties(
            dir.path(),
            node_id,
            controller_port,
            &listeners,
            misadvertised_port,
            options,
        );
        fs::write(dir.path().join("server.properties"), lines).unwrap();
        match &options.tokens {
            Some(TokenCheck::Keys(keys)) => {
                fs::write(dir.path().join(TOKEN_KEYS_FILE), keys.to_string()).unwrap();
            }
            Some(TokenCheck::SignedUrls) => {
                compile_signed_url_validator(&dir.path().join(CLASSES_DIR));
            }
            None => {}
        }
        fs::write(
            dir.path().join(JVM_OPTIONS_FILE),
            if options.production_jvm { PRODUCTION_JVM_OPTIONS } else { "" },
        )
        .unwrap();

        run(&mut format_storage);
        Self { process: launch(dir.path()), controller_port, listeners, misadvertised_port, dir }
    }
}

/// The Java argument file in a broker's directory, which is empty or holds
/// [`PRODUCTION_JVM_OPTIONS`].
const JVM_OPTIONS_FILE: &str = "jvm.options";
const PRODUCTION_JVM_OPTIONS: &str =
    "-XX:TieredStopAtLevel=4 -XX:-UseSerialGC -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -Xms1g -Xmx1g";

fn launch(dir: &Path) -> Process {
    let mut command = server_command(java());
    // These JVM options save page faults and full garbage collections during a start. Benchmarks,
    // which are release builds, omit them.
    if cfg!(debug_assertions) {
        command.args(["-XX:+UseTransparentHugePages", "-XX:MetaspaceSize=128m"]);
    }
    // Kafka loads a key set only from a URL that is explicitly allowed. `kafka_arguments` is the
    // path of a Java argument file with Kafka's class path and the options for a fast start.
    let keys = format!("file://{}", path_string(&dir.join(TOKEN_KEYS_FILE)));
    command
        .args(["-Xms64m", "-Xmx256m"])
        .arg(format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={keys}"))
        .arg(format!("@{}", kafka_arguments()))
        .arg(format!("@{}", path_string(&dir.join(JVM_OPTIONS_FILE))));
    let classes = dir.join(CLASSES_DIR);
    if classes.exists() {
        command.args(["-cp", &format!("{}/*:{}", kafka_libraries(), path_string(&classes))]);
    }
    command.arg("kafka.Kafka").arg(dir.join("server.properties"));
    Process::start(command, &dir.join("log"))
}

/// Compiles `SignedUrls.java` into `classes`. It calls the Java runtime's compiler module, so it
/// needs no `javac`.
fn compile_signed_url_validator(classes: &Path) {
    let source = repo_path("tests/components/sink/kafka_sink/SignedUrls.java");
    let libraries = kafka_libraries();
    let mut files = fs::read_dir(&libraries).unwrap().map(|file| file.unwrap().path());
    let is_client = |file: &PathBuf| path_string(file).contains("/kafka-clients-");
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

/// Returns the content of a broker's `server.properties`.
fn server_properties(
    dir: &Path,
    node_id: usize,
    controller_port: u16,
    listeners: &[(KafkaListener, u16)],
    misadvertised_port: u16,
    options: &KafkaOptions,
) -> String {
    let mut lines = vec![
        ("node.id", node_id.to_string()),
        ("log.dirs", path_string(&dir.join("data"))),
        ("controller.quorum.bootstrap.servers", format!("127.0.0.1:{controller_port}")),
        ("controller.listener.names", "CONTROLLER".to_owned()),
        ("inter.broker.listener.name", "PLAIN".to_owned()),
        ("auto.create.topics.enable", "false".to_owned()),
        // The broker allocates this buffer, here 4 MiB, as one array at its start. The default of
        // 128 MiB does not always fit into the old generation of the heap (171 MiB), and
        // the broker exits with `OutOfMemoryError`.
        ("log.cleaner.dedupe.buffer.size", (4 << 20).to_string()),
        ("offsets.topic.replication.factor", "1".to_owned()),
        ("offsets.topic.num.partitions", "1".to_owned()),
        ("transaction.state.log.replication.factor", "1".to_owned()),
        ("transaction.state.log.min.isr", "1".to_owned()),
        // Short timeouts let the cluster notice a stopped broker quickly.
        ("broker.session.timeout.ms", "3000".to_owned()),
        ("broker.heartbeat.interval.ms", "500".to_owned()),
        ("replica.lag.time.max.ms", "2000".to_owned()),
    ];

    let mut protocols = "CONTROLLER:PLAINTEXT".to_owned();
    let mut addresses = Vec::new();
    let mut advertised = Vec::new();
    for (listener, port) in listeners {
        let (name, protocol) = listener.name_and_protocol();
        protocols.push_str(&format!(",{name}:{protocol}"));
        addresses.push(format!("{name}://127.0.0.1:{port}"));
        let advertised_port =
            if *listener == KafkaListener::Misadvertised { &misadvertised_port } else { port };
        advertised.push(format!("{name}://127.0.0.1:{advertised_port}"));
    }
    let addresses = addresses.join(",");
    lines.push(("listener.security.protocol.map", protocols));
    lines.push(("advertised.listeners", advertised.join(",")));
    if node_id == 1 {
        lines.push(("process.roles", "broker,controller".to_owned()));
        lines.push(("listeners", format!("{addresses},CONTROLLER://127.0.0.1:{controller_port}")));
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

/// Returns the settings that enable ACLs. The anonymous clients of the plaintext listener are
/// superusers, and so is the SASL user `admin`.
fn acl_properties() -> [(&'static str, String); 5] {
    [
        (
            "authorizer.class.name",
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer".to_owned(),
        ),
        ("super.users", "User:ANONYMOUS;User:admin".to_owned()),
        ("allow.everyone.if.no.acl.found", "false".to_owned()),
        ("sasl.enabled.mechanisms", "PLAIN".to_owned()),
        (
            "listener.name.sasl.plain.sasl.jaas.config",
            "org.apache.kafka.common.security.plain.PlainLoginModule required \
             user_relay=\"secret\" user_admin=\"secret\";"
                .to_owned(),
        ),
    ]
}

fn tls_properties(tls: &KafkaTls) -> [(&'static str, String); 7] {
    [
        ("ssl.keystore.type", "PEM".to_owned()),
        ("ssl.keystore.location", path_string(&tls.identity)),
        ("ssl.truststore.type", "PEM".to_owned()),
        ("ssl.truststore.location", path_string(&tls.authority)),
        ("listener.name.mutual.ssl.client.auth", "required".to_owned()),
        ("sasl.enabled.mechanisms", "SCRAM-SHA-512".to_owned()),
        (
            "listener.name.scram.scram-sha-512.sasl.jaas.config",
            "org.apache.kafka.common.security.scram.ScramLoginModule required;".to_owned(),
        ),
    ]
}

/// Returns the OAUTHBEARER settings. `connections.max.reauth.ms` makes a login expire together with
/// its token.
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
        (
            "sasl.oauthbearer.jwks.endpoint.url",
            format!("file://{}", path_string(&dir.join(TOKEN_KEYS_FILE))),
        ),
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

fn path_string(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}
