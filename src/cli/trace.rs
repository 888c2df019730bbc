//! `pgoutbox trace`: where an event is.

use std::process::ExitCode;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{ArgGroup, Args};
use tokio::time::timeout;

use super::parked::RelayLine;
use super::screen::{Screen, StatusLine, Tone, note, print_json};
use super::{ConfigArgs, runtime, unwritable};
use crate::admin::trace::{EventState, StoredRecord, TraceTarget, TracedEvent, read_record, trace};
use crate::config::{Config, PostgresConfig};
use crate::primitives::failure::Failure;
use crate::relay::control::ParkedRequest;

/// A relay that is not streaming does not answer.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);

const EXAMPLES: &str = "\
Reads the outbox row, the parked events and the delivery receipts, so it also works for deleted rows and while the relay is
down. Only a running relay can tell an event in flight from one that is not read yet. The exit code is 0 for every answer.

Examples:
  pgoutbox trace -c orders.yaml 0b7e2c1a-5f0d-4c57-9d3e-6f1f0c8a2b44
  pgoutbox trace -c orders.yaml 0b7e2c1a-5f0d-4c57-9d3e-6f1f0c8a2b44 --record   # read it back from Kafka
  pgoutbox trace -c orders.yaml --key ord-17 --json";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("target").args(["id", "key"]).required(true))]
pub(super) struct TraceArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// The event's ID
    #[arg(allow_hyphen_values = true)]
    id: Option<String>,
    /// Trace the latest 20 rows with this aggregate ID or ordering key in each table
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Search only this table, with or without its schema, or this logical message prefix
    #[arg(long)]
    table: Option<String>,
    /// Read each delivered record back from Kafka, including its payload
    #[arg(long)]
    record: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// URL of the relay's HTTP endpoint; repeat it for several shards [default: from `http.listen`]
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    url: Vec<String>,
}

pub(super) fn run(arguments: TraceArgs) -> Result<ExitCode, Failure> {
    arguments.config.refuse_shard("trace")?;
    let config = arguments.config.load_postgres("trace")?;
    let done = runtime()?.block_on(arguments.trace(&config));
    done.map(|()| ExitCode::SUCCESS)
}

impl TraceArgs {
    async fn trace(&self, config: &Config<PostgresConfig>) -> Result<(), Failure> {
        let target = match &self.key {
            Some(key) => TraceTarget::Key(key.clone()),
            None => TraceTarget::Id(self.id.clone().unwrap_or_default()),
        };
        let relay = match RelayLine::new(&config.generic(), &self.url) {
            Err(failure) if !self.url.is_empty() => return Err(failure),
            relay => &relay.ok(),
        };
        let locate = async |filter| {
            timeout(RELAY_TIMEOUT, relay.as_ref()?.ask(&ParkedRequest::Locate(filter)))
                .await
                .ok()?
                .ok()
        };
        let mut events = trace(config, &target, self.table.clone(), &locate).await?;
        for event in &mut events {
            if self.record {
                event.record = read_record(config, event).await.unwrap_or_else(|failure| {
                    event.record_error = Some(failure.to_string());
                    event.next_step =
                        failure.known_fix().map(str::to_owned).or(event.next_step.take());
                    None
                });
            }
        }
        if self.json {
            return print_json(&serde_json::json!({"events": events}));
        }
        if events.is_empty() {
            note("no row has this key; an event whose row is deleted can be traced by its ID");
        }
        let mut screen = Screen::new(false);
        events.iter().try_for_each(|event| screen.show(&lines(event)).map_err(unwritable))
    }
}

fn lines(event: &TracedEvent) -> Vec<StatusLine> {
    let table = event.table.as_ref().map(|name| format!(" in {name}")).unwrap_or_default();
    let row = if event.has_row || event.table.is_none() { "" } else { " (no row)" };
    let tone = match event.state {
        EventState::Delivered => Tone::Good,
        EventState::Parked | EventState::DeadLettered => Tone::Warning,
        EventState::Unaccounted => Tone::Bad,
        _ => Tone::Plain,
    };
    let mut lines = vec![StatusLine::new("event", format!("{}{table}{row}", event.id))];
    lines.extend(event.created_at.map(|at| StatusLine::new("created", at.to_string())));
    lines.push(StatusLine::new("state", &event.summary).tone(tone));
    lines.extend(event.at.map(|at| StatusLine::new("since", at.to_string())));
    lines.extend(event.record.iter().flat_map(record_lines));
    lines.extend(
        event.record_error.iter().map(|it| StatusLine::new("no record", it).tone(Tone::Warning)),
    );
    lines.extend(event.next_step.as_ref().map(|step| StatusLine::new("next", step)));
    lines
}

fn record_lines(record: &StoredRecord) -> Vec<StatusLine> {
    let StoredRecord { key, headers, value, is_base64, decoded_key, decoded_value } = record;
    let text = |value: &Option<String>| match value {
        Some(text) if *is_base64 => format!("{text} (base64)"),
        Some(text) => text.clone(),
        None => "null".to_owned(),
    };
    // Avro alone is no reason to show the headers in Base64.
    let readable = |value: &Option<String>| {
        let encoded = value
            .as_ref()
            .filter(|_| *is_base64 && (decoded_key.is_some() || decoded_value.is_some()))?;
        String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
    };
    let headers = headers.iter().map(|(name, value)| {
        StatusLine::new(
            "header",
            format!("{name}: {}", readable(value).unwrap_or_else(|| text(value))),
        )
    });
    let [key, value] = [(decoded_key, key), (decoded_value, value)].map(|(decoded, raw)| {
        decoded.as_ref().map_or_else(|| text(raw), |it| format!("{it} (Avro)"))
    });
    [StatusLine::new("key", key)]
        .into_iter()
        .chain(headers)
        .chain([StatusLine::new("value", value)])
        .collect()
}
