//! Logs: text on a terminal, JSON lines otherwise; never payloads, never secrets.

mod escaped;
mod hint;
mod moved;

use std::env::{self, VarError};
use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{Directive, LevelFilter, filter_fn};

use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::escaped::{EscapedFields, EscapedJson};
use self::hint::WithHint;
use self::moved::{WithReleasedTarget, with_current_paths};
use crate::primitives::failure::Failure;

/// What is logged: `info,pgoutbox::relay=debug`. A mistake in it is an error.
const VARIABLE: &str = "PGOUTBOX_LOG";

/// The same, where that is not set. Other programs may be meant by it, so a mistake is not an error.
const COMMON_VARIABLE: &str = "RUST_LOG";

/// What may be named without a level and without `::`. Another bare word would be taken for a crate
/// that logs nothing, and so would mute everything: most likely it is a level misspelt.
const CRATES: &[&str] = &["pgoutbox", "rdkafka", "tokio_postgres", "rustls", "hyper"];

/// Silent, whatever is asked for: lapin logs returned messages with their payloads, and at `trace` the
/// login. What it has to say comes as errors.
/// The same goes for the NATS and Cassandra clients, for AWS's SDK, which logs tokens, and for reqwest, which logs URLs.
/// tokio-postgres logs the parameters of statements, and the notices of triggers.
const SILENT: [&str; 6] = ["lapin", "async_nats", "scylla", "aws_", "reqwest", "tokio_postgres"];

/// On a terminal, `is_direct` leaves out what only a service has to say. `is_report` always does, and logs text.
pub(super) fn init(is_direct: bool, is_report: bool) -> Result<(), Failure> {
    let is_terminal = io::stderr().is_terminal();
    let usual = if is_report || is_direct && is_terminal { "warn" } else { "info" };
    let is_set = |text: &String| !text.trim().is_empty();
    let common = || env::var(COMMON_VARIABLE).ok().filter(is_set);
    let filter = match env::var(VARIABLE) {
        Ok(text) if is_set(&text) => filter(&text)?,
        Err(VarError::NotUnicode(_)) => {
            let message = format!("environment variable `{VARIABLE}` is not valid UTF-8");
            return Err(Failure::configuration(message));
        }
        _ => common()
            .and_then(|text| EnvFilter::try_new(with_current_paths(&text)).ok())
            .unwrap_or_else(|| EnvFilter::new(usual)),
    };
    // As a directive of the filter, a longer target would beat it: `lapin::channel=trace`.
    let heard = filter_fn(|metadata| !SILENT.iter().any(|it| metadata.target().starts_with(it)));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        // It would report a line that cannot be written to the same place, and panic.
        .log_internal_errors(false);
    // A second start changes nothing and is not worth an error.
    drop(if is_terminal || is_report {
        let builder = if is_terminal { builder } else { builder.with_ansi(false) };
        builder.fmt_fields(EscapedFields).finish().with(heard).try_init()
    } else {
        let json = builder.with_ansi(false).json().flatten_event(true);
        json.map_event_format(|json| EscapedJson(WithHint(WithReleasedTarget(json))))
            .finish()
            .with(heard)
            .try_init()
    });
    Ok(())
}

fn filter(text: &str) -> Result<EnvFilter, Failure> {
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    for part in &parts {
        let wrong =
            || {
                Failure::configuration(format!(
                "environment variable `{VARIABLE}`: `{part}` is neither a level nor `TARGET=LEVEL`"
            ))
            .fix("use the level `off`, `error`, `warn`, `info`, `debug` or `trace`, for example \
                 `info,pgoutbox::relay=debug`")
            };
        let is_bare = !part.contains(['=', '[']) && !part.contains("::");
        if is_bare && part.parse::<LevelFilter>().is_err() && !CRATES.contains(part) {
            return Err(wrong());
        }
        part.parse::<Directive>().map_err(|error| wrong().cause(error))?;
    }
    EnvFilter::try_new(with_current_paths(&parts.join(","))).map_err(|error| {
        Failure::configuration(format!("invalid environment variable `{VARIABLE}`")).cause(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_for_is_heard_whatever_blanks_are_in_it() {
        for (text, heard) in [
            ("info", "info"),
            ("WARN, pgoutbox::relay=debug", "pgoutbox::relay=debug,warn"),
            ("rdkafka", "rdkafka=trace"),
            ("[span]=debug", "[span]=debug"),
        ] {
            assert_eq!(filter(text).unwrap().to_string(), heard);
        }
    }

    #[test]
    fn a_module_can_be_named_by_its_earlier_path() {
        let current = "pgoutbox::postgres::source::wal::guard=debug";
        for text in ["pgoutbox::postgres::wal::guard=debug", current] {
            assert_eq!(filter(text).unwrap().to_string(), current);
        }
    }

    #[test]
    fn what_would_mute_the_relay_is_an_error() {
        for (text, part) in [
            ("loud", "`loud`"),
            ("info,pgoutbox::relay=trce", "`pgoutbox::relay=trce`"),
            ("inf,pgoutbox=debug", "`inf`"),
            ("pgoutbox=debug,=", "`=`"),
        ] {
            let failure = filter(text).unwrap_err().to_string();
            assert!(failure.contains(VARIABLE) && failure.contains(part), "{failure}");
        }
    }
}
