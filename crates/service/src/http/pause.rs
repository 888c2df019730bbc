//! Handles `POST /pause` and `POST /resume`. Both only store the change, so a standby or any shard
//! can serve them. The status shows when the change has taken effect.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_admin::pause::{self, PauseChange, PauseRequest, ResumeRequest, SeenPauses};
use pgoutbox_config::Config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{MAX_DURATION, at_most, parse_duration};
use serde::Deserialize;
use serde_json::{Value, json};

use super::command::run_command;
use super::operator::operator_name;
use super::trace::LOOKUP_TIMEOUT;

/// Unknown fields are refused, because a misspelled `sink` would select every sink.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PauseBody {
    sink: Option<String>,
    reason: Option<String>,
    #[serde(rename = "for")]
    duration: Option<String>,
    /// The operator's name, which defaults to the client's address.
    by: Option<String>,
    seen_pauses: Option<SeenPauses>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ResumeBody {
    sink: Option<String>,
    by: Option<String>,
    seen_pauses: Option<SeenPauses>,
}

pub(super) async fn pause(
    body: PauseBody,
    peer: IpAddr,
    config: Arc<Config>,
) -> Result<Value, Failure> {
    let request = PauseRequest {
        sink: body.sink,
        reason: body.reason.filter(|reason| !reason.trim().is_empty()),
        operator: operator_name(body.by.as_deref(), peer),
        duration: body.duration.as_deref().map(parse_pause_duration).transpose()?,
        seen_pauses: body.seen_pauses,
    };
    let command = move || async move { pause::pause(&for_all_shards(&config), &request).await };
    Ok(describe(&run_command(LOOKUP_TIMEOUT, command).await?))
}

pub(super) async fn resume(
    body: ResumeBody,
    peer: IpAddr,
    config: Arc<Config>,
) -> Result<Value, Failure> {
    let operator = operator_name(body.by.as_deref(), peer);
    let request = ResumeRequest { sink: body.sink, operator, seen_pauses: body.seen_pauses };
    let command = move || async move { pause::resume(&for_all_shards(&config), &request).await };
    Ok(describe(&run_command(LOOKUP_TIMEOUT, command).await?))
}

/// Removes the `--shard` with which this process was started, because a pause applies to the whole
/// set.
fn for_all_shards(config: &Config) -> Config {
    Config { shard_flag: None, ..config.clone() }
}

fn parse_pause_duration(text: &str) -> Result<Duration, Failure> {
    let duration = parse_duration(text.trim()).ok_or_else(|| {
        Failure::configuration(format!("`{text}` is not a duration"))
            .fix("give a number with a unit, such as `30m` or `2h`")
    })?;
    at_most(duration, MAX_DURATION)
        .map_err(|requirement| Failure::configuration(format!("the duration {requirement}")))
}

fn describe(change: &PauseChange) -> Value {
    json!({
        "revision": change.revision,
        "sinks": change.sinks,
        "until": change.until,
        "warnings": change.warnings,
    })
}
