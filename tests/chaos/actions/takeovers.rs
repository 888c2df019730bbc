//! Defines chaos actions that cut the active instance from its broker, while its standby still
//! reaches that. The active instance then loses the stream or makes way with events in flight, and
//! its successor delivers newer events of the same keys. Once its path to the broker returns, the
//! former active instance must send nothing.
//!
//! With shards, the active instances of all shards share their fate, as if they ran on one host.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;

use serde_json::{Value, json};

use super::outage::wait_up_to_seconds;
use crate::Result;
use crate::brokers::Broker;
use crate::common::blocking::{RUNTIME, pause_ms};
use crate::common::proxy::Proxy;
use crate::ledger::Kind;
use crate::relay::Instance;
use crate::walk::Walk;
use crate::writer::KEYS_PER_SOURCE;

/// How many events are written at each stage, which is enough for most keys to get one.
const EVENTS_PER_STAGE: usize = 2 * KEYS_PER_SOURCE;
/// After this time, PostgreSQL gives the slot of a silent instance to its standby.
const WAL_SENDER_TIMEOUT: &str = "4s";
/// How long the active instance gets to read new events, and to hand them to its client.
const SEND_MS: u64 = 800;
/// How long after a takeover the former active instance may still have events in its client. That
/// is up to 3 s, and the rest allows for a busy machine.
const WITHDRAWAL_MS: u64 = 4000;
/// How long a client gets to reconnect once its path has returned.
const RECONNECT_MS: u64 = 2000;
/// The longest wait for the kernel's next retransmission, whose interval is about as long as the
/// packets have been dropped.
const RETRANSMISSION_SECONDS: u32 = 40;
/// The longest time until an instance makes way. A client may notice dropped packets only when a
/// request times out.
const MAKE_WAY_SECONDS: u32 = 150;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cut {
    /// Open connections are closed, and new ones are refused.
    Refused,
    /// Packets are dropped, so what the instance sends waits in its own socket.
    Dropped,
}

/// How the active instance loses the stream.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    /// Its connections to PostgreSQL are closed, and new ones are refused.
    Disconnected,
    /// Its connections to PostgreSQL fall silent, so only its own deadline tells it of the loss.
    Silenced,
    Killed,
    Stopped,
    /// It gives the stream to its standby, which has the same configuration.
    MadeWay,
}

/// One instance of each shard, with links that no other instance uses. The instances are not among
/// `Relay::instances`, so the walk neither restarts nor reloads them.
struct Host {
    instances: Vec<Instance>,
    sink_link: Proxy,
    postgres_link: Proxy,
}

/// A client's TCP socket with bytes that its peer has not acknowledged.
struct WaitingSocket {
    port: u16,
    /// Whether its process has closed it, so that only the kernel still has it.
    is_closed: bool,
}

/// Replaces an active instance whose connections to the broker are refused. The instance keeps
/// running, because one that has exited without a connection leaves nothing behind.
pub fn refuse_active(walk: &mut Walk, relay: usize) -> Result<bool> {
    replace_active(walk, relay, Cut::Refused, &[Loss::Disconnected, Loss::Silenced])
}

/// Replaces an active instance whose packets to the broker are dropped.
pub fn black_hole_active(walk: &mut Walk, relay: usize) -> Result<bool> {
    let losses = [Loss::Disconnected, Loss::Silenced, Loss::Killed, Loss::Stopped];
    replace_active(walk, relay, Cut::Dropped, &losses)
}

/// Cuts the active instance from nothing but its broker, and expects it to make way.
pub fn make_way(walk: &mut Walk, relay: usize) -> Result<bool> {
    let cut = walk.pick(&[Cut::Refused, Cut::Dropped]).ok_or("no way to cut the link")?;
    walk.relays[relay].has_shared_digest = true;
    let was_possible = replace_active(walk, relay, cut, &[Loss::MadeWay])?;
    walk.relays[relay].has_shared_digest = false;
    if was_possible {
        // Later actions must see the real digests.
        walk.restart(relay)?;
    }
    Ok(was_possible)
}

fn replace_active(walk: &mut Walk, relay: usize, cut: Cut, losses: &[Loss]) -> Result<bool> {
    let Some(table) = walk.pick_any_table() else { return Ok(false) };
    let action = walk.action;
    let loss = walk.pick(losses).ok_or("no way to lose the stream")?;
    walk.run_settle_point()?;

    walk.log_step(&format!("r{relay} moves to a host with its own links"));
    walk.stop(relay);
    let mut host = Host::start(walk, relay)?;
    // The ordinary instances become the standbys. These events open the host's connections.
    walk.start_missing_instances(relay)?;
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_STAGE)?;
    walk.await_delivery_without_operator(action)?;

    let cut = host.cut_from_broker(cut)?;
    walk.log_step(&format!("the host's path to the broker is cut ({cut:?})"));
    let first_in_flight = walk.events.len();
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_STAGE)?;
    let in_flight = Vec::from_iter(first_in_flight..walk.events.len());
    pause_ms(SEND_MS);
    let has_waiting_bytes = !host.waiting_sockets()?.is_empty();

    walk.log_step(&format!("the host loses the stream ({loss:?})"));
    let mut processes = Vec::from_iter(host.instances.iter().map(|it| it.number));
    host.lose_stream(loss);
    walk.write_to(Some(table), Kind::Plain, EVENTS_PER_STAGE)?;
    // Let the keys fall idle, so that no further event hides a late one.
    walk.retired_keys += KEYS_PER_SOURCE;
    if loss == Loss::MadeWay {
        processes = host.await_making_way()?;
    }
    walk.await_delivery()?;
    if !host.instances.is_empty() {
        pause_ms(WITHDRAWAL_MS);
    }

    walk.log_step("the host's path to the broker returns");
    walk.read_all_deliveries()?;
    walk.relays[relay].superseded_processes.extend(processes);
    let closed_sockets = host.waiting_sockets()?.into_iter().filter(|it| it.is_closed);
    let closed_ports = closed_sockets.map(|it| it.port).collect();
    host.restore_path_and_stop(cut)?;
    walk.read_all_deliveries()?;
    check_late_requests(walk, relay, &host.sink_link, &in_flight, &closed_ports)?;

    let broker = walk.scenario.sinks[walk.relays[relay].sink];
    let mode = if walk.relays[relay].polls { "polling" } else { "WAL" };
    walk.totals.add("takeovers by cause", format!("{mode}, {cut:?}, {loss:?}"), 1);
    let bytes = if has_waiting_bytes { ", with bytes in the socket" } else { "" };
    walk.totals.add("takeovers by broker", format!("{broker:?}, {cut:?}{bytes}"), 1);
    Ok(true)
}

/// Fails if one of the events `in_flight` has crossed `link` since the path returned. A receiver
/// that deduplicates discards such a request, so its records cannot show that.
///
/// The clients of HTTP, NATS and SQS leave a closed socket's bytes to the kernel, so their
/// connections from `closed_ports` are exempt.
fn check_late_requests(
    walk: &mut Walk,
    relay: usize,
    link: &Proxy,
    in_flight: &[usize],
    closed_ports: &BTreeSet<u16>,
) -> Result {
    let broker = walk.scenario.sinks[walk.relays[relay].sink];
    let lingers = matches!(broker, Broker::Http | Broker::Nats | Broker::Sqs);
    for (port, bytes) in link.take_recorded_requests() {
        let text = String::from_utf8_lossy(&bytes);
        let is_sent = |number: &&usize| text.contains(&walk.events[**number].traceparent());
        let late = Vec::from_iter(in_flight.iter().filter(is_sent).map(|&number| (relay, number)));
        if lingers && closed_ports.contains(&port) {
            let reason = "in a closed HTTP, NATS or SQS socket whose packets were dropped";
            walk.totals.add("exempt and sent by a former active instance", reason, late.len());
        } else {
            walk.fail_if_any("late: an instance sent a request after it lost the stream", &late)?;
        }
    }
    Ok(())
}

impl Host {
    /// Starts the instances of a stopped relay, and waits until they stream.
    fn start(walk: &mut Walk, relay: usize) -> Result<Self> {
        let sink = walk.relays[relay].sink;
        let shared_port = walk.destinations[sink].proxy.port();
        let sink_link = RUNTIME.block_on(Proxy::start_for_broker(shared_port));
        let postgres_link = RUNTIME.block_on(Proxy::start(walk.server.port));

        let mut config = walk.config_with_port(relay, postgres_link.port());
        let sink_config = &mut config["sinks"][walk.relays[relay].sink_name(sink)];
        *sink_config = replace_port(sink_config, shared_port, sink_link.port())?;
        if !walk.relays[relay].polls {
            config["source"]["postgres"]["wal_sender_timeout"] = json!(WAL_SENDER_TIMEOUT);
        }

        // A record in Kafka must name the host's process, so that the walk recognizes a late one.
        if walk.scenario.sinks[sink] == Broker::Kafka {
            for route in config["routes"].as_array_mut().into_iter().flatten() {
                route["headers"]["process"] = Value::Null;
            }
        }

        // With short waits, an instance retries soon after its path has returned.
        walk.relays[relay].has_short_waits = true;
        let instances = walk.start_instances(relay, walk.relays[relay].all_shards(), &config)?;
        walk.relays[relay].has_short_waits = false;

        let is_streaming = || instances.iter().all(|it| it.is_in_state("streaming"));
        wait_up_to_seconds(walk.options.timeout.as_secs().try_into()?, || Ok(is_streaming()))?;
        if !is_streaming() {
            return Err(format!("stuck: r{relay} does not stream after a restart").into());
        }
        Ok(Self { instances, sink_link, postgres_link })
    }

    /// Returns the cut that is in effect. A user who may not drop packets gets a refusal instead.
    fn cut_from_broker(&mut self, cut: Cut) -> Result<Cut> {
        if cut == Cut::Dropped {
            match self.sink_link.set_dropping_packets(true) {
                Ok(()) => return Ok(Cut::Dropped),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                Err(error) => return Err(error.into()),
            }
        }
        RUNTIME.block_on(self.sink_link.close());
        Ok(Cut::Refused)
    }

    /// A cut link to PostgreSQL never returns, so the instances cannot get the stream back.
    fn lose_stream(&mut self, loss: Loss) {
        match loss {
            Loss::Disconnected => RUNTIME.block_on(self.postgres_link.close()),
            Loss::Silenced => _ = self.postgres_link.freeze(),
            Loss::Killed => self.instances.clear(),
            Loss::Stopped => self.instances.drain(..).for_each(Instance::terminate),
            Loss::MadeWay => {}
        }
    }

    /// Waits until each instance with undelivered events has made way, and returns the numbers of
    /// the processes that have. A shard that got no event may not notice the cut. This stops its
    /// instance, because the walk goes on only once the ordinary instances have every shard.
    fn await_making_way(&mut self) -> Result<Vec<usize>> {
        let has_made_way =
            |it: &Instance| it.log().is_ok_and(|log| log.contains("making way for a standby"));
        let is_idle = |it: &Instance| {
            it.status().is_some_and(|it| it["window_events"] == 0 && it["parked"]["events"] == 0)
        };
        let is_done = || {
            self.instances.iter().any(has_made_way)
                && self.instances.iter().all(|it| has_made_way(it) || is_idle(it))
        };
        wait_up_to_seconds(MAKE_WAY_SECONDS, || Ok(is_done()))?;
        if !is_done() {
            return Err("stuck: an instance without its broker does not make way".into());
        }

        self.instances.extract_if(.., |it| !has_made_way(it)).for_each(Instance::terminate);
        Ok(self.instances.iter().map(|it| it.number).collect())
    }

    /// Ends the cut, and gives the instances and the kernel time to send what they still have. It
    /// then stops the instances, which is their last chance to flush a client.
    fn restore_path_and_stop(&mut self, cut: Cut) -> Result {
        self.sink_link.record_requests();
        match cut {
            Cut::Refused => RUNTIME.block_on(self.sink_link.listen()),
            Cut::Dropped => self.sink_link.set_dropping_packets(false)?,
        }
        if !self.instances.is_empty() {
            pause_ms(RECONNECT_MS);
        }
        wait_up_to_seconds(RETRANSMISSION_SECONDS, || Ok(self.waiting_sockets()?.is_empty()))?;

        // A silent link would make each instance use its whole time to stop.
        RUNTIME.block_on(self.postgres_link.close());
        for instance in self.instances.drain(..) {
            let log = instance.log()?;
            if log.contains("panicked at") {
                return Err(format!("panic: {log}").into());
            }
            instance.terminate();
        }
        // Let the last bytes pass the proxies.
        pause_ms(200);
        Ok(())
    }

    /// Returns the sockets that have bytes for the broker.
    fn waiting_sockets(&self) -> Result<Vec<WaitingSocket>> {
        // The queue of a socket in this state has only its request to connect.
        const SYN_SENT: &str = "02";

        let link_port = format!(":{:04X}", self.sink_link.port());
        let mut sockets = Vec::new();
        for line in fs::read_to_string("/proc/net/tcp")?.lines().skip(1) {
            let fields = Vec::from_iter(line.split_whitespace());
            let [_, local, remote, state, queues, _, _, _, _, inode, ..] = fields[..] else {
                return Err(format!("/proc/net/tcp has the unknown line `{line}`").into());
            };
            let has_bytes = state != SYN_SENT && !queues.starts_with("00000000:");
            if remote.ends_with(&link_port) && has_bytes {
                let (_address, port) = local.split_once(':').ok_or("an address has no port")?;
                let port = u16::from_str_radix(port, 16)?;
                sockets.push(WaitingSocket { port, is_closed: inode == "0" });
            }
        }
        Ok(sockets)
    }
}

/// Returns a sink's configuration with another port in its loopback address.
fn replace_port(sink: &Value, old: u16, new: u16) -> Result<Value> {
    let text = sink.to_string().replace(&format!("127.0.0.1:{old}"), &format!("127.0.0.1:{new}"));
    Ok(serde_json::from_str(&text)?)
}
