//! Pauses and resumes sinks, for `pgoutbox pause`, `pgoutbox resume` and their HTTP endpoints.
//!
//! Both operations only change the stored pauses, which every shard rereads. [`until_confirmed`]
//! waits until the shards have applied the change.

mod confirmation;

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_config::{
    Config, PostgresConfig, RejectionPolicy, SinkConfig, SourceMode, TargetConfig,
};
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_store::extra_row::pause::StoredPauses;
use pgoutbox_postgres_store::shards::members::Members;
use pgoutbox_postgres_store::{format, no_relay_failure};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::pause::{EndedPause, Pause, Pauses};

pub use self::confirmation::{Confirmation, SinkState, until_confirmed};
use super::connection;

const APPLICATION_NAME: &str = "pgoutbox pause";
const MAX_PAUSE_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);
/// The limit on the length of a reason and of an operator's name, because every status repeats
/// them.
const MAX_TEXT_CHARS: usize = 1000;

/// The start of each pause that an operator saw, by the sink's name. A sink without an entry was
/// not paused.
pub type SeenPauses = BTreeMap<String, Timestamp>;

#[derive(Clone, Debug)]
pub struct PauseRequest {
    /// The sink to pause, or `None` for every sink.
    pub sink: Option<String>,
    pub reason: Option<String>,
    /// The name of the operator who asks for the pause.
    pub operator: String,
    /// How long the pause lasts, or `None` if only `resume` ends it.
    pub duration: Option<Duration>,
    /// If set, the request is refused unless the selected sinks still have exactly these pauses.
    pub seen_pauses: Option<SeenPauses>,
}

#[derive(Clone, Debug)]
pub struct ResumeRequest {
    /// The sink to resume, or `None` for every sink.
    pub sink: Option<String>,
    /// The name of the operator who ends the pause.
    pub operator: String,
    /// See [`PauseRequest::seen_pauses`].
    pub seen_pauses: Option<SeenPauses>,
}

/// The change that [`pause`] or [`resume`] has stored.
#[derive(Clone, Debug)]
pub struct PauseChange {
    /// The revision number of the stored pauses, as of this change.
    pub revision: u64,
    /// The sinks that were paused or resumed.
    pub sinks: Vec<String>,
    /// When a new pause ends, on the database's clock.
    pub until: Option<Timestamp>,
    pub warnings: Vec<String>,
}

/// Stores a pause, without waiting for the relays. An invalid request is a configuration failure.
#[boxed]
pub async fn pause(config: &Config, request: &PauseRequest) -> Result<PauseChange, Failure> {
    let (postgres, set) = require_stored_state(config)?;
    validate(request)?;
    let sinks = selected_sinks(config, request.sink.as_deref());

    let session = Box::pin(connect(&postgres, &set)).await?;
    let mut stored = StoredPauses::lock(&session, &set).await?;
    if let Some(seen) = &request.seen_pauses {
        refuse_if_changed(&stored.pauses, seen, &sinks, &config.sinks)?;
    }

    let mut warnings = pause_warnings(&postgres, &sinks);
    for replaced in stored.pauses.paused_sinks(&config.sinks) {
        if sinks.contains(&replaced.sink) && replaced.operator != request.operator {
            warnings.push(format!("this replaces another pause: {}", replaced.describe()));
        }
    }

    let since = stored.now;
    let micros = request.duration.and_then(|duration| i64::try_from(duration.as_micros()).ok());
    let until = micros.map(|micros| since.plus_micros(micros));
    for sink in &sinks {
        let identity =
            Pause::of_sink(sink, &config.sinks).ok_or_else(|| unknown_sink(config, sink))?;
        remove_pause(&mut stored.pauses, sink, &config.sinks);
        stored.pauses.pauses.push(Pause {
            reason: request.reason.clone(),
            operator: request.operator.clone(),
            since,
            until,
            ..identity
        });
    }

    let revision = stored.commit(&session, &set).await?;
    Ok(PauseChange { revision, sinks, until, warnings })
}

/// Removes the selected pauses, without waiting for the relays.
#[boxed]
pub async fn resume(config: &Config, request: &ResumeRequest) -> Result<PauseChange, Failure> {
    let (postgres, set) = require_stored_state(config)?;
    validate_text(&request.operator)?;
    let selected = selected_sinks(config, request.sink.as_deref());

    let session = Box::pin(connect(&postgres, &set)).await?;
    let mut stored = StoredPauses::lock(&session, &set).await?;
    if let Some(seen) = &request.seen_pauses {
        refuse_if_changed(&stored.pauses, seen, &selected, &config.sinks)?;
    }

    let mut sinks = Vec::new();
    for name in selected {
        if let Some(since) = stored.pauses.find(&name, &config.sinks).map(|pause| pause.since) {
            let operator = Some(request.operator.clone());
            stored.pauses.record_end(EndedPause { sink: name.clone(), since, operator });
        }
        if remove_pause(&mut stored.pauses, &name, &config.sinks) {
            sinks.push(name);
        } else if !config.sinks.iter().any(|(configured, _)| *configured == name) {
            return Err(unknown_sink(config, &name));
        }
    }
    if request.sink.is_none() {
        // The remaining pauses belong to sinks that the configuration no longer has.
        sinks.extend(stored.pauses.pauses.drain(..).map(|pause| pause.sink));
    }

    let revision = if sinks.is_empty() {
        stored.pauses.revision
    } else {
        stored.commit(&session, &set).await?
    };
    Ok(PauseChange { revision, sinks, until: None, warnings: Vec::new() })
}

/// Fails if the pause of any `selected` sink has begun, ended or been replaced since the operator
/// saw it. `sinks` are the configured ones.
fn refuse_if_changed(
    pauses: &Pauses,
    seen: &SeenPauses,
    selected: &[String],
    sinks: &[(String, SinkConfig)],
) -> Result<(), Failure> {
    let paused = pauses.paused_sinks(sinks);
    for name in selected {
        let current = paused.iter().find(|pause| pause.sink == *name);
        let state = match (current, seen.get(name)) {
            (Some(current), seen_since) if seen_since != Some(&current.since) => current.describe(),
            (None, Some(&since)) => pauses
                .describe_end(name, since)
                .unwrap_or_else(|| format!("sink `{name}` is not paused")),
            _ => continue,
        };
        return Err(Failure::definite(format!(
            "nothing was done, because the sink has changed since you saw it: {state}"
        ))
        .fix("look at its current state, and decide again"));
    }
    Ok(())
}

/// Returns the PostgreSQL configuration and the name under which its pauses are stored, which is
/// that of its set of shards. An unsharded relay counts as a set of one. Fails if the relay cannot
/// store a pause.
fn require_stored_state(config: &Config) -> Result<(Box<Config<PostgresConfig>>, String), Failure> {
    let Some(postgres) = config.postgres() else {
        return Err(Failure::configuration("pausing a sink needs PostgreSQL"));
    };
    let Some(set) = postgres.source.sharding.set_name.clone() else {
        return Err(Failure::configuration("pausing a sink requires `source.postgres.slot`"));
    };
    Ok((Box::new(postgres), set))
}

fn validate(request: &PauseRequest) -> Result<(), Failure> {
    if request.duration.is_some_and(|duration| duration.is_zero() || duration > MAX_PAUSE_DURATION)
    {
        return Err(Failure::configuration(
            "the duration of a pause must be above zero and at most 365 days",
        )
        .fix("omit the duration to pause until you resume"));
    }
    validate_text(request.reason.as_deref().unwrap_or_default())?;
    validate_text(&request.operator)
}

fn validate_text(text: &str) -> Result<(), Failure> {
    if text.chars().count() > MAX_TEXT_CHARS {
        return Err(Failure::configuration(format!(
            "the reason and the operator's name may each have at most {MAX_TEXT_CHARS} characters"
        )));
    }
    Ok(())
}

/// Connects to the primary, and fails unless the set exists with a state format that can store
/// pauses. The configured number of shards is not checked, so that an operator can pause during a
/// reshard.
async fn connect(config: &Config<PostgresConfig>, set: &str) -> Result<SqlSession, Failure> {
    let settings = Settings::from_config(config)?;
    let session = connection::open_primary(config, &settings, APPLICATION_NAME).await?;
    let Members(members) = Members::read(&session, set).await?;
    let Some(member) = members.first() else { return Err(no_relay_failure(&session, set).await) };
    format::require_current(&session, &member.slot).await?;
    Ok(session)
}

/// Returns `sink`, or the names of all sinks if it is `None`.
fn selected_sinks(config: &Config, sink: Option<&str>) -> Vec<String> {
    match sink {
        Some(name) => vec![name.to_owned()],
        None => config.sinks.iter().map(|(name, _)| name.clone()).collect(),
    }
}

fn unknown_sink(config: &Config, name: &str) -> Failure {
    let names = selected_sinks(config, None).join("`, `");
    Failure::configuration(format!("the configuration has no sink `{name}`"))
        .fix(format!("name one of its sinks: `{names}`"))
}

/// Ends the pause of the sink that has or had this `name`, and returns whether there was one.
fn remove_pause(pauses: &mut Pauses, name: &str, sinks: &[(String, SinkConfig)]) -> bool {
    let mut was_paused = false;
    for mut pause in std::mem::take(&mut pauses.pauses) {
        if pause.sink == name {
            was_paused = true;
        } else if pause.applies_to(name, sinks) {
            was_paused = true;
            // A pause recognizes a renamed sink by its address. Several sinks can share that
            // address, so the pause is kept while it covers another sink. Adding `name` to
            // `Pause::other_sinks` exempts only this one.
            pause.other_sinks.push(name.to_owned());
            if sinks.iter().any(|(other, _)| pause.applies_to(other, sinks)) {
                pauses.pauses.push(pause);
            }
        } else {
            pauses.pauses.push(pause);
        }
    }
    was_paused
}

/// Describes the risks of pausing the sinks `paused` with this configuration.
fn pause_warnings(config: &Config<PostgresConfig>, paused: &[String]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (index, (name, _)) in config.sinks.iter().enumerate() {
        let has_halting_route = config.routes.iter().any(|route| {
            route.sink == index
                && !matches!(route.target, TargetConfig::Nowhere)
                && matches!(route.refused, RejectionPolicy::Halt)
        });
        if has_halting_route && paused.contains(name) {
            warnings.push(format!(
                "a route to sink `{name}` has `refused: halt`, so its events are not parked; they hold back \
                 the relay's position, and eventually stop other sinks"
            ));
        }
    }
    if config.source.mode == SourceMode::Table {
        let warning = "the relay polls, so rows that the application deletes before they are delivered or parked are lost";
        warnings.push(warning.to_owned());
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_refused_unless_its_sink_has_the_pause_that_was_seen() {
        let sinks = ["billing", "audit"].map(|name| (name.to_owned(), SinkConfig::Stdout));
        let [earlier, since, until] = [1, 2, 3].map(Timestamp::from_micros);
        let identity = Pause::of_sink("billing", &sinks).unwrap();
        let pause = Pause { operator: "ann".to_owned(), since, until: Some(until), ..identity };
        let mut pauses = Pauses { pauses: vec![pause], ..Pauses::default() };
        let refusal = |pauses: &Pauses, sink: &str, seen_since: Option<Timestamp>| {
            let seen = SeenPauses::from_iter(seen_since.map(|since| (sink.to_owned(), since)));
            let outcome = refuse_if_changed(pauses, &seen, &[sink.to_owned()], &sinks);
            outcome.err().map(|failure| failure.to_string())
        };

        assert_eq!(refusal(&pauses, "billing", Some(since)), None);
        assert_eq!(refusal(&pauses, "audit", None), None);
        assert!(refusal(&pauses, "billing", None).unwrap().contains("paused by ann"));
        assert!(refusal(&pauses, "billing", Some(earlier)).unwrap().contains("paused by ann"));

        pauses.remove_expired(until);
        assert_eq!(refusal(&pauses, "billing", None), None);
        assert!(refusal(&pauses, "billing", Some(since)).unwrap().contains("timer"));
    }

    #[test]
    fn the_successors_of_a_renamed_sink_are_resumed_separately() {
        let sink = |name: &str| (name.to_owned(), SinkConfig::Stdout);
        let pause = Pause::of_sink("billing", &[sink("billing")]).unwrap();
        let mut pauses = Pauses { pauses: vec![pause], ..Pauses::default() };
        // Both sinks have the address of `billing`, which is gone, so its pause covers both.
        let sinks = [sink("invoices"), sink("refunds")];

        assert!(remove_pause(&mut pauses, "invoices", &sinks));
        assert!(!remove_pause(&mut pauses, "invoices", &sinks));
        assert!(remove_pause(&mut pauses, "refunds", &sinks));
        assert!(pauses.pauses.is_empty());
    }
}
