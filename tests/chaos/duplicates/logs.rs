//! Reads the logs of a walk's relays, and picks out the lines that can explain a duplicate.

use std::fs;
use std::path::Path;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Millis, to_millis};
use crate::Result;

/// What a log line says about duplicates.
#[derive(Clone, Debug, PartialEq)]
pub enum Signal {
    /// A session has acquired this slot.
    Takeover {
        slot: String,
    },
    /// A session has not sent this many events, because Kafka had them.
    Found {
        events: usize,
    },
    UnreadTail {
        reason: String,
    },
    /// The sink has given up deliveries that the broker may have.
    ReplacedProducer,
    Backfill,
    /// Events may have been parked too briefly for the walk to see them in the table.
    Parking,
    Other,
}

pub struct LogLine {
    pub relay: usize,
    /// The number of the process that wrote the line.
    pub process: usize,
    pub time: Millis,
    pub signal: Signal,
    pub text: String,
}

impl LogLine {
    /// Returns `None` unless `text` is a complete line of JSON with a time.
    pub fn parse(relay: usize, process: usize, text: &str) -> Option<Self> {
        let fields: Value = serde_json::from_str(text).ok()?;
        let time = OffsetDateTime::parse(fields["timestamp"].as_str()?, &Rfc3339).ok()?;
        let signal = Signal::of(&fields);
        Some(Self { relay, process, time: to_millis(time), signal, text: text.to_owned() })
    }
}

impl Signal {
    fn of(fields: &Value) -> Self {
        let text = |name: &str| fields[name].as_str().unwrap_or_default();
        let count = |name: &str| fields[name].as_u64().unwrap_or_default() as usize;
        match text("message") {
            "replication started" => Self::Takeover { slot: text("slot").to_owned() },
            "found events that Kafka already has, and did not send them again" => {
                Self::Found { events: count("events") }
            }
            "could not read the end of a partition, so its events are sent again" => {
                Self::UnreadTail { reason: text("reason").to_owned() }
            }
            "replacing the producer" if count("failures") > 0 => Self::ReplacedProducer,
            "retrying unacknowledged events" => Self::ReplacedProducer,
            "backfill started" | "the backfill has read all rows" => Self::Backfill,
            "retrying parked events at an operator's request" => Self::Parking,
            message if message.starts_with("WAL pressure") => Self::Parking,
            _ => Self::Other,
        }
    }
}

/// Returns the lines of every `pgoutbox run` that has logged to `directory`, oldest first.
pub fn read(directory: &Path) -> Result<Vec<LogLine>> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some((process, relay)) = process_and_relay(&name.to_string_lossy()) else { continue };
        let bytes = fs::read(entry.path())?;
        let log = String::from_utf8_lossy(&bytes);
        lines.extend(log.lines().filter_map(|text| LogLine::parse(relay, process, text)));
    }
    lines.sort_by_key(|line| line.time);
    Ok(lines)
}

/// Parses a name such as `007-r0-run.log`.
fn process_and_relay(file_name: &str) -> Option<(usize, usize)> {
    let (process, relay) = file_name.strip_suffix("-run.log")?.split_once("-r")?;
    Some((process.parse().ok()?, relay.parse().ok()?))
}
