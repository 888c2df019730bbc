//! Defines the options, such as `--to-topic`, that *redirect* a resend from the routed destinations
//! to another one.

use clap::{ArgGroup, Args};

/// The heading of these options in `--help`.
const HEADING: &str = "Redirecting (these options do not select events)";

// A redirect requires the argument group `wanted` of `resend`, which has the options that select
// events.
#[derive(Debug, Default, Args)]
#[command(group = ArgGroup::new("redirect").args(["to_topic", "to_exchange"]).requires("wanted"))]
pub(super) struct RedirectArgs {
    /// Send the selected events, and no others, to this topic, queue, subject or path instead of
    /// their routed one
    #[arg(long, value_name = "TOPIC", visible_aliases = ["to-queue", "to-subject", "to-path"], help_heading = HEADING)]
    pub(super) to_topic: Option<String>,
    /// Send the selected events, and no others, to this exchange instead of their routed one
    #[arg(long, value_name = "EXCHANGE", help_heading = HEADING)]
    pub(super) to_exchange: Option<String>,
    /// With --to-exchange: override each event's routing key
    #[arg(long, value_name = "KEY", requires = "to_exchange", help_heading = HEADING)]
    pub(super) routing_key: Option<String>,
}
