//! `pgoutbox recover`: from a slot that is lost, gone or not the relay's own to events that flow again.
//!
//! It changes one row: the next session of the relay begins with the tables, with what is not known to be published, and
//! makes its slot where they end. So a relay that runs or is halted goes on by itself, and a crash costs nothing.

use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;

use super::init::administrator;
use super::screen::print;
use super::{ConfigArgs, runtime, unwritable, with_file};
use crate::check::{suitable_server, with_file as fix_with_file, wrong_kind};
use crate::config::{Config, Secret, SourceMode};
use crate::failure::{Class, Failure};
use crate::postgres::{Settings, SqlSession, connect};
use crate::replication::marker::{self, Marker, Published, StateFormat, TableState, Unsent};
use crate::replication::publication;
use crate::replication::rows::Rows;
use crate::replication::slot::{self, Holder};
use crate::source::table::Recovery;

const EXAMPLES: &str = "\
Use this when the slot was invalidated, dropped, replaced or lost in a failover. The command records a recovery
request. The relay then backfills the rows that are not known to be published, in insertion order, and resumes on
a new slot. Some events may be delivered twice. Deleted rows and logical messages cannot be recovered.

Recovery starts only after this command: immediately on a running relay, within a minute on a halted relay,
and otherwise at the next `pgoutbox run`.

Examples:
  pgoutbox recover -c orders.yaml --dry-run    # count the rows to backfill
  pgoutbox recover -c orders.yaml
  pgoutbox recover -c orders.yaml --skip       # skip unpublished rows and send only new events";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Connect with this administrator URL instead of the relay's role
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    url: Option<Secret>,
    /// Backfill all rows not visible in this `pg_snapshot`, instead of those not known to be published
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "skip")]
    from: Option<String>,
    /// Skip the backfill and treat all existing rows as sent
    #[arg(long)]
    skip: bool,
    /// Exclude the event with this ID; can be repeated
    #[arg(long, value_name = "ID")]
    without: Vec<String>,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(arguments: RecoverArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let done = runtime()?.block_on(arguments.recover(&config));
    done.map(|()| ExitCode::SUCCESS).map_err(|failure| with_file(failure, &config))
}

const SNAPSHOT: &str = "SELECT coalesce($1::text::pg_snapshot, pg_current_snapshot())::text";

const END: &str = "SELECT pg_terminate_backend($1)";

impl RecoverArgs {
    async fn recover(&self, config: &Config) -> Result<(), Failure> {
        let settings = Settings::of(config)?;
        let admin = administrator(&settings, self.url.as_ref())?;
        let session = &connect(&admin, "pgoutbox recover").await?;
        let server = suitable_server(session, &admin, config.source.mode).await?;
        if server.class == Class::Transient {
            return Err(server.failure());
        }
        let (name, marker) = relay_marker(session, config).await?;
        let server = marker::server(session).await?;
        let is_known = marker.system_identifier == server.system_identifier
            || marker.home.is_some() && marker.home == server.home;
        if marker.polls && is_known && self.without.is_empty() {
            let what = "a backfill is already pending or in progress; the relay creates its slot \
                 afterwards";
            return say(&[("exists", what.to_owned())]);
        }
        let slot = slot::describe(session, name).await?;
        if let Some(failure) =
            slot.as_ref().and_then(|slot| wrong_kind(name, slot, &settings.dbname))
        {
            return Err(failure);
        }
        let holder = own_reader(name, slot.and_then(|slot| slot.holder))?;
        // What was published by another server says nothing about the rows of this one.
        let published = marker.published.clone().filter(|_| is_known);
        let from = match &published {
            _ if self.skip || self.from.is_some() => {
                let row = session.query_one("reading a snapshot", SNAPSHOT, &[&self.from]).await?;
                Some(row.get(0))
            }
            published => published.as_ref().map(|published| published.snapshot.clone()),
        };
        let published = from.clone().zip(published).map(|(snapshot, known)| {
            // Only of the stored one it is known when it was taken.
            let at =
                if snapshot == known.snapshot { known.at } else { format!("snapshot {snapshot}") };
            Published { snapshot, at, of: known.of }
        });
        let counted = Marker { published, ..marker };
        let unsent = Unsent::count(session, &config.source, Some(&counted)).await?;
        let mut lines = vec![("send", unsent.to_string())];
        lines.extend(unsent.lost().map(|lost| ("lost", lost)));
        lines.push(("create", format!("slot {name}, after the backfill")));
        if self.dry_run {
            return say(&lines);
        }
        let only = self.wanted(session, config).await?;
        let recovery = Recovery { from, is_copy: !is_known, only };
        recovery.write(session, name).await?;
        lines.push(match holder {
            // It looks at its marker whenever it connects.
            Some(Holder { pid, .. }) => {
                session.query("forcing the relay to reconnect", END, &[&pid]).await?;
                ("next", "the running relay starts the recovery now".to_owned())
            }
            None => {
                let run = fix_with_file("`pgoutbox run`", config.file.as_deref());
                (
                    "next",
                    format!(
                        "a halted relay starts the recovery within a minute; if the relay is \
                     stopped, start it: {run}"
                    ),
                )
            }
        });
        say(&lines)
    }

    /// Conditions that leave out what is not wanted, by the tables' names in SQL.
    async fn wanted(
        &self,
        session: &SqlSession,
        config: &Config,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let mut wanted = BTreeMap::new();
        for table in publication::tables(session, &config.source).await? {
            let rows = Rows::describe(session, &config.source, &table).await?;
            let others: Vec<_> = self.without.iter().map(|id| rows.other_than(id)).collect();
            if !others.is_empty() {
                wanted.insert(rows.table.sql(), others.join(" AND "));
            }
        }
        Ok(wanted)
    }
}

/// The relay's name in `pgoutbox.relay`, and what that says.
async fn relay_marker<'a>(
    session: &SqlSession,
    config: &'a Config,
) -> Result<(&'a str, Marker), Failure> {
    let name = match (&config.source.slot, config.source.mode) {
        (Some(name), SourceMode::Wal) => name,
        (_, SourceMode::Table) => {
            return Err(Failure::definite("nothing to recover: a polling relay has no slot"));
        }
        (None, _) => {
            return Err(Failure::definite(
                "nothing to recover: without `slot`, the relay uses a temporary slot",
            ));
        }
    };
    StateFormat::require_current(session, name).await?;
    let states = marker::table_states(session).await?;
    let is_ready = states.iter().all(|(_, state)| *state == TableState::Ready);
    match marker::read(session, name).await?.filter(|_| is_ready) {
        Some(marker) => Ok((name, marker)),
        None => {
            let message = format!("`pgoutbox.relay` has no relay with slot `{name}`");
            Err(Failure::fixable(message).fix("`pgoutbox init`"))
        }
    }
}

/// The process that holds the slot for a relay; fails if it is anybody else's.
fn own_reader(name: &str, holder: Option<Holder>) -> Result<Option<Holder>, Failure> {
    let Some(holder) = holder else { return Ok(None) };
    let application = holder.application_name.as_deref().unwrap_or("no application name");
    if application.starts_with("pgoutbox:") {
        return Ok(Some(holder));
    }
    let message = format!("slot `{name}` is in use by pid {} ({application})", holder.pid);
    Err(Failure::fixable(message).fix("stop that process first"))
}

fn say(lines: &[(&str, String)]) -> Result<(), Failure> {
    let lines: String = lines.iter().map(|(verb, what)| format!("{verb:8} {what}\n")).collect();
    print(&lines).map_err(unwritable)
}
