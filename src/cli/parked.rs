//! Implements `pgoutbox parked`, which lists, shows, retries, skips and erases the events that
//! could not be delivered.
//!
//! Events are read from the parking table. A retry or skip is sent to the running relay instead,
//! because only the relay knows which events it holds in memory, and it applies the change
//! immediately, without a restart.
//!
//! Each subcommand receives its `relay_client` as a `Result`, which is an error if the relay has no
//! usable HTTP address. That error fails a retry or a skip, but not a command that only reads the
//! table.
//!
//! - `filter_args` has the options that select events.
//! - `event` formats one event, and `summary` the table with one row per blocked key.
//! - `request` sends a request to the running relay.

mod filter_args;
mod event;
mod request;
mod summary;

use std::collections::HashSet;
use std::io::{IsTerminal, stdout};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use pgoutbox_admin::parked::{ParkedTable, truncate_page};
use pgoutbox_admin::table_filter::require_known_table;
use pgoutbox_config::Config;
use pgoutbox_outbox::Place;
use pgoutbox_primitives::advice::PARKED_LIST;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::control::{ParkedAnswer, ParkedRequest};
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};
use pgoutbox_report::parked::ParkedEventSummary;

use self::event::{detail_lines, list_entry_lines};
use self::filter_args::{FilterArgs, RequiredFilterArgs};
pub(super) use self::request::RelayClient;
use self::summary::BlockedKeys;
use super::endpoint::{has_invalid_url, warn_of_database_url};
use super::prompt::print_warning;
use super::screen::{Screen, StatusLine, print, print_note};
use super::{ConfigArgs, output_failure, runtime};

/// How many events to read per query when all of them must be counted.
const PAGE_SIZE: usize = 1000;
/// How many events a dry run prints.
const MAX_PREVIEW_EVENTS: usize = 50;

/// The states of the events that still await a delivery or an operator's decision, which are all
/// but the skipped ones.
const UNRESOLVED_STATES: [ParkedState; 3] =
    [ParkedState::Parked, ParkedState::Halted, ParkedState::Dead];

const EXAMPLES: &str = "\
An event that cannot be delivered is parked, together with later events that have the same ordering key.
The relay retries parked events automatically, with exponential backoff.
Without a command, this is `parked list`.

Examples:
  pgoutbox parked -c orders.yaml
  pgoutbox parked show -c orders.yaml 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21
  pgoutbox parked retry -c orders.yaml --to refund
  pgoutbox parked skip -c orders.yaml --cause MSG_SIZE_TOO_LARGE --dry-run";

const LIST_EXAMPLES: &str = "\
Examples:
  pgoutbox parked list -c orders.yaml
  pgoutbox parked list -c orders.yaml --key order/ord-17
  pgoutbox parked list -c orders.yaml --skipped
  pgoutbox parked list -c orders.yaml --cause MSG_SIZE_TOO_LARGE --json | jq -r .id";

const SHOW_EXAMPLES: &str = "\
Examples:
  pgoutbox parked show -c orders.yaml 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21
  pgoutbox parked show -c orders.yaml 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21 --json | jq .columns";

const RETRY_EXAMPLES: &str = "\
Examples:
  pgoutbox parked retry -c orders.yaml --all
  pgoutbox parked retry -c orders.yaml --to refund --dry-run
  pgoutbox parked retry -c orders.yaml --id 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21";

const SKIP_EXAMPLES: &str = "\
Examples:
  pgoutbox parked skip -c orders.yaml --cause MSG_SIZE_TOO_LARGE --dry-run
  pgoutbox parked skip -c orders.yaml --id 5f0c2b7e-3a41-4a6e-9f0a-0d5b8f1c7e21 --reason 'test order'";

const ERASE_EXAMPLES: &str = "\
Examples:
  pgoutbox parked erase -c orders.yaml --key customer-17 --dry-run
  pgoutbox parked erase -c orders.yaml --key customer-17 --reason 'ticket 4711'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ParkedArgs {
    #[command(subcommand)]
    what: Option<ParkedCommand>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, Subcommand)]
enum ParkedCommand {
    /// List parked events and their causes.
    ///
    /// On a terminal, prints a table with one row per blocked ordering key. Lists individual
    /// events, oldest first, if the output is redirected or with --events, --id, --key,
    /// --after, --skipped or --json.
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Show one parked event: its row, the cause and the fix.
    #[command(after_help = SHOW_EXAMPLES)]
    Show(ParkedShowArgs),
    /// Retry parked events now, ignoring backoff.
    ///
    /// Dead events are retried only when selected with --id, and skipped events also need
    /// --skipped.
    #[command(after_help = RETRY_EXAMPLES)]
    Retry(RetryArgs),
    /// Skip parked events, so that later events with the same ordering key are delivered.
    ///
    /// Skipped events stay in `pgoutbox.parked` with the user and the reason. Select events with
    /// --id or --cause. --table, --key and --to also skip deliverable events that are waiting
    /// behind a rejected one, so use --dry-run first.
    #[command(after_help = SKIP_EXAMPLES)]
    Skip(SkipArgs),
    /// Skip parked events, and erase their stored keys and payloads.
    ///
    /// This cannot be undone, so use --dry-run first. It also erases dead events and those that
    /// are already skipped. Their IDs stay, so that no backfill or resend sends them. The outbox
    /// table is not changed.
    #[command(after_help = ERASE_EXAMPLES)]
    Erase(SkipArgs),
}

#[derive(Debug, Args)]
struct RelayArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// URL of the relay's HTTP endpoint; overrides `http.listen`. Repeat it for several shards.
    #[arg(long = "relay", alias = "url", value_name = "URL", value_delimiter = ',')]
    url: Vec<String>,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    relay: RelayArgs,
    #[command(flatten)]
    wanted: FilterArgs,
    /// List skipped events, with the user and the reason.
    #[arg(long)]
    skipped: bool,
    /// List individual events instead of one row per ordering key.
    #[arg(long)]
    events: bool,
    /// Maximum number of events or table rows to print.
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 50)]
    count: usize,
    /// Continue after this position, which is printed at the end of the previous page.
    #[arg(long, value_name = "POSITION")]
    after: Option<Place>,
    /// Print one line of JSON per event.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct ParkedShowArgs {
    #[command(flatten)]
    relay: RelayArgs,
    /// The event ID.
    #[arg(allow_hyphen_values = true)]
    id: String,
    /// Only events of this table (`schema.table`) or logical message prefix.
    #[arg(long, value_name = "TABLE", allow_hyphen_values = true)]
    #[arg(value_parser = super::table_name())]
    table: Option<String>,
    /// Print one line of JSON, without truncating values.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct RetryArgs {
    #[command(flatten)]
    relay: RelayArgs,
    #[command(flatten)]
    chosen: RequiredFilterArgs,
    /// With --id: undo the skip of these events, and deliver them out of order.
    #[arg(long, requires = "id", conflicts_with = "all")]
    skipped: bool,
    /// List the selected events without retrying them.
    #[arg(long)]
    dry_run: bool,
    /// Has no effect, because this command asks no question
    #[arg(long = "yes", hide = true)]
    _yes: bool,
}

#[derive(Debug, Args)]
struct SkipArgs {
    #[command(flatten)]
    relay: RelayArgs,
    #[command(flatten)]
    chosen: RequiredFilterArgs,
    /// Reason for skipping, stored with the events; required except with --dry-run.
    #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
    reason: Option<String>,
    /// User name to store with the events [default: the operating system user]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// List the selected events without changing them.
    #[arg(long)]
    dry_run: bool,
    /// Has no effect, because this command asks no question
    #[arg(long = "yes", hide = true)]
    _yes: bool,
}

impl ParkedCommand {
    /// Returns whether the command only reads the table, and so also works without the relay.
    fn is_read_only(&self) -> bool {
        match self {
            Self::List(_) | Self::Show(_) => true,
            Self::Retry(RetryArgs { dry_run, .. })
            | Self::Skip(SkipArgs { dry_run, .. })
            | Self::Erase(SkipArgs { dry_run, .. }) => *dry_run,
        }
    }

    /// Returns the value of `--table`.
    fn table(&self) -> Option<&str> {
        match self {
            Self::List(ListArgs { wanted, .. }) => wanted.table.as_deref(),
            Self::Show(ParkedShowArgs { table, .. }) => table.as_deref(),
            Self::Retry(RetryArgs { chosen, .. })
            | Self::Skip(SkipArgs { chosen, .. })
            | Self::Erase(SkipArgs { chosen, .. }) => chosen.wanted.table.as_deref(),
        }
    }
}

pub(super) fn run(arguments: ParkedArgs) -> Result<ExitCode, Failure> {
    let subcommand = arguments.what.unwrap_or(ParkedCommand::List(arguments.list));
    let relay = match &subcommand {
        ParkedCommand::List(ListArgs { relay, .. })
        | ParkedCommand::Show(ParkedShowArgs { relay, .. })
        | ParkedCommand::Retry(RetryArgs { relay, .. })
        | ParkedCommand::Skip(SkipArgs { relay, .. })
        | ParkedCommand::Erase(SkipArgs { relay, .. }) => relay,
    };
    let config = relay.config.load()?;
    let mut urls = relay.url.as_slice();
    if subcommand.is_read_only() && has_invalid_url(urls) {
        warn_of_database_url(urls, &config, /* skips_countdown */ true);
        urls = &[];
    }
    let relay_client = RelayClient::new(&config, urls);
    let outcome = runtime()?.block_on(async {
        if let Some(name) = subcommand.table() {
            let refresh = store_held_events(relay_client.clone());
            Box::pin(require_known_table(&config, name, refresh)).await?;
        }
        match subcommand {
            ParkedCommand::List(arguments) => list(&config, relay_client, arguments).await,
            ParkedCommand::Show(arguments) => show(&config, relay_client, arguments).await,
            ParkedCommand::Retry(arguments) => retry(&config, relay_client, arguments).await,
            ParkedCommand::Skip(arguments) => {
                skip(&config, relay_client, arguments, /* erase */ false).await
            }
            ParkedCommand::Erase(arguments) => {
                skip(&config, relay_client, arguments, /* erase */ true).await
            }
        }
    });
    outcome.map(|()| ExitCode::SUCCESS)
}

async fn list(
    config: &Config,
    relay_client: Result<RelayClient, Failure>,
    arguments: ListArgs,
) -> Result<(), Failure> {
    let ListArgs { wanted: filter_args, skipped, events: lists_events, count, after, json, .. } =
        arguments;
    let table = open_table(config, relay_client).await?;
    let filter = filter_args.into_filter();
    // `filter.all` is set if no option such as `--id` or `--key` was given.
    let is_unfiltered = filter.all && !skipped && after.is_none();
    let states = if skipped { &[ParkedState::Skipped][..] } else { &UNRESOLVED_STATES };
    let empty_message = if is_unfiltered { "nothing is parked\n" } else { "no matching events\n" };

    // A terminal gets a summary by ordering key, unless an option calls for individual events.
    let selects_events = !filter.ids.is_empty() || filter.key.is_some() || after.is_some();
    if stdout().is_terminal() && !(lists_events || json || skipped || selects_events) {
        let keys = blocked_keys(&table, filter).await?;
        let shown = match keys.lines(count, Timestamp::now()) {
            Some(lines) => Screen::scrolling().show(&lines),
            None => print(empty_message),
        };
        return shown.map_err(output_failure);
    }

    // Read one extra event to learn whether another page follows.
    let mut found = table.find(&filter, states, after, count.saturating_add(1)).await?;
    if found.is_empty() && !json {
        return print(empty_message).map_err(output_failure);
    }
    let has_more = found.len() > count;
    // Cut the page to `count` events. Events of different shards can have the same place, and the
    // next page starts after the last event's place, so `truncate_page` keeps all events with
    // that place, even beyond `count`.
    truncate_page(&mut found, count);
    print_events(&found, json)?;
    if has_more && let Some(last) = found.last() {
        print_note(&format!("more events follow; continue with --after {}", last.place()));
    }
    Ok(())
}

async fn show(
    config: &Config,
    relay_client: Result<RelayClient, Failure>,
    ParkedShowArgs { id, table, json, .. }: ParkedShowArgs,
) -> Result<(), Failure> {
    let rows = open_table(config, relay_client).await?.show(&id, table).await?;
    if rows.is_empty() {
        return Err(Failure::definite(format!("event `{id}` is not parked"))
            .fix(format!("list parked events: `{PARKED_LIST}`")));
    }
    let mut screen = Screen::scrolling();
    for row in &rows {
        let shown = if json { print(&json_line(row)) } else { screen.show(&detail_lines(row)) };
        shown.map_err(output_failure)?;
    }
    Ok(())
}

async fn retry(
    config: &Config,
    relay_client: Result<RelayClient, Failure>,
    RetryArgs { chosen: selection, skipped, dry_run, .. }: RetryArgs,
) -> Result<(), Failure> {
    let filter = ParkedFilter { revives_skipped: skipped, ..selection.into_filter() };
    if dry_run {
        let table = open_table(config, relay_client).await?;
        if !filter.ids.is_empty() {
            let selected = table.find(&filter, &ParkedState::ALL, None, PAGE_SIZE).await?;
            filter.refuse_retry_of_skipped(selected.iter().map(ParkedEventSummary::as_selected))?;
        }
        let totals = preview(&table, &filter, filter.retried_states()).await?;
        return print_totals(totals, "would retry");
    }

    let answer = relay_client?.send_request(&ParkedRequest::Retry(filter)).await?;
    print_totals(answer, "retrying")?;
    let hint = format!("to check the result: `{PARKED_LIST}`");
    print_note(&hint);
    Ok(())
}

/// Runs `parked skip`, or `parked erase` if `erase` is set.
async fn skip(
    config: &Config,
    relay_client: Result<RelayClient, Failure>,
    SkipArgs { chosen: selection, reason, by, dry_run, .. }: SkipArgs,
    erase: bool,
) -> Result<(), Failure> {
    let filter = selection.into_filter();
    if dry_run {
        let table = open_table(config, relay_client).await?;
        return if erase {
            print_erased_totals(preview(&table, &filter, &ParkedState::ALL).await?, "would erase")
        } else {
            print_totals(preview(&table, &filter, &UNRESOLVED_STATES).await?, "would skip")
        };
    }

    let reason = reason.unwrap_or_default();
    let by = by.unwrap_or_else(current_user_name);
    let request = ParkedRequest::Skip { filter, reason, by, erase };
    let answer = relay_client?.send_request(&request).await?;
    if erase {
        print_erased_totals(answer, "erased")?;
        print_note("the outbox table and the brokers keep their own copies of the data");
    } else {
        print_totals(answer, "skipped")?;
    }
    if answer.in_doubt > 0 {
        print_warning(&format!(
            "{} may already have reached the broker, so consumers may receive {} despite the skip",
            counted(answer.in_doubt, "skipped event"),
            if answer.in_doubt == 1 { "it" } else { "them" },
        ));
    }
    Ok(())
}

/// Opens the table after asking the relay to store the events that it holds only in memory.
async fn open_table(
    config: &Config,
    relay_client: Result<RelayClient, Failure>,
) -> Result<ParkedTable, Failure> {
    ParkedTable::open(config, store_held_events(relay_client)).await
}

async fn store_held_events(relay_client: Result<RelayClient, Failure>) {
    let refreshed = match relay_client {
        Ok(relay_client) => relay_client.send_request(&ParkedRequest::Refresh).await,
        Err(failure) => Err(failure),
    };
    if let Err(failure) = refreshed {
        print_note(&format!("events held only in the relay's memory may be missing: {failure}"));
    }
}

/// Reads all unresolved events that match the filter, and groups them by ordering key.
async fn blocked_keys(
    table: &ParkedTable,
    mut filter: ParkedFilter,
) -> Result<BlockedKeys, Failure> {
    // `--cause` is applied to whole keys after grouping. In the query, it would omit the events
    // that only wait behind a rejected one, because those have no error code.
    let mut keys = BlockedKeys::with_cause(filter.cause.take());
    let mut after = None;
    // A filter without conditions selects nothing unless `all` is set, and `--cause` may have been
    // the only condition. Any other conditions still apply.
    filter.all = true;
    loop {
        let found = table.find(&filter, &UNRESOLVED_STATES, after, PAGE_SIZE).await?;
        let is_last_page = found.len() < PAGE_SIZE;
        after = found.last().map(ParkedEventSummary::place);
        for event in found {
            keys.add(event);
        }
        if is_last_page {
            return Ok(keys);
        }
    }
}

/// Carries out a dry run. It prints the first selected events, and returns the totals. Erased
/// events are left out, because no command changes them.
async fn preview(
    table: &ParkedTable,
    filter: &ParkedFilter,
    states: &[ParkedState],
) -> Result<ParkedAnswer, Failure> {
    // Fail, as the real command would, if an `--id` matches events of several outbox tables.
    table.check_unambiguous(filter, states).await?;

    let mut events = 0;
    let mut keys = HashSet::new();
    let mut after = None;
    loop {
        let mut found = table.find(filter, states, after, PAGE_SIZE).await?;
        let is_last_page = found.len() < PAGE_SIZE;
        after = found.last().map(ParkedEventSummary::place);
        found.retain(|event| !event.is_erased);
        if events == 0 {
            let json = false;
            print_events(found.get(..MAX_PREVIEW_EVENTS).unwrap_or(&found), json)?;
        }
        events += found.len() as u64;
        keys.extend(found.iter().map(queue_identity));
        if is_last_page {
            return Ok(ParkedAnswer { events, keys: keys.len() as u64, ..ParkedAnswer::default() });
        }
    }
}

/// Prints each event as a line of JSON or a block of text. The text shows each distinct fix only
/// once.
fn print_events(events: &[ParkedEventSummary], json: bool) -> Result<(), Failure> {
    let mut screen = Screen::scrolling();
    let tables: HashSet<_> = events.iter().map(|it| (&it.schema, &it.table)).collect();
    let has_several_tables = tables.len() > 1;
    let mut printed_fixes = HashSet::new();
    for event in events {
        let shown = if json {
            print(&json_line(event))
        } else {
            let mut lines = list_entry_lines(event, has_several_tables);
            // A skipped event needs no fix.
            let is_unresolved = event.state != ParkedState::Skipped;
            if let Some(fix) = &event.fix
                && is_unresolved
                && printed_fixes.insert(fix)
            {
                lines.push(StatusLine::new("fix", fix));
            }
            screen.show(&lines)
        };
        shown.map_err(output_failure)?;
    }
    Ok(())
}

/// Prints a command's last line, such as "skipped: 3 events with 2 keys". Fails if no event was
/// selected.
fn print_totals(
    ParkedAnswer { events, keys, .. }: ParkedAnswer,
    action: &str,
) -> Result<(), Failure> {
    if events == 0 {
        return Err(Failure::definite(
            "no matching events are parked; they may have been skipped already, or delivered by an automatic retry, \
             and a dead event is retried only if `--id` selects it",
        )
        .fix(format!(
            "to see what is still parked: `{PARKED_LIST}`; to see what was skipped: `{PARKED_LIST} --skipped`"
        )));
    }
    let events = counted(events, "event");
    // Zero means that the relay does not know the number of keys.
    let keys = if keys == 0 { String::new() } else { format!(" with {}", counted(keys, "key")) };
    let line = format!("{action}: {events}{keys}");
    Screen::scrolling().show(&[StatusLine::unlabeled(line)]).map_err(output_failure)
}

/// Like [`print_totals`], with the error that fits an erasure.
fn print_erased_totals(totals: ParkedAnswer, action: &str) -> Result<(), Failure> {
    if totals.events == 0 {
        return Err(Failure::definite(
            "no matching events are stored; they may have been erased already, or delivered",
        )
        .fix(format!("to see what is stored: `{PARKED_LIST}` and `{PARKED_LIST} --skipped`")));
    }
    print_totals(totals, action)
}

fn json_line(event: &impl serde::Serialize) -> String {
    // Serialization cannot fail, because all map keys are strings.
    serde_json::to_string(event).unwrap_or_default() + "\n"
}

/// Returns the name of the operating system user who ran the command, or else their numeric ID.
pub(super) fn current_user_name() -> String {
    let names = ["SUDO_USER", "USER", "LOGNAME"].iter().filter_map(|name| std::env::var(name).ok());
    let name = names.into_iter().find(|name| !name.is_empty());
    // Containers and cron often set none of these variables.
    name.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()))
}

/// Identifies the parked events that wait behind one another, as `[sink, schema, table, ordering
/// key, event ID]`. The ID is set only for an event without an ordering key, because such an event
/// waits alone.
type QueueIdentity = [Option<String>; 5];

fn queue_identity(event: &ParkedEventSummary) -> QueueIdentity {
    let ParkedEventSummary { sink, schema, table, key, id, .. } = event;
    let id_if_keyless = event.is_keyless().then(|| id.clone());
    [sink.clone(), Some(schema.clone()), Some(table.clone()), key.clone(), id_if_keyless]
}
