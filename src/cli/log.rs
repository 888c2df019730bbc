//! Sets up the process's logging on standard error, as text on a terminal and as JSON lines
//! otherwise.
//!
//! Logs must never contain payloads or secrets, so the libraries that would log them are silenced
//! at every level.

mod escaped;
mod plain;

use std::env::{self, VarError};
use std::io::{self, IsTerminal};

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::stderr::Stderr;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{Directive, LevelFilter, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::escaped::{EscapedFields, EscapedJson};

/// The environment variable with the log filter, such as `info,pgoutbox::relay=debug`. An invalid
/// value is an error.
const FILTER_VARIABLE: &str = "PGOUTBOX_LOG";

/// This is used if `PGOUTBOX_LOG` is not set. It may be meant for other programs, so an invalid
/// value is ignored.
const FALLBACK_FILTER_VARIABLE: &str = "RUST_LOG";

/// The crates that a filter may name as a bare word, without a level or `::`. Any other word that
/// is not a level is rejected. It is most likely a misspelled level, and `EnvFilter` would take it
/// for a crate and log nothing else.
const KNOWN_CRATES: &[&str] = &["pgoutbox", "rdkafka", "tokio_postgres", "rustls", "hyper"];

/// The prefixes of the targets that are never logged, whatever the filter says. These libraries
/// return their problems as errors, and their logs can leak data:
///
/// - lapin logs returned messages with their payloads, and the login at `trace`.
/// - The NATS and Cassandra clients can also log payloads or logins.
/// - The AWS SDK logs tokens, and reqwest logs URLs.
/// - tokio-postgres logs the parameters of statements, and the notices of triggers.
const SILENCED_TARGETS: [&str; 6] =
    ["lapin", "async_nats", "scylla", "aws_", "reqwest", "tokio_postgres"];

/// Installs the global subscriber. Fails if `PGOUTBOX_LOG` is invalid.
///
/// The default level is `info`, but `warn` where a person reads the command's own output instead:
/// for a trial on a terminal, and for the text report of `pgoutbox check`. The latter also logs as
/// text without a terminal.
pub(super) fn init(is_trial: bool, prints_check_report: bool) -> Result<(), Failure> {
    let is_terminal = io::stderr().is_terminal();
    let default_level = if prints_check_report {
        // The report states librdkafka's errors with their fixes, but not its warnings about a
        // configured property.
        "warn,rdkafka=off,rdkafka[{is_about_config}]=warn"
    } else if is_trial && is_terminal {
        "warn"
    } else {
        "info"
    };
    let is_set = |text: &String| !text.trim().is_empty();
    let fallback_filter = || env::var(FALLBACK_FILTER_VARIABLE).ok().filter(is_set);
    let filter = match env::var(FILTER_VARIABLE) {
        Ok(text) if is_set(&text) => parse_filter(&text)?,
        Err(VarError::NotUnicode(_)) => {
            let message = format!("environment variable `{FILTER_VARIABLE}` is not valid UTF-8");
            return Err(Failure::configuration(message));
        }
        _ => fallback_filter()
            .and_then(|text| EnvFilter::try_new(text).ok())
            .unwrap_or_else(|| EnvFilter::new(default_level)),
    };

    // Adding `lapin=off` to the filter would not be enough, because a user's more specific
    // `lapin::channel=trace` would override it. A separate layer cannot be overridden.
    let silencing_layer = filter_fn(|metadata| {
        !SILENCED_TARGETS.iter().any(|prefix| metadata.target().starts_with(prefix))
    });
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Stderr)
        // Otherwise a failed write to standard error would be reported on standard error, which
        // panics.
        .log_internal_errors(false);
    let installation = if is_terminal || prints_check_report {
        let builder = if is_terminal { builder } else { builder.with_ansi(false) };
        // `EscapedFields` escapes unprintable characters, so that logged text cannot control the
        // terminal.
        builder.fmt_fields(EscapedFields).finish().with(silencing_layer).try_init()
    } else {
        let json = builder.with_ansi(false).json().flatten_event(true);
        json.map_event_format(EscapedJson).finish().with(silencing_layer).try_init()
    };
    // This fails only if a subscriber is already installed, which is harmless.
    drop(installation);
    Ok(())
}

/// Parses the value of `PGOUTBOX_LOG`.
fn parse_filter(text: &str) -> Result<EnvFilter, Failure> {
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect();
    for part in &parts {
        let invalid_directive = || {
            Failure::configuration(format!(
                "environment variable `{FILTER_VARIABLE}`: `{part}` is neither a level nor `TARGET=LEVEL`"
            ))
            .fix("use the level `off`, `error`, `warn`, `info`, `debug` or `trace`, for example \
                 `info,pgoutbox::relay=debug`")
        };
        let is_bare = !part.contains(['=', '[']) && !part.contains("::");
        if is_bare && part.parse::<LevelFilter>().is_err() && !KNOWN_CRATES.contains(part) {
            return Err(invalid_directive());
        }
        part.parse::<Directive>().map_err(|error| invalid_directive().cause(error))?;
    }
    EnvFilter::try_new(parts.join(",")).map_err(|error| {
        Failure::configuration(format!("invalid environment variable `{FILTER_VARIABLE}`"))
            .cause(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_filter_is_accepted_with_or_without_spaces() {
        for (text, expected) in [
            ("info", "info"),
            ("WARN, pgoutbox::relay=debug", "pgoutbox::relay=debug,warn"),
            ("rdkafka", "rdkafka=trace"),
            ("[span]=debug", "[span]=debug"),
        ] {
            assert_eq!(parse_filter(text).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn an_invalid_directive_is_rejected_and_named() {
        for (text, part) in [
            ("loud", "`loud`"),
            ("info,pgoutbox::relay=trce", "`pgoutbox::relay=trce`"),
            ("inf,pgoutbox=debug", "`inf`"),
            ("pgoutbox=debug,=", "`=`"),
        ] {
            let failure = parse_filter(text).unwrap_err().to_string();
            assert!(failure.contains(FILTER_VARIABLE) && failure.contains(part), "{failure}");
        }
    }
}
