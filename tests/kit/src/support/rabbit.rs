//! Gives a test its own RabbitMQ virtual host, and a user for the relay who may only publish there.
//!
//! Most tests use the *standard layout*: the direct exchange [`EXCHANGE`], and one queue for each
//! aggregate type, which has that type as its name and routing key.

use serde_json::{Value, json};
use uuid::Uuid;

use super::rabbit_node::{RabbitNode, url};
use super::services::RabbitVersion;

/// The password of every test's user.
const PASSWORD: &str = "relay";

/// The exchange of the standard layout.
pub const EXCHANGE: &str = "events";

/// The queues of the standard layout, which are named after the aggregate types that tests write by
/// default.
const QUEUES: [&str; 3] = ["order", "payment", "shipment"];

/// A queue's type, as in `x-queue-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    Classic,
    Quorum,
    Stream,
}

impl QueueKind {
    fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }
}

/// A fresh virtual host and its user. Dropping it deletes both from a shared node. A private node
/// needs no cleanup, because all its data is discarded when it stops.
pub struct Rabbit {
    node: RabbitNode,
    /// Name of the virtual host and of the user.
    name: String,
}

impl Rabbit {
    /// Creates a virtual host on the shared node of `version`. `name_hint` becomes part of its
    /// unique name.
    pub fn create(version: RabbitVersion, name_hint: &str) -> Self {
        Self::create_on(&version.node(), name_hint)
    }

    /// Like [`Self::create`], but on `node`, which may be a private one.
    pub fn create_on(node: &RabbitNode, name_hint: &str) -> Self {
        let name = format!("it.{name_hint}.{}", &Uuid::new_v4().simple().to_string()[..8]);
        let this = Self { node: node.clone(), name };
        let api = node.management;
        api.put(&["vhosts", &this.name], &json!({}));
        api.put(&["users", &this.name], &json!({"password": PASSWORD, "tags": ""}));
        // `guest` is the administrator, as whom the test's consumers log in.
        api.put(
            &["permissions", &this.name, "guest"],
            &json!({"configure": ".*", "write": ".*", "read": ".*"}),
        );
        this.allow_writing(".*");
        this
    }

    pub fn node(&self) -> &RabbitNode {
        &self.node
    }

    /// Returns the name of the virtual host, which is also the name of the relay's user.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the AMQP URL of the relay's user.
    pub fn relay_url(&self) -> String {
        self.relay_url_through(self.node.port)
    }

    /// Returns the AMQP URL of the relay's user through a proxy on `port`.
    pub fn relay_url_through(&self, port: u16) -> String {
        let user = &self.name;
        let vhost = &self.name;
        url(port, user, PASSWORD, vhost)
    }

    /// Returns the AMQP URL of the administrator.
    pub fn admin_url(&self) -> String {
        let user = "guest";
        let password = "guest";
        self.node.url(user, password, &self.name)
    }

    /// Lets the relay publish to the exchanges whose names match a regular expression.
    pub fn allow_writing(&self, exchanges: &str) {
        self.node.management.put(
            &["permissions", &self.name, &self.name],
            &json!({"configure": "", "write": exchanges, "read": ""}),
        );
    }

    /// Gives the relay all permissions, so that it can declare exchanges, queues and bindings.
    pub fn allow_everything(&self) {
        self.node.management.put(
            &["permissions", &self.name, &self.name],
            &json!({"configure": ".*", "write": ".*", "read": ".*"}),
        );
    }

    /// Closes the relay's connections. The test's consumers log in as the administrator, so they
    /// stay connected.
    pub fn close_connections(&self) {
        self.node.close_connections_of(&self.name);
    }

    /// Creates the standard layout, with all queues of one type.
    pub fn create_layout(&self, kind: QueueKind) {
        self.create_layout_of([kind; 3]);
    }

    /// Creates the standard layout with a classic queue for orders, a quorum queue for payments and
    /// a stream for shipments.
    pub fn create_mixed_layout(&self) {
        self.create_layout_of([QueueKind::Classic, QueueKind::Quorum, QueueKind::Stream]);
    }

    /// Creates the standard layout, with one type for each of [`QUEUES`].
    pub fn create_layout_of(&self, kinds: [QueueKind; 3]) {
        self.create_exchange(EXCHANGE, "direct", json!({}));
        for (queue, kind) in QUEUES.into_iter().zip(kinds) {
            // Tests fill a queue by setting a policy with `max-length` and `overflow:
            // reject-publish`. A classic queue applies the new length first, and would
            // drop its excess messages before the new `overflow` takes effect. It is therefore
            // declared with `reject-publish` from the start.
            let arguments = match kind {
                QueueKind::Classic => json!({"x-overflow": "reject-publish"}),
                QueueKind::Quorum | QueueKind::Stream => json!({}),
            };
            self.create_queue(queue, kind, arguments);
            let routing_key = queue;
            self.bind(EXCHANGE, queue, routing_key);
        }
    }

    /// Returns the queue names of the standard layout.
    pub fn layout_queues() -> &'static [&'static str] {
        &QUEUES
    }

    /// Declares a durable exchange with arguments such as `{"alternate-exchange": "lost"}`.
    pub fn create_exchange(&self, name: &str, kind: &str, arguments: Value) {
        let body = json!({"type": kind, "durable": true, "arguments": arguments});
        self.node.management.put(&["exchanges", &self.name, name], &body);
    }

    /// Declares a durable queue with arguments such as `{"x-max-length": 10}`.
    pub fn create_queue(&self, name: &str, kind: QueueKind, mut arguments: Value) {
        arguments["x-queue-type"] = kind.name().into();
        let body = json!({"durable": true, "arguments": arguments});
        self.node.management.put(&["queues", &self.name, name], &body);
    }

    pub fn bind(&self, exchange: &str, queue: &str, routing_key: &str) {
        self.node.management.post(
            &["bindings", &self.name, "e", exchange, "q", queue],
            &json!({"routing_key": routing_key}),
        );
    }

    /// Removes a binding that [`Rabbit::bind`] created.
    pub fn unbind(&self, exchange: &str, queue: &str, routing_key: &str) {
        // The API names a binding without arguments by its routing key.
        let path = ["bindings", &self.name, "e", exchange, "q", queue, routing_key];
        self.node.management.delete(&path);
    }

    /// Creates or replaces the policy `name`, which applies a `definition` such as `{"max-length":
    /// 10}` to matching queues.
    pub fn set_policy(&self, name: &str, queue_pattern: &str, definition: Value) {
        let body =
            json!({"pattern": queue_pattern, "apply-to": "queues", "definition": definition});
        self.node.management.put(&["policies", &self.name, name], &body);
    }

    pub fn delete_policy(&self, name: &str) {
        self.node.management.delete(&["policies", &self.name, name]);
    }

    /// Returns the current number of messages in `queue`. It runs `rabbitmqctl`, which takes almost
    /// a second.
    pub fn depth(&self, queue: &str) -> usize {
        let list = ["list_queues", "-p", &self.name, "--no-table-headers", "name", "messages"];
        let printed = tokio::task::block_in_place(|| self.node.ctl(&list));
        let line = printed.lines().find_map(|line| line.strip_prefix(queue)?.strip_prefix('\t'));
        line.unwrap_or_else(|| panic!("no queue {queue}: {printed}")).trim().parse().unwrap()
    }

    /// Makes the broker write its list of quorum queues to disk, so that they survive a kill.
    ///
    /// RabbitMQ 3.10 and 4.2 do that only about a second after a queue is declared. After an
    /// earlier kill, the queue restarts without its confirmed messages and never elects a leader.
    pub fn persist_quorum_queues(&self) {
        // The table is the file `names.dets` of `ra`, RabbitMQ's Raft library.
        self.eval(
            "#{names := #{directory_rev := Table}} = ra_system:fetch(quorum_queues),
             ok = dets:sync(Table).",
        );
    }

    /// Waits until each quorum queue has a leader. It asks the broker directly, so a failure here
    /// cannot be the relay's.
    pub fn wait_for_quorum_leaders(&self) {
        // Only a leader answers `ra:members`, whose last argument is a timeout in milliseconds.
        let leaderless = self.eval(&format!(
            "[amqqueue:get_pid(Queue) || Queue <- rabbit_amqqueue:list(<<\"{}\">>),
                 amqqueue:get_type(Queue) =:= rabbit_quorum_queue,
                 element(1, ra:members(amqqueue:get_pid(Queue), 60000)) =/= ok].",
            self.name
        ));
        assert!(
            leaderless.trim() == "[]",
            "RabbitMQ has failed, not the relay: these quorum queues have no leader: {leaderless}"
        );
    }

    /// Makes a quorum queue of one member lose its majority, by adding a second Raft member that is
    /// not running.
    pub fn lose_majority(&self, queue: &str) {
        let (member, other) = self.raft_member_ids(queue);
        // `ra` is RabbitMQ's Raft library. The last argument is a timeout in milliseconds.
        self.eval(&format!("{{ok, _, _}} = ra:add_member({member}, {other}, 10000)."));
    }

    /// Restores the majority by starting the member that [`Self::lose_majority`] added, configured
    /// as RabbitMQ would.
    pub fn regain_majority(&self, queue: &str) {
        let (member, other) = self.raft_member_ids(queue);
        // `rabbit_misc:r` builds the queue's internal name. The new Raft server joins the cluster
        // that is named after the original member, and runs `rabbit_fifo`, which is the
        // state machine of quorum queues.
        let name = format!("rabbit_misc:r(<<\"{}\">>, queue, <<\"{queue}\">>)", self.name);
        self.eval(&format!(
            "Name = {name}, {{Cluster, _}} = {member}, Uid = ra:new_uid(<<\"other\">>),
             ok = ra:start_server(quorum_queues, #{{
                 id => {other}, uid => Uid, cluster_name => Cluster, initial_members => [{member}],
                 log_init_args => #{{uid => Uid}},
                 machine => {{module, rabbit_fifo, #{{name => Cluster, queue_resource => Name}}}},
                 ra_event_formatter => {{rabbit_quorum_queue, format_ra_event, [Name]}}}})."
        ));
    }

    /// Returns the Raft server IDs of the queue's original member and of the added one, as Erlang
    /// terms.
    fn raft_member_ids(&self, queue: &str) -> (String, String) {
        let member = |suffix| format!("{{'{}_{queue}{suffix}', node()}}", self.name);
        (member(""), member("_other"))
    }

    /// Evaluates an Erlang expression on the node, and returns its printed value.
    fn eval(&self, expression: &str) -> String {
        tokio::task::block_in_place(|| self.node.ctl(&["eval", expression]))
    }

    /// Returns whether `queue`, which must exist, is a stream.
    pub fn is_stream(&self, queue: &str) -> bool {
        let queue = self.node.management.get(&["queues", &self.name, queue]).expect("a queue");
        queue["type"] == QueueKind::Stream.name()
    }

    /// Prints each queue's state and message counts, to help diagnose a failed test.
    fn show_queues(&self) {
        // The test may have stopped the broker. A second panic during unwinding would abort all
        // other tests.
        let Some(queues) = self.node.management.try_get(&["queues", &self.name]) else { return };
        for queue in queues.as_array().into_iter().flatten() {
            let shown = ["name", "type", "state", "messages_ready", "messages_unacknowledged"]
                .map(|field| format!("{field}={}", queue[field]));
            eprintln!("queue: {}", shown.join(" "));
        }
    }

    pub fn delete_queue(&self, name: &str) {
        self.node.management.delete(&["queues", &self.name, name]);
    }

    pub fn delete_exchange(&self, name: &str) {
        self.node.management.delete(&["exchanges", &self.name, name]);
    }
}

impl Drop for Rabbit {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_queues();
        }
        if !self.node.is_private {
            self.node.management.delete(&["vhosts", &self.name]);
            self.node.management.delete(&["users", &self.name]);
        }
    }
}
