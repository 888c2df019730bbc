//! Decides whether a frozen process or a stalled link to a sink in the chaos test explains why a
//! record has arrived after a later event of its key.
//!
//! The guarantee that a key ends on its newest event has an exception for a request that was
//! already in flight. The harness cannot see which requests are in flight, so it judges by who sent
//! a record, when its event was written, and what has arrived since the fault began. Events and
//! processes are numbered in the order of their creation.
//!
//! Nothing else excuses what a process sends after it has lost the stream, because a running
//! process takes its events out of its clients.

use std::time::Duration;

use tokio::time::Instant;

/// How long after the end of a fault its requests may still arrive. This is generous, because the
/// machine may be busy.
pub const MAX_LATENESS: Duration = Duration::from_secs(10);

/// A record that the harness has read from a sink.
#[derive(Clone)]
pub struct Arrival {
    /// The index of the relay that sent the record.
    pub relay: usize,
    /// The index of the sink that received it.
    pub sink: usize,
    pub key: String,
    /// The event's number.
    pub event: usize,
    /// The number of the process that sent it, from a header, or
    /// [`UNNAMED_PROCESS`](crate::relay::UNNAMED_PROCESS).
    pub process: usize,
    /// Whether it is a Kafka record that names no process. Unlike the receivers that deduplicate,
    /// Kafka keeps such a record if a frozen process sends it late.
    pub hides_process: bool,
}

/// A fault that can hold up a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DelayCause {
    /// The process is suspended. When it resumes, it sends the events that it had read, even if
    /// another process has taken over.
    Freeze { relay: usize, process: usize },
    /// The link is stalled or slow, so a request on one connection can arrive after its retry on
    /// another.
    SinkStall { sink: usize },
}

/// The state of the test when a fault ended. The fault cannot have held up a later event, or a
/// request of a later process.
#[derive(Clone, Copy)]
pub struct FaultEnd {
    pub time: Instant,
    /// How many events had been written.
    pub events: usize,
    /// The number of the newest process.
    pub last_process: usize,
}

/// One fault, with the records by which late arrivals are judged.
struct Delay {
    cause: DelayCause,
    /// `None` while the fault lasts.
    end: Option<FaultEnd>,
    /// The records that have been read since the fault began.
    arrivals: Vec<Arrival>,
}

/// The faults whose requests may still arrive.
#[derive(Default)]
pub struct Delays(Vec<Delay>);

impl DelayCause {
    /// Returns the label under which the test's final report counts the late records that this
    /// fault explains.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Freeze { .. } => "in flight in a frozen process that was superseded",
            Self::SinkStall { .. } => "in flight on a stalled link, and overtaken by its retry",
        }
    }
}

impl Delay {
    /// Returns whether this fault may have held up `late` while a later event of its key arrived.
    fn explains(&self, late: &Arrival) -> bool {
        if let Some(end) = self.end
            && (late.event >= end.events || late.process > end.last_process)
        {
            return false;
        }

        let same_key = self.arrivals.iter().filter(|received| {
            received.relay == late.relay && received.sink == late.sink && received.key == late.key
        });
        let mut later_events = same_key.clone().filter(|received| received.event > late.event);
        let is_from_other_process = |received: &Arrival| received.process != late.process;
        match self.cause {
            DelayCause::Freeze { relay, .. } if late.hides_process => {
                late.relay == relay && later_events.next().is_some()
            }
            DelayCause::Freeze { process, .. } => {
                late.process == process && later_events.any(is_from_other_process)
            }
            DelayCause::SinkStall { sink } => {
                // The same event must have arrived before, as the retry, and a later event after
                // that.
                let mut since_retry = same_key.skip_while(|received| received.event != late.event);
                late.sink == sink && since_retry.any(|received| received.event > late.event)
            }
        }
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.end.is_some_and(|end| end.time + MAX_LATENESS < now)
    }
}

impl Delays {
    pub fn begin(&mut self, cause: DelayCause) {
        self.0.push(Delay { cause, end: None, arrivals: Vec::new() });
    }

    pub fn end(&mut self, cause: DelayCause, end: FaultEnd) {
        for delay in &mut self.0 {
            if delay.cause == cause && delay.end.is_none() {
                delay.end = Some(end);
            }
        }
    }

    /// Records an arrival. Returns the fault that explains why it follows a later event of its key,
    /// if there is one.
    pub fn record(&mut self, arrival: &Arrival) -> Option<DelayCause> {
        let cause = self.0.iter().find(|delay| delay.explains(arrival)).map(|delay| delay.cause);
        for delay in &mut self.0 {
            delay.arrivals.push(arrival.clone());
        }
        cause
    }

    /// Returns whether any fault ended more than [`MAX_LATENESS`] ago.
    pub fn has_expired_fault(&self, now: Instant) -> bool {
        self.0.iter().any(|delay| delay.has_expired(now))
    }

    /// Forgets the expired faults. The caller must have read all records that had arrived by `now`.
    pub fn remove_expired(&mut self, now: Instant) {
        self.0.retain(|delay| !delay.has_expired(now));
    }
}
