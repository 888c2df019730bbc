//! Decides how large requests may be, so that they cross a slow path to a broker in time.
//!
//! librdkafka closes a connection when a request has had no response for `socket.timeout.ms`, and
//! sends the same request again. If the path cannot carry it in that time, nothing ever arrives.
//!
//! A timeout counts only if the connection had sent more than a lowered request would hold. An
//! outage causes at most one such timeout, because later connections fail in their handshake. So
//! two of them show that the broker answers small requests, and that the limit must fall. It rises
//! again only to what the path has just carried, so that no stall is needed to find the limit.
//!
//! This module is pure: the time is an argument. All sizes are in bytes.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::properties::MAX_PENDING_REQUESTS;

/// The divisor by which the limit falls. It is large because each step follows a stall, whereas
/// growing costs none.
const SHRINK_DIVISOR: u32 = 32;
/// The lowest limit. It is above the size of a usual handshake and login.
const MIN_LIMIT: u32 = 4096;
/// Two timeouts are related if they are at most this many socket timeouts apart.
const RELATED_TIMEOUTS: u32 = 4;
/// How many requests must cross the path within one socket timeout. All pending requests of a
/// connection then take a quarter of that time.
const REQUESTS_PER_TIMEOUT: u32 = 4 * MAX_PENDING_REQUESTS;
/// The limit rises at least by this factor, because each change needs new producers.
const MIN_GROWTH_FACTOR: u32 = 2;

/// One producer's connection to one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    /// The producer's index in the pool.
    pub(super) producer: usize,
    pub(super) broker: i32,
}

/// The totals of a [`Connection`], including its reconnections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) sent_bytes: u64,
    pub(super) timeouts: u64,
}

#[derive(Debug)]
pub(super) struct SlowPaths {
    socket_timeout: Duration,
    /// The configured `batch.size`. A path that can carry it is no longer slow.
    max_limit: u32,
    /// The limit for each broker whose path is slow, by its ID.
    limits: BTreeMap<i32, u32>,
    connections: BTreeMap<Connection, Traffic>,
    /// When each connection last had a timeout that counts. This outlasts the producers, which a
    /// stall can have replaced between two timeouts.
    timed_out_at: BTreeMap<Connection, Instant>,
}

#[derive(Debug)]
struct Traffic {
    totals: Totals,
    sent_since_timeout: u64,
    /// When the current measurement of the rate began, and what has been sent since.
    measured_since: Instant,
    measured_bytes: u64,
}

impl SlowPaths {
    pub(super) fn new(socket_timeout: Duration, max_limit: u32) -> Self {
        Self {
            socket_timeout,
            max_limit,
            limits: BTreeMap::new(),
            connections: BTreeMap::new(),
            timed_out_at: BTreeMap::new(),
        }
    }

    /// Returns the largest request that every path carries in time, or `None` if no path is slow.
    pub(super) fn limit(&self) -> Option<u32> {
        self.limits.values().copied().min()
    }

    /// Records that the totals start again from zero.
    pub(super) fn on_producers_created(&mut self) {
        self.connections.clear();
    }

    /// Forgets the limits of brokers that lead no partition, because no traffic could raise them.
    pub(super) fn retain_leaders(&mut self, is_leader: impl Fn(i32) -> bool) {
        self.limits.retain(|broker, _| is_leader(*broker));
    }

    /// Records a connection's latest totals. `batch_size` is the limit of the current producers.
    /// While the brokers throttle, a timeout is due to their quota and not to the path.
    pub(super) fn observe(
        &mut self,
        connection: Connection,
        totals: Totals,
        batch_size: u32,
        is_throttled: bool,
        now: Instant,
    ) {
        let traffic = self.connections.entry(connection).or_insert_with(|| Traffic::new(now));
        let added = traffic.advance_to(totals);
        if added.timeouts == 0 {
            let carried = traffic.measure(added.sent_bytes, self.socket_timeout, now);
            self.grow(connection.broker, carried);
            return;
        }

        let sent_before = traffic.on_timeout(added.sent_bytes, now);
        let lowered = (batch_size / SHRINK_DIVISOR).max(MIN_LIMIT);
        if is_throttled || lowered >= batch_size || sent_before <= u64::from(lowered) {
            return;
        }
        let previous = self.timed_out_at.insert(connection, now);
        if previous.is_some_and(|at| now <= at + self.socket_timeout * RELATED_TIMEOUTS) {
            self.timed_out_at.clear();
            self.limits.insert(connection.broker, lowered);
        }
    }

    /// Raises the limit of a broker whose path has `carried` this much within a socket timeout.
    fn grow(&mut self, broker: i32, carried: u64) {
        let Some(limit) = self.limits.get_mut(&broker) else { return };
        let fitting = u32::try_from(carried / u64::from(REQUESTS_PER_TIMEOUT)).unwrap_or(u32::MAX);
        if fitting >= self.max_limit {
            self.limits.remove(&broker);
        } else if fitting / MIN_GROWTH_FACTOR >= *limit {
            *limit = fitting;
        }
    }
}

impl Traffic {
    fn new(now: Instant) -> Self {
        Self {
            totals: Totals::default(),
            sent_since_timeout: 0,
            measured_since: now,
            measured_bytes: 0,
        }
    }

    /// Stores the totals, and returns by how much they have risen.
    fn advance_to(&mut self, totals: Totals) -> Totals {
        // librdkafka counts from zero again after it has fallen back to the bootstrap servers.
        let has_restarted = totals.sent_bytes < self.totals.sent_bytes;
        let before = if has_restarted { Totals::default() } else { self.totals };
        self.totals = totals;
        Totals {
            sent_bytes: totals.sent_bytes - before.sent_bytes,
            timeouts: totals.timeouts.saturating_sub(before.timeouts),
        }
    }

    /// Adds `sent_bytes`, and returns how much the path has carried within at most `period`.
    fn measure(&mut self, sent_bytes: u64, period: Duration, now: Instant) -> u64 {
        self.sent_since_timeout += sent_bytes;
        self.measured_bytes += sent_bytes;
        let elapsed = now.saturating_duration_since(self.measured_since);
        if elapsed < period {
            return self.measured_bytes;
        }

        let share = u128::from(self.measured_bytes) * period.as_nanos() / elapsed.as_nanos().max(1);
        self.measured_since = now;
        self.measured_bytes = 0;
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    /// Returns how much was sent between the previous timeout and this one. The `sent_bytes` that
    /// were reported along with the timeout may belong to the next connection, so they count for
    /// that.
    fn on_timeout(&mut self, sent_bytes: u64, now: Instant) -> u64 {
        self.measured_since = now;
        self.measured_bytes = 0;
        std::mem::replace(&mut self.sent_since_timeout, sent_bytes)
    }
}

#[cfg(test)]
mod tests;
