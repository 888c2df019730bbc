//! `pgoutbox parked`: events that could not be delivered, and what becomes of them.
//!
//! They are read from the table. Whatever changes something is asked of the running relay: only it knows what
//! waits in memory, and it does it at once, without a restart.

mod wanted;
mod event;
mod request;
mod summary;

use std::collections::HashSet;
use std::io::{IsTerminal, stdout};
use std::process::ExitCode;

use clap::{Args, Subcommand};

use self::event::{block, details};
pub(super) use self::request::RelayLine;
use self::summary::BlockedKeys;
use self::wanted::{Chosen, ParkedWanted};
use super::screen::{Screen, StatusLine, note, print};
use super::{ConfigArgs, runtime, unwritable};
use crate::admin::parked::{ParkedTable, end_page};
use crate::config::Config;
use crate::outbox::Place;
use crate::primitives::advice::PARKED_LIST;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;
use crate::relay::control::{ParkedAnswer, ParkedRequest};
use crate::relay::parked::{Fate, ParkedFilter};
use crate::report::parked::ParkedLine;

/// Rows that are read at a time where all of them count.
const PAGE: usize = 1000;

/// What still wants an operator, or a broker.
const OPEN: [Fate; 3] = [Fate::Parked, Fate::Halted, Fate::Dead];

const EXAMPLES: &str = "\
An event that cannot be delivered is parked, together with later events that have the same ordering key.
The relay retries parked events automatically, with exponential backoff.

Examples:
  pgoutbox parked list -c orders.yaml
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

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ParkedArgs {
    #[command(subcommand)]
    what: ParkedCommand,
}

#[derive(Debug, Subcommand)]
enum ParkedCommand {
    /// List parked events and their causes.
    ///
    /// On a terminal, prints a table with one row per blocked ordering key. Lists individual events, oldest first,
    /// if the output is redirected or with --events, --id, --key, --after, --skipped or --json.
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Show one parked event: its row, the cause and the fix.
    #[command(after_help = SHOW_EXAMPLES)]
    Show(ParkedShowArgs),
    /// Retry parked events now, ignoring backoff.
    ///
    /// Skipped and dead-lettered events are retried only when selected with --id.
    #[command(after_help = RETRY_EXAMPLES)]
    Retry(RetryArgs),
    /// Skip parked events, so that later events with the same ordering key are delivered.
    ///
    /// Skipped events stay in `pgoutbox.parked` with the user and the reason. Select events with --id or --cause.
    /// --table, --key and --to also skip deliverable events that are waiting behind a rejected one, so use --dry-run first.
    #[command(after_help = SKIP_EXAMPLES)]
    Skip(SkipArgs),
}

#[derive(Debug, Args)]
struct RelayArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// URL of the relay's HTTP endpoint; overrides `http.listen`. Repeat it for several shards.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    url: Vec<String>,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    relay: RelayArgs,
    #[command(flatten)]
    wanted: ParkedWanted,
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
    chosen: Chosen,
    /// List the selected events without retrying them.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
struct SkipArgs {
    #[command(flatten)]
    relay: RelayArgs,
    #[command(flatten)]
    chosen: Chosen,
    /// Reason for skipping, stored with the events; required except with --dry-run.
    #[arg(long, value_name = "TEXT", required_unless_present = "dry_run")]
    reason: Option<String>,
    /// User name to store with the events [default: the operating system user]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// List the selected events without skipping them.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(ParkedArgs { what }: ParkedArgs) -> Result<ExitCode, Failure> {
    let relay = match &what {
        ParkedCommand::List(ListArgs { relay, .. })
        | ParkedCommand::Show(ParkedShowArgs { relay, .. })
        | ParkedCommand::Retry(RetryArgs { relay, .. })
        | ParkedCommand::Skip(SkipArgs { relay, .. }) => relay,
    };
    let config = relay.config.load()?;
    let line = RelayLine::new(&config, &relay.url);
    let outcome = runtime()?.block_on(async {
        match what {
            ParkedCommand::List(arguments) => list(&config, line, arguments).await,
            ParkedCommand::Show(arguments) => show(&config, line, arguments).await,
            ParkedCommand::Retry(arguments) => retry(&config, line, arguments).await,
            ParkedCommand::Skip(arguments) => skip(&config, line, arguments).await,
        }
    });
    outcome.map(|()| ExitCode::SUCCESS)
}

async fn list(
    config: &Config,
    line: Result<RelayLine, Failure>,
    arguments: ListArgs,
) -> Result<(), Failure> {
    let ListArgs { wanted, skipped, events, count, after, json, .. } = arguments;
    let table = open_table(config, line).await?;
    let filter = wanted.filter();
    let is_everything = filter.all && !skipped && after.is_none();
    let fates = if skipped { &[Fate::Skipped][..] } else { &OPEN };
    let nothing = if is_everything { "nothing is parked\n" } else { "no matching events\n" };
    let selects_events = !filter.ids.is_empty() || filter.key.is_some() || after.is_some();
    if stdout().is_terminal() && !(events || json || skipped || selects_events) {
        let keys = blocked_keys(&table, filter).await?;
        let shown = match keys.lines(count, Timestamp::now()) {
            Some(lines) => Screen::new(false).show(&lines),
            None => print(nothing),
        };
        return shown.map_err(unwritable);
    }
    // One more than is shown says whether there are more.
    let mut found = table.find(&filter, fates, after, count.saturating_add(1)).await?;
    if found.is_empty() && !json {
        return print(nothing).map_err(unwritable);
    }
    let is_whole = found.len() <= count;
    end_page(&mut found, count);
    print_events(&found, json)?;
    if let Some(last) = found.last().filter(|_| !is_whole) {
        note(&format!("more events follow; continue with --after {}", last.place()));
    }
    Ok(())
}

async fn show(
    config: &Config,
    line: Result<RelayLine, Failure>,
    ParkedShowArgs { id, table, json, .. }: ParkedShowArgs,
) -> Result<(), Failure> {
    let rows = open_table(config, line).await?.show(&id, table).await?;
    if rows.is_empty() {
        return Err(Failure::definite(format!("event `{id}` is not parked"))
            .fix(format!("list parked events: `{PARKED_LIST}`")));
    }
    let mut screen = Screen::new(false);
    for row in &rows {
        let shown = if json { print(&json_line(row)) } else { screen.show(&details(row)) };
        shown.map_err(unwritable)?;
    }
    Ok(())
}

async fn retry(
    config: &Config,
    line: Result<RelayLine, Failure>,
    RetryArgs { chosen, dry_run, yes, .. }: RetryArgs,
) -> Result<(), Failure> {
    if let Ok(line) = &line {
        line.warn_of_other_relay(yes || dry_run).await;
    }
    let filter = chosen.filter();
    // What was given up comes back only by its id.
    let fates = if filter.ids.is_empty() {
        vec![Fate::Parked, Fate::Halted]
    } else {
        vec![Fate::Parked, Fate::Halted, Fate::Dead, Fate::Skipped]
    };
    if dry_run {
        return preview(config, line, &filter, &fates, "would retry").await;
    }
    let answer = line?.ask(&ParkedRequest::Retry(filter)).await?;
    done(answer, "retrying")?;
    let look = format!("to check the result: `{PARKED_LIST}`");
    note(&look);
    Ok(())
}

async fn skip(
    config: &Config,
    line: Result<RelayLine, Failure>,
    SkipArgs { chosen, reason, by, dry_run, yes, .. }: SkipArgs,
) -> Result<(), Failure> {
    if let Ok(line) = &line {
        line.warn_of_other_relay(yes || dry_run).await;
    }
    let filter = chosen.filter();
    if dry_run {
        return preview(config, line, &filter, &OPEN, "would skip").await;
    }
    let reason = reason.unwrap_or_default();
    let by = by.unwrap_or_else(user);
    let answer = line?.ask(&ParkedRequest::Skip { filter, reason, by }).await?;
    done(answer, "skipped")?;
    if answer.in_doubt > 0 {
        note(&format!(
            "warning: {} may already have reached the broker, so consumers may receive {} despite the skip",
            counted(answer.in_doubt, "skipped event"),
            if answer.in_doubt == 1 { "it" } else { "them" },
        ));
    }
    Ok(())
}

/// Opens the table after asking the relay to store the events that it holds only in memory.
async fn open_table(
    config: &Config,
    line: Result<RelayLine, Failure>,
) -> Result<ParkedTable, Failure> {
    let refresh = async {
        let refreshed = match line {
            Ok(line) => line.ask(&ParkedRequest::Refresh).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = refreshed {
            note(&format!("events held only in the relay's memory may be missing: {failure}"));
        }
    };
    ParkedTable::open(config, refresh).await
}

async fn blocked_keys(
    table: &ParkedTable,
    mut filter: ParkedFilter,
) -> Result<BlockedKeys, Failure> {
    // Events that only wait have no code, so the cause selects whole keys.
    let mut keys = BlockedKeys::with_cause(filter.cause.take());
    let mut after = None;
    filter.all = true;
    loop {
        let found = table.find(&filter, &OPEN, after, PAGE).await?;
        after = found.last().filter(|_| found.len() >= PAGE).map(ParkedLine::place);
        found.into_iter().for_each(|event| keys.add(event));
        if after.is_none() {
            return Ok(keys);
        }
    }
}

/// Shows the first of the events that are meant, and counts all.
async fn preview(
    config: &Config,
    line: Result<RelayLine, Failure>,
    filter: &ParkedFilter,
    fates: &[Fate],
    what: &str,
) -> Result<(), Failure> {
    let table = open_table(config, line).await?;
    table.check_unambiguous(filter, fates).await?;
    let mut events = 0;
    let mut keys = HashSet::new();
    let mut after = None;
    loop {
        let found = table.find(filter, fates, after, PAGE).await?;
        if after.is_none() {
            print_events(found.get(..50).unwrap_or(&found), false)?;
        }
        events += found.len() as u64;
        keys.extend(found.iter().map(unit));
        after = found.last().map(ParkedLine::place);
        if found.len() < PAGE {
            break;
        }
    }
    done(ParkedAnswer { events, keys: keys.len() as u64, ..ParkedAnswer::default() }, what)
}

fn print_events(events: &[ParkedLine], json: bool) -> Result<(), Failure> {
    let mut screen = Screen::new(false);
    let tables: HashSet<_> = events.iter().map(|it| (&it.schema, &it.table)).collect();
    let mut fixes = HashSet::new();
    for event in events {
        let shown = if json {
            print(&json_line(event))
        } else {
            let mut lines = block(event, tables.len() > 1);
            let fix =
                event.fix.as_ref().filter(|it| event.fate != Fate::Skipped && fixes.insert(*it));
            lines.extend(fix.map(|fix| StatusLine::new("fix", fix)));
            screen.show(&lines)
        };
        shown.map_err(unwritable)?;
    }
    Ok(())
}

/// The last line of a command that was about some events; about none is a failure.
fn done(ParkedAnswer { events, keys, .. }: ParkedAnswer, what: &str) -> Result<(), Failure> {
    if events == 0 {
        return Err(Failure::definite(
            "no matching events are parked; an automatic retry may have delivered them",
        )
        .fix(format!("to see what is still parked: `{PARKED_LIST}`")));
    }
    let events = counted(events, "event");
    // The relay does not always know.
    let keys = if keys == 0 { String::new() } else { format!(" with {}", counted(keys, "key")) };
    let line = format!("{what}: {events}{keys}");
    Screen::new(false).show(&[StatusLine::whole(line)]).map_err(unwritable)
}

fn json_line(event: &impl serde::Serialize) -> String {
    // Nothing in it can fail: all keys are texts.
    serde_json::to_string(event).unwrap_or_default() + "\n"
}

/// Who has typed the command, as far as the system says.
pub(super) fn user() -> String {
    let names = ["SUDO_USER", "USER", "LOGNAME"].iter().filter_map(|name| std::env::var(name).ok());
    let name = names.into_iter().find(|name| !name.is_empty());
    // Containers and cron often set none of them.
    name.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()))
}

/// What waits together: the events of one key for one sink, or a single event without a key.
fn unit(event: &ParkedLine) -> [Option<String>; 5] {
    let ParkedLine { sink, schema, table, key, id, .. } = event;
    let alone = key.is_none().then(|| id.clone());
    [sink.clone(), Some(schema.clone()), Some(table.clone()), key.clone(), alone]
}
