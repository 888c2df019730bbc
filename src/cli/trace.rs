//! Implements `pgoutbox trace`, which reports what has happened to an event, such as being
//! delivered or parked.
//!
//! `admin::trace` does the lookup. This module connects it to the running relay, if there is one,
//! and prints the result.

use std::process::ExitCode;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{ArgGroup, Args};
use pgoutbox_admin::trace::{
    EventOutcome, EventState, StoredRecord, TraceSelection, TracedEvent, read_record, trace,
};
use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_service::status::ProblemKind;
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::parked::RelayClient;
use super::screen::{Screen, StatusLine, Tone, print_json, print_note};
use super::{ConfigArgs, output_failure, runtime};

/// How long to try to get the running relay's token, which takes a login to the database.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the running relay. The time is short, because a relay that is not streaming
/// never answers.
const RELAY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a standby, which forwards the request through the database.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Trace the latest 20 rows with this aggregate ID or ordering key in each table, and any
    /// parked event that blocks them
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
    /// URL of the relay's HTTP endpoint; repeat it for several shards [default: from
    /// `http.listen`]
    #[arg(long = "relay", alias = "url", value_name = "URL", value_delimiter = ',')]
    url: Vec<String>,
}

pub(super) fn run(arguments: TraceArgs) -> Result<ExitCode, Failure> {
    arguments.config.reject_shard_option("trace")?;
    let config = arguments.config.load_postgres("trace")?;
    runtime()?.block_on(arguments.trace_and_print(&config))?;
    Ok(ExitCode::SUCCESS)
}

impl TraceArgs {
    async fn trace_and_print(&self, config: &Config<PostgresConfig>) -> Result<(), Failure> {
        let target = match &self.key {
            Some(key) => TraceSelection::Key(key.clone()),
            None => TraceSelection::Id(self.id.clone().unwrap_or_default()),
        };

        // A trace also works without the relay, for example with `http.listen: off`. So a failure
        // to create the client is an error only if the user has given `--relay`.
        let relay_client = match RelayClient::new(&config.to_generic(), &self.url) {
            Err(failure) if !self.url.is_empty() => return Err(failure),
            result => &result.ok(),
        };
        if let Some(client) = relay_client {
            drop(timeout(PREPARATION_TIMEOUT, client.prepare()).await);
        }
        let time_limit = match relay_client {
            Some(client) if Box::pin(forwards_requests(client)).await => STANDBY_TIMEOUT,
            _ => RELAY_TIMEOUT,
        };
        // `trace` calls this to ask the running relay how many of the events that match `filter`
        // are in flight or held in its memory. It returns `None` if the relay does not
        // answer.
        let locate = async |filter| {
            let client = relay_client.as_ref()?;
            let request = ParkedRequest::Locate(filter);
            let answer = timeout(time_limit, client.send_request(&request)).await.ok()?;
            answer.ok()
        };
        let mut traced = Box::pin(trace(config, &target, self.table.clone(), &locate)).await?;

        if self.record {
            for event in &mut traced.events {
                // A record that cannot be read is reported with its event, and does not fail the
                // command.
                let result = read_record(config, event).await;
                match result {
                    Ok(record) => event.record = record,
                    Err(failure) => {
                        event.record = None;
                        event.record_error = Some(failure.to_string());
                        if let Some(fix) = failure.known_fix() {
                            event.next_step = Some(fix.to_owned());
                        }
                    }
                }
            }
        }

        if self.json {
            return print_json(&traced);
        }
        let events = &traced.events;
        if events.is_empty() {
            print_note(
                "no row has this key; an event whose row is deleted can be traced by its ID",
            );
        }
        let mut screen = Screen::scrolling();
        for event in events {
            screen.show(&event_lines(event)).map_err(output_failure)?;
        }
        for omission in &traced.omissions {
            screen.show(&[StatusLine::new("note", omission)]).map_err(output_failure)?;
        }

        let is_any_waiting = events
            .iter()
            .any(|event| matches!(event.outcome.state, EventState::InFlight | EventState::NotRead));
        if is_any_waiting
            && let Some(client) = relay_client
            && let Some(lines) = delay_lines(client).await
        {
            screen.show(&lines).map_err(output_failure)?;
        }
        Ok(())
    }
}

/// Whether `client` reaches a standby, that is, an instance which lists another one as active.
async fn forwards_requests(client: &RelayClient) -> bool {
    let statuses = timeout(RELAY_TIMEOUT, client.statuses()).await.unwrap_or_default();
    statuses.iter().any(|status| status.instances.iter().any(|it| it.is_active && !it.is_this))
}

/// Formats the running relay's reason for delayed events, or returns `None` if it reports none.
/// That reason may concern other events than the traced event.
async fn delay_lines(client: &RelayClient) -> Option<Vec<StatusLine>> {
    use ProblemKind::{Blocked, Halted, Paused, SinkDown, SlotLost, SourceUnreachable};

    let statuses = timeout(RELAY_TIMEOUT, client.statuses()).await.ok()?;
    let problem = statuses.iter().flat_map(|status| &status.problems).find(|problem| {
        matches!(problem.kind, SlotLost | Halted | SourceUnreachable | SinkDown | Blocked | Paused)
    });
    if let Some(problem) = problem {
        return Some(vec![
            StatusLine::new("relay", &problem.cause).with_tone(Tone::Warning),
            StatusLine::new("fix", &problem.fix),
        ]);
    }

    // A rejection is not listed as a problem during its first retries.
    statuses.iter().find_map(|status| {
        let oldest = status.relay.blocked_by.as_ref()?;
        let text =
            format!("its oldest waiting event is `{}`: {}", oldest.event, oldest.reason.as_ref()?);
        Some(vec![StatusLine::new("relay", text).with_tone(Tone::Warning)])
    })
}

fn event_lines(event: &TracedEvent) -> Vec<StatusLine> {
    let table_suffix = event.table.as_ref().map_or_default(|name| format!(" in {name}"));
    // A receipt or a parked copy can name the event's table even after its row was deleted.
    let missing_row_suffix = if event.has_row || event.table.is_none() { "" } else { " (no row)" };
    let tone = match event.outcome.state {
        EventState::Delivered => Tone::Good,
        EventState::Parked | EventState::DeadLettered => Tone::Warning,
        // The row counts as processed but has no receipt, so it may never have been sent.
        EventState::Unaccounted => Tone::Bad,
        _ => Tone::Plain,
    };
    let mut lines =
        vec![StatusLine::new("event", format!("{}{table_suffix}{missing_row_suffix}", event.id))];
    lines.extend(event.created_at.map(|at| StatusLine::new("created", at.to_string())));
    lines.push(StatusLine::new("state", &event.outcome.summary).with_tone(tone));
    lines.extend(event.outcome.at.map(|at| StatusLine::new("since", at.to_string())));
    lines.extend(event.record.iter().flat_map(record_lines));
    lines.extend(
        event
            .record_error
            .iter()
            .map(|error| StatusLine::new("no record", error).with_tone(Tone::Warning)),
    );
    lines.extend(event.other_outcomes.iter().map(outcome_line));
    lines.extend(event.next_step.as_ref().map(|step| StatusLine::new("next", step)));
    lines
}

fn outcome_line(outcome: &EventOutcome) -> StatusLine {
    let time = outcome.at.map_or_default(|at| format!("{at}: "));
    StatusLine::new("also", format!("{time}{}", outcome.summary))
}

fn record_lines(record: &StoredRecord) -> Vec<StatusLine> {
    let StoredRecord { key, headers, value, is_base64, decoded_key, decoded_value } = record;
    let show_raw = |value: &Option<String>| match value {
        Some(text) if *is_base64 => format!("{text} (base64)"),
        Some(text) => text.clone(),
        None => "null".to_owned(),
    };
    let show_key_or_value =
        |avro_as_json: Option<&RawValue>, raw: &Option<String>| match avro_as_json {
            Some(json) => format!("{json} (Avro)"),
            None => show_raw(raw),
        };

    // If any part of a record is binary, `read_record` encodes all its parts in Base64, including
    // the headers. Avro is binary but is shown as JSON, so the headers of an Avro record are
    // made readable too: each is decoded from Base64 if the result is UTF-8.
    let has_avro = decoded_key.is_some() || decoded_value.is_some();
    let show_header = |value: &Option<String>| {
        if *is_base64
            && has_avro
            && let Some(encoded) = value
            && let Ok(bytes) = BASE64_STANDARD.decode(encoded)
            && let Ok(text) = String::from_utf8(bytes)
        {
            return text;
        }
        show_raw(value)
    };

    let mut lines = vec![StatusLine::new("key", show_key_or_value(decoded_key.as_deref(), key))];
    for (name, header_value) in headers {
        lines.push(StatusLine::new("header", format!("{name}: {}", show_header(header_value))));
    }
    lines.push(StatusLine::new("value", show_key_or_value(decoded_value.as_deref(), value)));
    lines
}
