//! Decides how a trial (`pgoutbox run --url`) reads the database. Planning changes nothing in the
//! database.
//!
//! A trial either *delivers* events to a broker, or only prints them. A *lasting relay* stores its
//! position, so that it can resume later.
//!
//! People try a relay on the database that has their events, which is often production. So:
//!
//! 1. A trial that only prints never advances the position of a relay that delivers.
//! 2. A trial updates no row of the application, unless the user has asked for a lasting relay.
//! 3. A trial says what it leaves behind, and how to remove it.
//!
//! | Options | Source |
//! |---|---|
//! | Neither `--slot` nor `--poll` | A temporary slot, or else the preview |
//! | `--slot` or `--poll`, with a broker | A lasting relay, after a warning if that affects others |
//! | `--slot` or `--poll`, printing | A lasting relay, or a read-only source if that would break rule 1 or 2 |

use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig, PreviewStart, SourceMode, TrialSource};
use pgoutbox_postgres::preflight::{self, Context, PublicationNeed};
use pgoutbox_postgres::setup::live;
use pgoutbox_postgres_client::{self as client, Settings, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::slot::{self, SlotInfo};
use pgoutbox_postgres_state::{Deployment, DeploymentKind};
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::{NamedRelay, StoredState};
use pgoutbox_postgres_table::{Catalog, CatalogCache, StatusColumn, Table};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::Level;

use super::replication;

/// A trial connects under the same name as the checks before a start.
const APPLICATION_NAME: &str = "pgoutbox check";

/// The options of `run --url` that its configuration does not show.
#[derive(Clone, Copy, Debug)]
pub struct TrialOptions {
    /// `--slot` was given. With `--poll` alone, the relay has a default name.
    pub has_named_slot: bool,
    /// `--existing skip` was given.
    pub skips_existing_rows: bool,
}

/// How a trial will run, and what it will do to the database.
#[derive(Debug)]
pub struct TrialPlan {
    /// The configuration to run.
    pub config: Config<PostgresConfig>,
    pub effect: TrialEffect,
    /// Warnings that the user should have time to read before the trial starts.
    pub warnings: Vec<String>,
}

/// What a trial does to the database.
#[derive(Debug)]
pub enum TrialEffect {
    /// The trial previews the tables or reads a copy of a slot. The `Failure` does not stop it, but
    /// explains this fallback to the user.
    ReadOnly(Failure),
    /// The trial reads a temporary slot through an existing publication, which needs no change.
    TemporarySlot,
    /// The trial creates the publication or adds a table to it, and then reads a temporary slot.
    TemporarySlotAndPublication,
    /// The trial stores its position under this relay name, which is new or was created by an
    /// earlier trial.
    OwnRelay(String),
    /// The trial advances a relay or a slot that may belong to another deployment.
    ExistingRelay,
}

/// Chooses the source for `config`, which has a slot name if the user gave `--slot` or `--poll`.
#[boxed]
pub async fn plan(
    config: &Config<PostgresConfig>,
    options: TrialOptions,
) -> Result<TrialPlan, Failure> {
    // The URL may lead to a connection pooler such as PgBouncer, which must not make the planning
    // fail.
    let settings = Settings { may_be_pooled: true, ..Settings::from_config(config)? };
    let session = client::connect(&settings, APPLICATION_NAME).await?;
    let planner = Planner {
        context: Context {
            config,
            settings: &settings,
            session: &session,
            catalog_cache: &CatalogCache::default(),
        },
        deployment: Deployment::of(config),
        options,
    };
    match &config.source.slot {
        None => Box::pin(planner.plan_temporary_relay()).await,
        Some(name) => Box::pin(planner.plan_lasting_relay(name)).await,
    }
}

/// Creates the outbox table for a read-only trial, which does not run `init`. Returns its name if
/// it was missing.
#[boxed]
pub async fn create_missing_table(
    config: &Config<PostgresConfig>,
) -> Result<Option<TableName>, Failure> {
    let session = client::connect(&Settings::from_config(config)?, APPLICATION_NAME).await?;
    let Some(table) = config.source.tables.first() else { return Ok(None) };
    if Catalog::read_table(&session, &config.source, table).await?.is_some() {
        return Ok(None);
    }
    let is_partitioned = false;
    live::create_table(&session, table, is_partitioned).await?;
    Ok(Some(TableName::from(table)))
}

struct Planner<'a> {
    context: Context<'a>,
    /// The kind and the sinks of the planned trial, for comparison with those stored for an
    /// existing relay.
    deployment: Deployment,
    options: TrialOptions,
}

impl Planner<'_> {
    /// Plans a trial without `--slot` and `--poll`.
    async fn plan_temporary_relay(&self) -> Result<TrialPlan, Failure> {
        if let Some(obstacle) = replication::obstacle(self.context.config).await? {
            return Ok(self.preview(self.default_preview_start(), obstacle));
        }
        Ok(match PublicationNeed::find(&self.context).await? {
            PublicationNeed::Nothing => self.as_requested(TrialEffect::TemporarySlot),
            PublicationNeed::Change => self.as_requested(TrialEffect::TemporarySlotAndPublication),
            // The publication needs a change that could affect its other readers, or that the role
            // may not make.
            PublicationNeed::SharedChange(obstacle) | PublicationNeed::Denied(obstacle) => {
                self.preview(self.default_preview_start(), obstacle)
            }
        })
    }

    /// Plans a trial that would store its position as the relay `name`.
    async fn plan_lasting_relay(&self, name: &str) -> Result<TrialPlan, Failure> {
        let Context { config, settings, session, .. } = self.context;
        // Check only the server requirements of polling. Logical replication is not required yet,
        // because a trial may fall back to the preview.
        let server_finding = preflight::check_server(session, settings, SourceMode::Table).await?;
        if server_finding.severity == Level::Error {
            return Err(server_finding.to_failure());
        }

        let (plan, stored) = match NamedRelay::find(session, name).await? {
            NamedRelay::Absent => (self.plan_new_relay(name).await?, None),
            // The stored state cannot be read, so it is unknown whose position the trial would
            // advance.
            NamedRelay::Unreadable(failure) if self.deployment.delivers() => return Err(failure),
            NamedRelay::Unreadable(failure) => {
                return Ok(self.preview(self.default_preview_start(), failure));
            }
            NamedRelay::Found { stored, deployment } => {
                (self.plan_existing_relay(name, &stored, &deployment).await?, Some(stored))
            }
        };
        if matches!(plan.effect, TrialEffect::ReadOnly(_)) {
            return Ok(plan);
        }

        match config.source.mode {
            SourceMode::Wal => self.protect_publication(plan, stored.as_deref()).await,
            SourceMode::Table => self.protect_status_columns(plan, stored.as_deref()).await,
        }
    }

    /// Plans a trial for a name that has no stored state.
    async fn plan_new_relay(&self, name: &str) -> Result<TrialPlan, Failure> {
        let own_relay = self.as_requested(TrialEffect::OwnRelay(name.to_owned()));
        if self.context.config.source.mode == SourceMode::Table {
            return Ok(own_relay);
        }
        if usable_slot(self.context.session, name).await?.is_some() {
            return self.plan_foreign_slot(name).await;
        }

        let obstacle = match replication::obstacle(self.context.config).await? {
            Some(obstacle) => obstacle,
            None => match PublicationNeed::find(&self.context).await? {
                PublicationNeed::Denied(obstacle) => obstacle,
                _ => return Ok(own_relay),
            },
        };
        if obstacle.class() == FailureClass::Transient {
            // The relay waits until the obstacle is gone.
            Ok(own_relay)
        } else if self.deployment.delivers() {
            // The user relies on a lasting relay, which a preview is not.
            Err(obstacle)
        } else {
            Ok(self.preview(self.default_preview_start(), obstacle))
        }
    }

    /// Plans a trial for a slot that another client, such as Debezium, has created.
    async fn plan_foreign_slot(&self, name: &str) -> Result<TrialPlan, Failure> {
        if self.deployment.delivers() {
            let mut plan = self.as_requested(TrialEffect::ExistingRelay);
            plan.warnings.push(format!(
                "slot `{name}` was created by another client, which will miss the events that this \
                 command sends to {}",
                self.deployment.describe_sinks()
            ));
            return Ok(plan);
        }

        let reason = Failure::fixable(format!("slot `{name}` was created by another client"))
            .fix("to store a position, choose another name with `--slot`");
        let publication = &self.context.config.source.publication;
        Ok(match self.copy_of_slot(name, publication).await? {
            Some(config) => read_only(config, reason),
            None => self.preview(self.default_preview_start(), reason),
        })
    }

    /// Plans a trial for a name that has stored state. `owner` describes the relay that wrote it.
    async fn plan_existing_relay(
        &self,
        name: &str,
        stored: &StoredState,
        owner: &Deployment,
    ) -> Result<TrialPlan, Failure> {
        let description = describe_relay(name, owner);
        if !self.deployment.delivers() && !owner.is_printing_trial() {
            let reason = Failure::fixable(description).fix(
                "to store a position, choose another name with `--slot`; to advance this relay, \
                 run it with a configuration file",
            );
            // By rule 1, this trial must not advance the relay, so it reads a copy of the relay's
            // slot if possible. If the relay polls and has no slot, a slot of that name belongs to
            // another client, and must not be copied.
            let publication = stored.publication(self.context.session).await?;
            if let Some(publication) = publication
                && stored.may_own_slot()
                && let Some(config) = self.copy_of_slot(name, &publication).await?
            {
                return Ok(read_only(config, reason));
            }
            // The preview starts at the relay's position, unless `name` is a set of shards, which
            // has no single position. In that case, `stored` is the state of one shard,
            // whose slot name differs from `name`.
            let start = if stored.row.slot == name {
                PreviewStart::PositionOfRelay(name.to_owned())
            } else {
                self.default_preview_start()
            };
            return Ok(self.preview(start, reason));
        }

        let mut plan = self.as_requested(match owner.kind {
            DeploymentKind::Trial => TrialEffect::OwnRelay(name.to_owned()),
            DeploymentKind::Configured | DeploymentKind::Unknown => TrialEffect::ExistingRelay,
        });
        // Warn that the trial takes over the position, unless the owner only printed, or was an
        // earlier run with the same sinks. An owner with a configuration file never counts
        // as such a run, because its routes can choose other topics on the same brokers.
        let resumes_earlier_run =
            owner.kind != DeploymentKind::Configured && owner.has_same_sinks(&self.deployment);
        if !resumes_earlier_run && !owner.is_printing_trial() {
            let servers =
                if owner.has_same_sinks(&self.deployment) { "the same" } else { "its own" };
            plan.warnings.push(format!(
                "{description}. This command takes over its position, and sends its events to {}, \
                 with {servers} servers and the default routes. For a separate relay, choose another name with \
                 `--slot`",
                self.deployment.describe_sinks()
            ));
        }
        Ok(plan)
    }

    /// Adjusts `plan` if it would add a table to a publication that other clients may read. A new
    /// trial that only prints becomes a preview, and any other trial gets a warning. `stored`
    /// is `None` for a new relay.
    async fn protect_publication(
        &self,
        mut plan: TrialPlan,
        stored: Option<&StoredState>,
    ) -> Result<TrialPlan, Failure> {
        let PublicationNeed::SharedChange(risk) = PublicationNeed::find(&self.context).await?
        else {
            return Ok(plan);
        };
        if stored.is_none() && !self.deployment.delivers() {
            return Ok(self.preview(self.default_preview_start(), risk));
        }
        plan.warnings.push(format!("{risk}. This command adds the table to it"));
        Ok(plan)
    }

    /// Enforces rule 2 if polling would start to set a status column.
    ///
    /// A trial that only prints and has no `--slot` becomes a preview, because `--poll` alone is no
    /// request to update rows. Any other trial gets a warning. `stored` is `None` for a new relay.
    async fn protect_status_columns(
        &self,
        mut plan: TrialPlan,
        stored: Option<&StoredState>,
    ) -> Result<TrialPlan, Failure> {
        let Context { config, session, .. } = self.context;
        let catalog = self.context.catalog().await?;
        let Some((table, status_column)) = first_new_status_column(&catalog, stored)? else {
            return Ok(plan);
        };

        // Another relay may already use this status column for the same rows.
        let relays = StoredState::all(session).await?;
        let name = config.source.slot.as_deref().unwrap_or_default();
        let filter = table.filter.as_ref();
        if let Some(conflict) =
            relays::status_column_conflict(&relays, name, table, filter, &status_column)
        {
            let conflict =
                conflict.fix("omit `--poll` and `--slot`, which leaves the column alone");
            if self.deployment.delivers() {
                return Err(conflict);
            }
            return Ok(self.preview(self.default_preview_start(), conflict));
        }

        let update = format!("set `{}` in the rows of `{}`", status_column.column, table.name);
        if self.deployment.delivers() || self.options.has_named_slot {
            plan.warnings.push(format!(
                "this relay will {update} that it reads, including the pending ones. Another \
                 poller will no longer see those rows, and will not send them"
            ));
            return Ok(plan);
        }
        let reason = Failure::fixable(format!("polling would {update}"))
            .fix("to run a relay that does, name it with `--slot`");
        Ok(self.preview(self.default_preview_start(), reason))
    }

    /// Returns a configuration that reads a temporary copy of the slot `name`, or `None` if that is
    /// not possible.
    async fn copy_of_slot(
        &self,
        name: &str,
        publication: &str,
    ) -> Result<Option<Config<PostgresConfig>>, Failure> {
        let Context { config, session, .. } = self.context;
        if config.source.mode != SourceMode::Wal || usable_slot(session, name).await?.is_none() {
            return Ok(None);
        }
        let mut copy = config.clone();
        copy.source = config.source.without_stored_state(TrialSource::CopyOfSlot(name.to_owned()));
        publication.clone_into(&mut copy.source.publication);
        let is_possible = replication::obstacle(&copy).await?.is_none()
            && preflight::coverage(session, &copy, &self.context.catalog().await?)
                .await?
                .omissions
                .is_empty();
        Ok(is_possible.then_some(copy))
    }

    /// Returns where a preview starts if it does not start at an existing relay's position. A trial
    /// that delivers sends only new rows, because another poller may be about to send the rows
    /// that are not marked yet (`UnsentRows`).
    fn default_preview_start(&self) -> PreviewStart {
        if self.deployment.delivers() || self.options.skips_existing_rows {
            PreviewStart::NewRows
        } else {
            PreviewStart::UnsentRows
        }
    }

    /// Returns a plan that uses the preview. `reason` tells the user why the requested source is
    /// not used.
    fn preview(&self, start: PreviewStart, reason: Failure) -> TrialPlan {
        let mut config = self.context.config.clone();
        config.source = config.source.without_stored_state(TrialSource::Preview(start));
        read_only(config, reason)
    }

    /// Returns a plan that reads the source that the options ask for.
    fn as_requested(&self, effect: TrialEffect) -> TrialPlan {
        TrialPlan { config: self.context.config.clone(), effect, warnings: Vec::new() }
    }
}

fn read_only(config: Config<PostgresConfig>, reason: Failure) -> TrialPlan {
    TrialPlan { config, effect: TrialEffect::ReadOnly(reason), warnings: Vec::new() }
}

/// Returns the `pgoutput` slot of this name in this database, unless it is missing or invalidated.
async fn usable_slot(session: &SqlSession, name: &str) -> Result<Option<SlotInfo>, Failure> {
    let found = slot::describe(session, name).await?;
    Ok(found.filter(|slot| slot.is_local_pgoutput() && !slot.is_lost()))
}

/// Returns the first table whose status column polling would set for the first time, and that
/// column. Fails if a table cannot be polled at all, which `init` would find only after creating
/// the schema.
fn first_new_status_column<'a>(
    catalog: &'a Catalog,
    stored: Option<&StoredState>,
) -> Result<Option<(&'a Arc<Table>, StatusColumn)>, Failure> {
    for table in catalog.tables.values() {
        let status_column = match table.polling_status_column() {
            Ok(Some(status_column)) => status_column,
            // Only a table that is configured by name must be pollable. One that matches a pattern
            // is skipped.
            Err(failure) if table.is_named => return Err(failure),
            Ok(None) | Err(_) => continue,
        };
        let entry = stored.and_then(|stored| stored.entry(table));
        if entry.is_none_or(|entry| entry.mark.is_none()) {
            return Ok(Some((table, status_column)));
        }
    }
    Ok(None)
}

/// Says whose relay this is, as in "relay `orders` has a configuration file, and delivers to …".
pub(super) fn describe_relay(name: &str, owner: &Deployment) -> String {
    let origin = match owner.kind {
        DeploymentKind::Configured => "has a configuration file",
        DeploymentKind::Trial => "was started with `run --url`",
        DeploymentKind::Unknown => "may have a configuration file",
    };
    format!("relay `{name}` {origin}, and delivers to {}", owner.describe_sinks())
}
