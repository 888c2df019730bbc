//! An event that its destination has refused for good, on its way to where such events go.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::event::{Headers, RouteIndex, RoutedEvent};
use super::row::Row;
use super::target::{Names, Target};
use crate::config::{ConvertersConfig, TargetConfig};
use crate::primitives::failure::Failure;

/// The header that says where a dead letter should have gone.
pub const TARGET: &str = "pgoutbox-target";

/// The permanent rejection that a dead letter reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterCause {
    pub reason: String,
    pub code: Option<String>,
    pub attempts: u32,
}

impl DeadLetterCause {
    pub fn new(failure: &Failure, attempts: u32) -> Self {
        Self { reason: failure.to_string(), code: failure.peer_code().map(str::to_owned), attempts }
    }
}

/// `event` for the dead letter target `config`, with the same key and value, and what went wrong in headers.
///
/// `None` if the row gives no legal name for it.
pub(super) fn dead_letter(
    event: &RoutedEvent,
    config: &TargetConfig,
    names: &mut Names,
    cause: &DeadLetterCause,
) -> Option<RoutedEvent> {
    let row = Row::new(&event.event, &event.transaction);
    let target = Target::bind(config, &ConvertersConfig::default(), &event.event.shape)?;
    let destination = target.destination(&row, names).ok()?;
    let told = [
        ("pgoutbox-reason", Some(cause.reason.clone())),
        ("pgoutbox-code", cause.code.clone()),
        (TARGET, Some(event.destination.name().into_owned())),
        ("pgoutbox-lsn", Some(event.transaction.commit_lsn.to_string())),
        ("pgoutbox-attempts", Some(cause.attempts.to_string())),
    ];
    Some(RoutedEvent {
        destination,
        headers: with(&event.headers, &told),
        // The topic may have fewer of them.
        partition: None,
        // Its key has gone on without it.
        ordering_key: None,
        route: RouteIndex::DEAD_LETTER,
        ..event.clone()
    })
}

/// `headers` with these instead of any of the same name.
pub(super) fn with(headers: &Headers, more: &[(&str, Option<String>)]) -> Headers {
    let mut names = headers.names.to_vec();
    let mut values = headers.values.clone();
    values.retain(|(index, _)| {
        let name = headers.names.get(usize::from(*index));
        more.iter().all(|(more, _)| name.is_none_or(|name| **name != **more))
    });
    for (name, value) in more {
        // A byte numbers them: an event that has as many as can be keeps its own.
        if let (Ok(index), Some(value)) = (u8::try_from(names.len()), value) {
            names.push((*name).into());
            values.push((index, Some(Bytes::from(value.clone()))));
        }
    }
    Headers { names: Arc::from(names), values }
}
