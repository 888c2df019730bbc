//! Checks PostgreSQL before a relay starts: the server, the tables, the publication, the slot and
//! the stored state.
//!
//! `run` does not start while a finding is an error. `check` reports the same findings, and adds
//! further checks.
//!
//! A *view* ([`RelayView`]) is the relay's stored state together with its slot and the
//! descriptions of its tables. A *remedy* is a fix in structured form, which can be reworded for
//! the service that hosts the server. In a fix, `INIT` is the command `pgoutbox init`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `danger` | Describes the conditions that endanger a slot, or the server because of the slot |
//! | `recovery` | Replaces an invalidated slot, for `on_slot_lost: recover` |
//! | `server` | Checks the server's version, that it is a primary, and its replication settings |
//! | `login` | Tests the replication login, for `check` and before a reload |
//! | `finish_slot` | Checks that the slot's remaining events can be delivered before a switch to polling |
//! | `table` | Checks the tables in WAL mode. [`PreflightPurpose`] says whether that is for a relay's start or a stricter validation |
//! | `isolation` | Decides whether a problem with one table prevents a start in WAL mode, or is only a warning |
//! | `large_object` | Refuses payload columns that only refer to large objects |
//! | `due_time` | Finds, for `init` and `check`, ignored columns that say when a row is due |
//! | `partition_key` | Warns, for `init` and `check`, of a table that is partitioned by its status |
//! | `hypertable` | Finds, for `init` and `check`, the TimescaleDB hypertables whose future chunks are not published |
//! | `migrations` | Tells `check` which events wait, or can come to wait, because of a migration of their table's columns |
//! | `decision` | Decides from the slot and the stored state whether and how the relay can start |
//! | `slot` | Checks the slot and the stored state in WAL mode |
//! | `row_order` | Checks that polling can keep each key's order, and builds the SQL that adds an order column |
//! | `polling` | Checks the privileges, indexes, ordering and stored state that polling needs |
//! | `publication_need` | Determines whether a trial must create or extend its publication, and whether it may |
//! | `added_tables` | Completes the fixes that recommend `init` while a table is new to the configuration |

pub mod danger;
pub mod recovery;
pub mod server;
pub mod login;
pub mod finish_slot;
pub mod table;
mod isolation;
pub mod large_object;
pub mod due_time;
pub mod partition_key;
pub mod hypertable;
mod migrations;
mod decision;
mod slot;
pub mod row_order;
pub mod polling;
mod publication_need;
mod added_tables;

use std::collections::HashMap;

pub use added_tables::{make_fixes_send_existing_rows, with_existing_flags};
pub use decision::Decision;
use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres_client::RenderRemedy as _;
use pgoutbox_postgres_client::{self as client, ManagedServer, Settings, SqlSession};
use pgoutbox_postgres_replication::publication::Coverage;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_postgres_state::Source;
use pgoutbox_postgres_store::extra_row::pause::PauseFollower;
use pgoutbox_postgres_store::list_gaps;
use pgoutbox_postgres_store::shards::members::{Member, Members};
use pgoutbox_postgres_store::{RelayView, deployment, lease, shards};
use pgoutbox_postgres_table::{Catalog, CatalogCache};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};
use pgoutbox_routing::Router;
pub use publication_need::PublicationNeed;
pub use server::check_server;
pub use slot::{decide_start, slot_incompatibility};
pub use table::{PreflightPurpose, coverage, replica_identity_warning};

/// The subject of the findings about renamed and removed columns. An error with this subject
/// reports a column hold.
const COLUMNS_SUBJECT: &str = "columns";

/// The configuration, connection settings and SQL session that every check uses.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub config: &'a Config<PostgresConfig>,
    pub settings: &'a Settings,
    pub session: &'a SqlSession,
    pub catalog_cache: &'a CatalogCache,
}

impl Context<'_> {
    /// Returns the descriptions of the configured tables.
    #[boxed]
    pub async fn catalog(&self) -> Result<Catalog, Failure> {
        self.catalog_cache.read(self.session, &self.config.source, /* known */ Vec::new()).await
    }

    /// Returns `None` if the relay has no stored state.
    #[boxed]
    pub async fn view(&self) -> Result<Option<RelayView>, Failure> {
        RelayView::read_with(self.session, &self.config.source, self.catalog_cache).await
    }
}

/// The findings of the checks, and the facts that they collected for the start of the relay.
#[derive(Debug, Default)]
pub struct Preflight {
    /// The findings, in the order of the checks.
    pub findings: Vec<Finding>,
    /// The columns that the publication must include for each table. The map may be incomplete if
    /// `findings` contains an error.
    pub required_columns: HashMap<TableName, Vec<String>>,
    /// How well the publication covers the tables. `None` if that was not checked.
    pub coverage: Option<Coverage>,
    /// The findings that describe a deliberate row filter or column list. They are also in
    /// `findings`.
    pub restrictions: Vec<Finding>,
    /// The slot, if one is configured and exists.
    pub slot: Option<SlotInfo>,
    /// Whether an interrupted `init` has created the slot, and has not stored the relay's state.
    pub is_slot_left_by_init: bool,
    /// `None` if there is no readable state.
    pub view: Option<RelayView>,
    /// The shards of the relay's set.
    pub members: Members,
    /// Whether the configured shard must not run, because its membership in the set could not be
    /// verified or `reshard` has not started it.
    pub is_outside_set: bool,
    /// The other instance that currently holds the lease for polling the tables, if any.
    pub lease_holder: Option<String>,
    /// Whether and how the relay can start, given its slot and stored state. `None` if no slot is
    /// configured, or they could not be read.
    pub decision: Option<Decision>,
    /// Whether the slot is invalidated and the relay will replace it (`on_slot_lost: recover`).
    pub recovers_slot: bool,
    /// The descriptions of the tables, for further checks in the same SQL session.
    pub catalog_cache: CatalogCache,
}

impl Preflight {
    /// The error to fix first, which keeps `run` from starting. Missing grants come last, because
    /// `init` and the fix that publishes a table include them.
    pub fn first_error(&self) -> Option<Failure> {
        let errors = self.findings.iter().filter(|it| it.severity == Level::Error);
        errors.min_by_key(|error| is_missing_grant(error)).map(Finding::to_failure)
    }

    /// Loads the stored pauses into `pauses`, using the SQL `session` of the checks. The relay must
    /// know them before it starts, because a paused sink needs no broker.
    ///
    /// Fails with [`Self::first_error`] if a check has failed, or else if the pauses cannot be
    /// read.
    pub async fn load_pauses_and_verify(
        &self,
        session: Option<&SqlSession>,
        pauses: &PauseFollower,
    ) -> Result<(), Failure> {
        let loaded = match session {
            Some(session) if self.view.is_some() => pauses.refresh(session).await,
            _ => Ok(()),
        };
        self.first_error().map_or(loaded, Err)
    }

    /// Whether pgoutbox created the slot, as opposed to another client.
    pub fn is_own_slot(&self) -> bool {
        self.is_slot_left_by_init
            || self.view.as_ref().is_some_and(|it| it.stored.has_created_slot())
    }

    /// Whether the relay belongs to a set that `reshard` has not started yet.
    pub fn is_pending(&self, source: &PostgresConfig) -> bool {
        self.members.get(source.sharding.own_shard).is_some_and(Member::is_pending)
    }

    /// Returns the relay's view if it is configured to poll, but must first stream the events that
    /// its slot still holds.
    pub fn slot_to_finish(&self, source: &PostgresConfig) -> Option<&RelayView> {
        self.view.as_ref().filter(|view| {
            source.mode == SourceMode::Table
                && view.state.checkpoint.source == Source::Slot
                && view.has_usable_slot()
        })
    }

    pub fn warnings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity == Level::Warning)
    }

    /// Runs the checks for the configured mode. Stops early if a result makes the remaining checks
    /// meaningless.
    async fn run_checks(
        &mut self,
        context: &Context<'_>,
        router: &Router,
        purpose: PreflightPurpose,
    ) -> Result<(), Failure> {
        let mode = context.config.source.mode;
        let server = check_server(context.session, context.settings, mode).await?;
        let is_suitable = server.severity != Level::Error;
        self.findings.push(server);
        // Nothing below makes sense on a server that cannot serve a relay at all.
        if !is_suitable {
            return Ok(());
        }

        // A refused member gets no view, so that it does not join the instances of the other relay.
        let permission = deployment::check_member_may_use_slot(context.session, context.config);
        if let Err(failure) = Box::pin(permission).await {
            self.findings.push(Finding::from_failure("directory", &failure));
            return Ok(());
        }

        let source = &context.config.source;
        match shards::verify_member(context.session, source).await {
            Ok(members) => self.members = members,
            Err(failure) => {
                self.is_outside_set = true;
                self.findings.push(Finding::from_failure("shards", &failure));
                return Ok(());
            }
        }
        if self.is_pending(source) {
            let message = "waits for `reshard` to hand the outbox over";
            self.is_outside_set = true;
            self.findings.push(Finding::ok("shards", message));
            return Ok(());
        }

        // `Table` is the polling mode, which needs no slot or publication.
        if mode == SourceMode::Table {
            polling::check(context, router, self).await?;
            self.check_columns(context, purpose).await?;
            return self.check_stored_state(context, purpose).await;
        }

        table::check(context, router, purpose, self).await?;
        if let Some(name) = &context.config.source.slot {
            slot::check(context, name, self).await?;
        }
        if purpose == PreflightPurpose::Start {
            isolation::tolerate_isolated_errors(self, &context.config.source.publication);
        }
        self.findings
            .extend(server::check_replication_settings(context, self.slot.as_ref()).await?);
        self.check_columns(context, purpose).await?;
        self.check_stored_state(context, purpose).await
    }

    /// Reports the configured columns that a migration has renamed or removed, and payload columns
    /// that refer to large objects.
    async fn check_columns(
        &mut self,
        context: &Context<'_>,
        purpose: PreflightPurpose,
    ) -> Result<(), Failure> {
        let catalog = match &self.view {
            Some(view) => &view.catalog,
            None => &context.catalog().await?,
        };
        self.findings.extend(large_object::check_payload_columns(catalog));

        // A column hold fails a validation, as by `pgoutbox check`. It does not keep a relay from
        // starting, because only the events of that table wait.
        let severity_of_hold =
            if purpose == PreflightPurpose::Validate { Level::Error } else { Level::Warning };
        let mut has_warned_of_pattern = false;
        for table in catalog.tables.values() {
            let finding = |failure: &Failure, severity| Finding {
                severity,
                ..Finding::from_failure(COLUMNS_SUBJECT, failure)
            };
            if let Some(hold) = &table.shape.bindings.hold {
                self.findings.push(finding(&hold.to_failure(), severity_of_hold));
            } else if table.is_named || !has_warned_of_pattern {
                // Each table that is configured by name (`is_named`) gets its warnings. Of those
                // that match a pattern, one serves as an example, because a migration renames the
                // column in every tenant's table.
                for warning in table.resolver.outdated_names() {
                    self.findings.push(finding(&warning, Level::Warning));
                    has_warned_of_pattern = has_warned_of_pattern || !table.is_named;
                }
            }
        }
        Ok(())
    }

    /// Records which other instance holds the polling lease. For a validation, it also reports the
    /// gaps, and the events that column migrations affect.
    ///
    /// It skips a state that was restored from a dump, which cannot say which rows are processed.
    async fn check_stored_state(
        &mut self,
        context: &Context<'_>,
        purpose: PreflightPurpose,
    ) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = context;
        let Some(RelayView { stored, state, catalog, .. }) =
            self.view.as_ref().filter(|it| it.stored.is_trusted)
        else {
            return Ok(());
        };
        self.lease_holder = lease::other_holder(session, &stored.row.slot).await?;
        // Only a validation, as by `pgoutbox check`, counts the rows of the gaps. A starting relay
        // leaves that to its monitor.
        if purpose == PreflightPurpose::Validate {
            let gaps = list_gaps(state, session, &config.source, catalog, &settings.user).await;
            self.findings.extend(
                gaps.into_iter()
                    .map(|gap| slot::gap_finding(&stored.row.slot, config.source.mode, gap)),
            );
            self.findings.extend(migrations::check_past_migrations(state, catalog));
            let parked = migrations::check_parked_events(context, &stored.row.slot, catalog);
            self.findings.extend(Box::pin(parked).await);
        }
        Ok(())
    }
}

fn is_missing_grant(finding: &Finding) -> bool {
    finding.fix.as_ref().is_some_and(|fix| fix.starts_with("`GRANT "))
}

/// Runs all checks on a new SQL session. Returns their results, and the session for further checks
/// unless connecting failed. It never returns `Err`, because every failure becomes a finding.
#[boxed]
pub async fn preflight(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    purpose: PreflightPurpose,
) -> Result<(Preflight, Option<SqlSession>), Failure> {
    let router = Router::new(config);
    let mut preflight = Preflight::default();
    // A running relay is recognized by the `application_name` `pgoutbox:NAME`, so this connection
    // uses a name of another form.
    let session = match client::connect(settings, "pgoutbox check").await {
        Ok(session) => {
            let catalog_cache = CatalogCache::default();
            let context =
                Context { config, settings, session: &session, catalog_cache: &catalog_cache };
            if let Err(failure) = preflight.run_checks(&context, &router, purpose).await {
                preflight.findings.push(Finding::from_failure("server", &failure));
            }
            preflight.catalog_cache = catalog_cache;
            Some(session)
        }
        Err(failure) => {
            preflight.findings.push(Finding::from_failure("connection", &failure));
            None
        }
    };
    if let Some(session) = &session {
        adapt_fixes_to_provider(&mut preflight.findings, session).await;
    }
    if preflight.has_added_tables(&config.source) {
        make_fixes_send_existing_rows(&mut preflight.findings);
    }

    Ok((preflight, session))
}

/// Fails unless a relay with this configuration could start once the running relay has stopped.
/// Also loads its `pauses`.
#[boxed]
pub async fn check_reload(
    config: &Config<PostgresConfig>,
    settings: &Settings,
    pauses: &PauseFollower,
) -> Result<(), Failure> {
    let (mut report, session) =
        Box::pin(preflight(config, settings, PreflightPurpose::Start)).await?;
    if let Some(session) = &session {
        let context = Context { config, settings, session, catalog_cache: &report.catalog_cache };
        if config.source.mode == SourceMode::Wal {
            // Ignore a shortage of walsenders if the running relay has one, because the reload
            // frees it. That holds even if its slot is temporary, or is not the one in `config`.
            if login::Walsenders::read(&context).await?.is_one_held_by_relay {
                report.findings.retain(|finding| finding.subject != "`max_wal_senders`");
            }
            report.findings.push(login::check_for_stream(&context).await);
            adapt_fixes_to_provider(&mut report.findings, session).await;
        } else if let Some(view) = report.slot_to_finish(&config.source) {
            let finding = Box::pin(finish_slot::check(&context, view)).await;
            report.findings.push(finding);
        }
    }
    report.load_pauses_and_verify(session.as_ref(), pauses).await
}

/// Rewrites the fixes for the managed service that hosts the server, such as Amazon RDS. Only a
/// finding with a remedy can be rewritten.
#[boxed]
pub async fn adapt_fixes_to_provider(findings: &mut [Finding], session: &SqlSession) {
    if findings.iter().all(|it| it.remedy.is_none()) {
        return;
    }
    // If the provider cannot be determined, the generic fixes remain.
    let Ok(Some(managed)) = ManagedServer::detect(session).await else { return };
    for finding in findings {
        if let Some(remedy) = finding.remedy.take() {
            finding.fix = Some(remedy.render(Some(&managed)));
        }
    }
}
