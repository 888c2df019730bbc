//! Defines the options that select events for the `parked` commands, and converts them to a
//! [`ParkedFilter`].
//!
//! An event must match every given option. Without any, `list` shows all events. The other commands
//! change events, so they require at least one option, or an explicit `--all`.

use clap::{ArgGroup, Args};
use pgoutbox_relay::parked::ParkedFilter;

/// Selects the parked events to list. An event must match every option, and without options, all
/// events are listed.
#[derive(Clone, Debug, Args)]
pub(super) struct FilterArgs {
    /// Only the event with this ID; can be repeated.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    id: Vec<String>,
    /// Only events of this table (`schema.table`) or logical message prefix.
    #[arg(long, value_name = "TABLE", allow_hyphen_values = true)]
    #[arg(value_parser = crate::cli::table_name())]
    pub(super) table: Option<String>,
    /// Only events with this aggregate ID, or this ordering key as shown by `list`.
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Only events for this sink, topic, exchange or routing key.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Only events rejected with this error code, as shown by `list`.
    #[arg(long, value_name = "CODE")]
    cause: Option<String>,
}

impl FilterArgs {
    pub(super) fn into_filter(self) -> ParkedFilter {
        let Self { id: ids, table, key, to, cause } = self;
        // A `ParkedFilter` without conditions selects nothing unless `all` is set.
        let all = ids.is_empty() && [&table, &key, &to, &cause].iter().all(|it| it.is_none());
        ParkedFilter { ids, key, to, cause, table, all, ..ParkedFilter::default() }
    }
}

/// Selects the parked events for `retry`, `skip` and `erase`. These commands change events, so they
/// require a filter or `--all`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("chosen")
    .args(["id", "table", "key", "to", "cause", "all"])
    .required(true)
    .multiple(true))]
pub(super) struct RequiredFilterArgs {
    #[command(flatten)]
    pub(super) wanted: FilterArgs,
    /// Select all parked events.
    #[arg(long, conflicts_with_all = ["id", "table", "key", "to", "cause"])]
    all: bool,
}

impl RequiredFilterArgs {
    pub(super) fn into_filter(self) -> ParkedFilter {
        ParkedFilter { all: self.all, ..self.wanted.into_filter() }
    }
}
