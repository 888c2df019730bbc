//! `pgoutbox drop`: removes what `init` created for a relay. The outbox table is the application's, and stays.
//!
//! Everything goes in one transaction. A slot that was dropped does not come back with a ROLLBACK, so it is the
//! last to go: if anything fails, all is as it was.

use std::process::ExitCode;

use clap::Args;

use crate::postgres::teardown::leaving::{Leaving};
use crate::postgres::teardown::steps::{DropStep};
use super::init::administrator;
use super::screen::print;
use super::{ConfigArgs, runtime, unwritable, with_file};
use crate::config::{Config, Secret};
use crate::postgres::client::{Settings, connect};
use crate::postgres::preflight::suitable_server;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::shell;

const EXAMPLES: &str = "\
Removes the replication slot, the relay state and the parked events. The publication is removed if `init` created
it and no other slot may use it; the `pgoutbox` schema is removed with the last relay. The outbox table is kept.

Without --force, fails if the slot is in use or events are undelivered. Safe to run more than once.

Examples:
  pgoutbox drop -c orders.yaml --url postgres://postgres@db/shop --dry-run
  pgoutbox drop -c orders.yaml --url postgres://postgres@db/shop
  pgoutbox drop -c orders.yaml --slot old_orders    # remove another relay from the same database";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct DropArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Connect with this administrator URL; the relay's role may lack the required privileges
    #[arg(long, value_name = "ADMIN", value_parser = |url: &str| Ok::<_, String>(Secret::new(url)))]
    url: Option<Secret>,
    /// Remove the relay with this slot from the configured database, instead of the configured relay
    #[arg(long, value_name = "NAME")]
    slot: Option<String>,
    /// Terminate the connection that uses the slot and discard undelivered events
    #[arg(long)]
    force: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(arguments: DropArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let done = runtime()?.block_on(arguments.drop(&config));
    done.map(|()| ExitCode::SUCCESS).map_err(|failure| with_file(failure, &config))
}

impl DropArgs {
    async fn drop(&self, config: &Config) -> Result<(), Failure> {
        let settings = Settings::of(config)?;
        let admin = administrator(&settings, self.url.as_ref())?;
        let session = &connect(&admin, "pgoutbox drop").await?;
        let server = suitable_server(session, &admin, config.source.mode).await?;
        // Only a standby is in the way: a server that can no longer serve a relay is to be cleaned up too.
        if server.class == Class::Transient {
            return Err(server.failure());
        }
        let leaving = Leaving::find(session, &config.source, self.slot.as_deref()).await?;
        let refused = match self.force {
            true => None,
            false => leaving.refusal(session).await?,
        };
        let steps = leaving.steps(session).await?;
        if self.dry_run {
            show(&steps, DropStep::planned)?;
        }
        if let Some(failure) = refused {
            let fix = failure.known_fix().unwrap_or_default();
            let fix = format!("{fix} `{}`", self.typed(&["--force"]));
            return Err(failure.fix(fix));
        }
        if self.dry_run {
            return Ok(());
        }
        let sql: String = steps.iter().filter_map(DropStep::statement).collect();
        let done = session
            .batch("dropping the relay's database objects", &format!("BEGIN; {sql}COMMIT"))
            .await;
        done.map_err(|failure| self.explained(failure))?;
        show(&steps, DropStep::done)
    }

    /// A lack of privileges has one fix that always works.
    fn explained(&self, failure: Failure) -> Failure {
        if failure.peer_code() != Some("42501") {
            return failure;
        }
        failure.fix(match self.url {
            None => format!(
                "nothing was dropped; retry as an administrator: `{}`",
                self.typed(&["--url", "ADMIN"])
            ),
            Some(_) => "nothing was dropped; connect as a superuser".to_owned(),
        })
    }

    /// This command with `more`.
    fn typed(&self, more: &[&str]) -> String {
        let mut words = vec!["pgoutbox", "drop"];
        words.extend(self.slot.iter().flat_map(|slot| ["--slot", slot.as_str()]));
        if self.url.is_some() {
            words.extend(["--url", "ADMIN"]);
        }
        words.extend(more);
        shell::command(words)
    }
}

fn show(steps: &[DropStep], line: fn(&DropStep) -> String) -> Result<(), Failure> {
    let lines: String = steps.iter().map(line).collect();
    print(if lines.is_empty() { "nothing to drop\n" } else { &lines }).map_err(unwritable)
}
