//! Implements `pgoutbox resend`, which asks the relay to send already delivered events again while
//! live delivery continues.
//!
//! The command counts the selected events, and stores the request in the relay's state
//! (`pgoutbox.relay` in PostgreSQL). The running relay carries it out, or else the next one that
//! starts. The command only notifies the relay and shows its progress.
//!
//! Throughout this file, `jobs` is the backend's store of resend requests and their progress. A
//! plan's *forecast* routes the selected events without sending them. It predicts how many can be
//! sent, and how many will be omitted, for example because no route matches them.
//!
//! - `redirect` defines the options that divert the events from their routed destinations, such as
//!   `--to-topic`.
//! - `plan` formats the event counts per destination, and `progress` prints the progress until the
//!   resend ends.
//! - `requirement` decides whether omitted events make the command fail.
//! - `incomplete` implements `--incomplete` and `--dismiss`, which repair or forget incomplete
//!   keys.

mod redirect;
mod plan;
mod requirement;
mod progress;
mod incomplete;

use std::process::ExitCode;

use clap::{ArgGroup, Args};
use pgoutbox_admin::resend::{ResendJobs, ResendOptions, ResendPlan, ResendStore};
use pgoutbox_config::{Config, SourceConfig};
use pgoutbox_postgres_jobs::resend::SelectedRow;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedRequest;

use self::progress::follow_progress;
use self::redirect::RedirectArgs;
use self::requirement::DeliveryRequirement;
use super::endpoint::warn_of_database_url;
use super::parked::RelayClient;
use super::screen::{Screen, StatusLine, print_note};
use super::{ConfigArgs, output_failure, runtime};

const EXAMPLES: &str = "\
For each ordering key, the first selected event and all later events are resent. If a key may end on an old event,
the command exits with code 1, and with PostgreSQL `status` names the key; see docs/resend.md.
Skipped and dead events are left out. Resent records carry the `pgoutbox-resent` header. Live delivery continues.
The command also exits with code 1 if it sends no event.

Examples:
  pgoutbox resend -c orders.yaml --key ord-17 --dry-run       # count the events per destination
  pgoutbox resend -c orders.yaml --key ord-17
  pgoutbox resend -c orders.yaml --aggregate-type order --since '2026-01-02 03:00' --rate 500
  pgoutbox resend -c orders.yaml --all --to-topic rebuild     # send all events to another topic
  pgoutbox resend -c orders.yaml                              # show the progress of the latest resend
  pgoutbox resend -c orders.yaml --incomplete                 # repair the keys that `status` names
  pgoutbox resend -c orders.yaml --cancel";

/// The IDs of the arguments that cannot be combined with `--incomplete` or `--dismiss`.
const OTHER_SELECTIONS: [&str; 10] = [
    "id",
    "event_type",
    "aggregate_type",
    "since",
    "until",
    "all",
    "only",
    "to_topic",
    "to_exchange",
    "no_wait",
];

// The argument group `wanted` has the options that select events or keys. Without any, the command
// shows or cancels the latest resend.
#[derive(Debug, Default, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("wanted")
    .args(["id", "key", "event_type", "aggregate_type", "since", "until", "all", "incomplete", "dismiss"])
    .multiple(true))]
pub(super) struct ResendArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Select the event with this ID; can be repeated
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    id: Vec<String>,
    /// Select events with this aggregate ID or ordering key
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Select events of this type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Select events of this aggregate type
    #[arg(long, value_name = "TYPE")]
    aggregate_type: Option<String>,
    /// Select events written at or after this time: `2026-01-02 03:04` (UTC by default), or an age
    /// such as `2h`
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select events written before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["id", "key", "event_type", "aggregate_type", "since", "until"])]
    all: bool,
    /// Limit the selection to this table (PostgreSQL), because IDs and keys can repeat across
    /// tables
    #[arg(long, requires = "wanted", value_parser = super::table_name())]
    table: Option<String>,
    // The exact rows to resend, which only `audit --resend` sets.
    #[arg(skip)]
    rows: Option<Vec<SelectedRow>>,
    /// Resend only the selected events, not later events with the same key; not allowed for
    /// compacted topics
    #[arg(long, requires = "wanted")]
    only: bool,
    /// Rate limit, in events per second
    #[arg(long, value_name = "NUMBER", requires = "wanted", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Count the events per destination without resending
    #[arg(long, requires = "wanted")]
    dry_run: bool,
    /// Exit with code 1 if any selected event is not sent; the others are still sent
    #[arg(long, conflicts_with_all = ["no_wait", "cancel", "dismiss"])]
    strict: bool,
    /// Do not wait for 10 s after a warning at a terminal
    #[arg(long)]
    yes: bool,
    /// Return without waiting for the resend to finish
    #[arg(long)]
    no_wait: bool,
    /// Cancel the resend in progress. It completes the keys that it has started, which with
    /// Cassandra can be all of them
    #[arg(long, conflicts_with = "wanted")]
    cancel: bool,
    /// With --cancel: stop now, even if a key then ends on an old event. PostgreSQL records such
    /// keys as incomplete
    #[arg(long, requires = "cancel")]
    force: bool,
    /// Resend the keys that earlier resends have left incomplete (PostgreSQL); --dry-run lists
    /// them
    #[arg(long, conflicts_with_all = OTHER_SELECTIONS)]
    incomplete: bool,
    /// Stop reporting the incomplete keys without repairing them (PostgreSQL); --key and --table
    /// select some
    #[arg(long, requires = "reason", conflicts_with_all = OTHER_SELECTIONS, conflicts_with_all = ["incomplete", "dry_run", "rate"])]
    dismiss: bool,
    /// Why the keys are dismissed; it is printed with them
    #[arg(long, value_name = "TEXT", requires = "dismiss")]
    reason: Option<String>,
    /// URL of the relay's HTTP endpoint, used only to wake it; repeat it for several shards
    /// [default: from `http.listen`]
    #[arg(long = "relay", alias = "url", value_name = "URL", value_delimiter = ',')]
    url: Vec<String>,
    // The options that send the events to another destination, such as `--to-topic`.
    #[command(flatten)]
    redirect: RedirectArgs,
    #[arg(skip)]
    caller: Caller,
}

/// The command that the user has run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Caller {
    #[default]
    Resend,
    Audit,
}

pub(super) fn run(arguments: ResendArgs) -> Result<ExitCode, Failure> {
    let config = arguments.config.load()?;
    let skips_countdown = arguments.yes || arguments.dry_run;
    warn_of_database_url(&arguments.url, &config, skips_countdown);
    let done = runtime()?.block_on(arguments.resend(&config));
    done.map(|()| ExitCode::SUCCESS)
}

impl ResendArgs {
    /// Creates the arguments of a resend that `audit` starts. The parameters are the values of
    /// `--id`, `--only` and `--relay`.
    pub(super) fn for_audit(id: Vec<String>, only: bool, url: Vec<String>) -> Self {
        Self { id, only, url, caller: Caller::Audit, ..Self::default() }
    }

    /// Restricts the resend to these rows.
    pub(super) fn with_rows(self, rows: Vec<SelectedRow>) -> Self {
        Self { rows: Some(rows), ..self }
    }

    /// Runs the form of the command that the arguments select.
    pub(super) async fn resend(&self, config: &Config) -> Result<(), Failure> {
        match &config.source {
            SourceConfig::Postgres(source) => {
                let postgres_config = config.for_postgres(source);
                let jobs = ResendJobs::open(&postgres_config).await?;
                if self.dismiss
                    && let Some(reason) = &self.reason
                {
                    self.dismiss_incomplete_keys(&jobs, config, reason).await
                } else if self.incomplete {
                    let has_all_shards = postgres_config.selected_shards().len()
                        == postgres_config.all_shards().len();
                    self.repair_incomplete_keys(&jobs, config, has_all_shards).await
                } else {
                    self.start_or_cancel(&jobs, config).await
                }
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(_) if self.incomplete || self.dismiss => {
                Err(Failure::configuration("only a PostgreSQL source records incomplete keys")
                    .fix("resend a key with `--key`"))
            }
            #[cfg(feature = "cassandra")]
            SourceConfig::Cassandra(source) => {
                self.start_or_cancel(
                    &pgoutbox_admin::cassandra::GroupResends::open(config, source).await?,
                    config,
                )
                .await
            }
        }
    }

    /// Cancels the current resend, or starts one if the options select events. It then
    /// [watches](Self::watch) the latest resend, except after a dry run.
    async fn start_or_cancel(
        &self,
        jobs: &impl ResendStore,
        config: &Config,
    ) -> Result<(), Failure> {
        if self.cancel {
            if let Some(remaining_work) = jobs.cancel(self.force).await? {
                print_note(&remaining_work);
            }
        } else if let Some(plan) = jobs.plan(&self.options()).await? {
            return self.execute_plan(jobs, config, &plan).await;
        }
        let no_plan_lines = &[];
        self.watch(jobs, config, no_plan_lines).await
    }

    /// Prints the plan. Unless this is a dry run, it then stores the request and shows its
    /// progress.
    pub(super) async fn execute_plan<S: ResendStore>(
        &self,
        jobs: &S,
        config: &Config,
        plan: &ResendPlan<S::Request>,
    ) -> Result<(), Failure> {
        for text in &plan.notes {
            print_note(text);
        }
        let lines = plan::lines(plan, config);
        Screen::scrolling().show(&lines).map_err(output_failure)?;

        // A dry run has no result, so its exit code comes from the forecast. A real run fails this
        // early only if it can send nothing. Otherwise it sends what it can, even with
        // `--strict`, and `watch` checks the result afterwards.
        if self.dry_run || plan.forecast.sendable == 0 {
            self.requirement().check_plan(&plan.forecast)?;
        }
        if self.dry_run {
            return Ok(());
        }
        jobs.apply(&plan.request).await?;
        self.watch(jobs, config, &lines).await
    }

    /// Notifies the relay, and shows the progress until the resend ends, unless `--no-wait` is
    /// given. On a terminal, `plan_lines` stay visible below the progress.
    async fn watch(
        &self,
        jobs: &impl ResendStore,
        config: &Config,
        plan_lines: &[StatusLine],
    ) -> Result<(), Failure> {
        let notification = self.notify_relay(config).await;
        if !self.no_wait {
            return follow_progress(jobs, plan_lines, self.requirement(), || {
                self.notify_relay(config)
            })
            .await;
        }
        if let Err(failure) = notification {
            let fix = failure.known_fix().map_or_else(String::new, |fix| format!("; {fix}"));
            print_note(&format!("{failure}{fix}"));
        }
        Ok(())
    }

    /// Returns how many of the selected events must be sent for the command to succeed.
    fn requirement(&self) -> DeliveryRequirement {
        if self.strict {
            DeliveryRequirement::EveryEvent
        } else if self.caller == Caller::Audit || self.incomplete || self.cancel {
            // `audit` and `--incomplete` check for themselves which rows or keys remain, and
            // `--cancel` is not meant to send events.
            DeliveryRequirement::Nothing
        } else {
            DeliveryRequirement::AnyEvent
        }
    }

    fn options(&self) -> ResendOptions {
        ResendOptions {
            ids: self.id.clone(),
            table: self.table.clone(),
            rows: self.rows.clone(),
            key: self.key.clone(),
            event_type: self.event_type.clone(),
            aggregate_type: self.aggregate_type.clone(),
            since: self.since.clone(),
            until: self.until.clone(),
            topic: self.redirect.to_topic.clone(),
            exchange: self.redirect.to_exchange.clone(),
            routing_key: self.redirect.routing_key.clone(),
            all: self.all,
            only: self.only,
            rate: self.rate,
        }
    }

    /// Makes the running relay check for a stored request now. If this fails, the request waits for
    /// the relay's next periodic check.
    async fn notify_relay(&self, config: &Config) -> Result<(), Failure> {
        // The relay's endpoint for parked events also receives this notification.
        let request = async {
            RelayClient::new(config, &self.url)?.send_request(&ParkedRequest::Resend).await
        };
        let consequence =
            "the request stays pending until an active relay finds it in the database";
        request.await.map(drop).map_err(|failure| failure.while_doing(consequence))
    }
}
