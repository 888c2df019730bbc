//! Runs the steps of `pgoutbox init` on a PostgreSQL server. Each step first checks whether it is
//! needed, so that the command can be repeated.
//!
//! The functions of `live` run their SQL on the connected database, instead of writing it into a
//! script.
//!
//! This file sets the order of all steps, and implements those for outbox tables, the publication
//! and grants. The submodules add the others as methods of [`Init`]:
//!
//! | Module | Steps |
//! |---|---|
//! | `consent` | Asks the operator, or fails, before anything is changed |
//! | `table_design` | Refuses a new table whose due times would be ignored, and warns of one that is partitioned by its status |
//! | `state`, `receipts`, `schedule` | Create the tables for the relay's state, for receipts, and for scheduled events |
//! | `register` | Creates a relay's stored state and its slot, and adds newly configured tables to that state |
//! | `previous_slot` | Keeps the backlog of the connector that a new relay replaces, by copying its slot or waiting for it |
//! | `set` | Creates the stored states and the slots of a set of shards. `reshard` uses it through [`prepare_pending_shards`] |
//! | `existing` | Decides whether the rows that a table already has are backfilled or skipped |
//! | `ownership` | Decides who owns the stored state if a trial and a regular relay have the same name |
//! | `polling` | Creates the indexes, triggers and stored state of a polling relay, and prepares status columns |
//! | `partitions` | Creates daily partitions, and the functions that maintain them |
//! | `restart` | Lets `run --init` of an existing relay continue although its role may not set up one of the tables |

mod state;
mod receipts;
mod schedule;
mod polling;
mod existing;
mod consent;
mod table_design;
mod ownership;
mod register;
mod previous_slot;
mod partitions;
mod set;
mod restart;

use std::cell::Cell;

use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres::preflight;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres::setup::TRIAL_COMMENT;
use pgoutbox_postgres::setup::live::{self, RelayRole};
use pgoutbox_postgres::setup::statements::{grants, outbox_grant, schema_grant};
use pgoutbox_postgres_client::{self as client, HasSqlState as _, Settings, SqlState};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_store::relay_row::{missing, relays};
use pgoutbox_postgres_store::shards::members::Member;
use pgoutbox_postgres_store::{deployment, format, shards};
use pgoutbox_postgres_table::CatalogCache;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::{Finding, Level};
use postgres_protocol::escape::escape_identifier;

pub(crate) use self::set::{PendingStep, prepare_pending_shards};
use super::{InitObserver, InitOptions, InitPlan};
use crate::check;

pub(super) const APPLICATION_NAME: &str = "pgoutbox init";

/// How many tables one transaction adds to a publication. Each of them takes a lock.
const MAX_TABLES_PER_TRANSACTION: usize = 200;

/// Connects as the administrator, and runs every step that the configuration needs.
pub(super) async fn run_steps(
    plan: &InitPlan<'_>,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let InitPlan { config, options, settings, admin } = plan;
    let session = &client::connect(admin, APPLICATION_NAME).await?;
    let server_finding = preflight::check_server(session, admin, config.source.mode).await?;
    if server_finding.severity == Level::Error {
        return Err(server_finding.to_failure());
    }

    let user = &settings.user;
    let role = escape_identifier(&settings.user);
    let Some(RelayRole { is_current: is_connected_as_relay, may_replicate }) =
        live::find_role(session, user).await?
    else {
        return Err(Failure::fixable(format!("role `{user}` does not exist"))
            .fix(format!("`CREATE ROLE {role} LOGIN REPLICATION PASSWORD '…'`")));
    };
    if let Some(slot) = &config.source.slot {
        // This fails if a newer release has written the stored state, before anything is changed.
        format::refuse_newer(session, slot).await?;
    }
    deployment::check_member_may_use_slot(session, config).await?;

    let context = Context { config, settings, session, catalog_cache: &CatalogCache::default() };
    let mut init = Init { context, admin, options, observer, backfill_choice: &Cell::default() };
    // The configuration must divide the rows among shards in the same way as the stored state.
    let stored_shards = shards::verify(session, &config.source).await?;
    if stored_shards.get(config.source.sharding.own_shard).is_some_and(Member::is_pending) {
        return init
            .report("deferred", "these shards wait for `reshard`, which creates what they need");
    }

    init.check_previous_slot().await?;
    init.require_consent_to_share_parked_events().await?;
    Box::pin(init.check_table_design(&stored_shards)).await?;
    Box::pin(init.require_polling_order(&stored_shards)).await?;
    init.require_prepared_subscribers().await?;
    init.require_backfill_choice(&stored_shards).await?;

    init.ensure_outbox_tables().await?;
    if options.create_table {
        // Verify again, because the column that assigns rows to shards could not be checked while
        // its table was missing.
        shards::verify(session, &config.source).await?;
    }

    let is_restart = Box::pin(init.is_restart()).await?;

    // Polling needs neither a publication nor a slot.
    if config.source.mode == SourceMode::Table {
        init.ensure_state_tables().await?;
        if !is_connected_as_relay {
            init.grant_relay_privileges().await?;
        }
        init.ensure_daily_partitions().await?;
        init.ensure_schedule_tables().await?;
        let result = init.set_up_polling().await;
        init.tolerate_denial(result, is_restart).await?;
        return init.record_schedule_columns().await;
    }

    // Each shard has its own publication. A relay without `slot` uses a temporary slot and stores
    // nothing, so the steps that concern stored state are left out for it.
    for shard in &config.all_shards() {
        let mut shard_init = init.for_shard(shard);
        if let Some(name) = &shard.source.slot {
            // Added tables must be registered before they are published. `register_added_tables`
            // explains why.
            shard_init.register_added_tables(name).await?;
        }
        let result = shard_init.ensure_publication().await;
        init.tolerate_denial(result, is_restart).await?;
    }
    if config.source.slot.is_some() {
        init.ensure_state_tables().await?;
    }
    if !is_connected_as_relay {
        init.grant_relay_privileges().await?;
    }
    let result = init.prepare_status_columns().await;
    init.tolerate_denial(result, is_restart).await?;
    init.ensure_schedule_tables().await?;
    if config.source.slot.is_some() {
        init.ensure_daily_partitions().await?;
    }

    match &config.source.slot {
        Some(name) => init.ensure_permanent_slots(name).await?,
        None => {
            init.report(
                "deferred",
                "slot: `run` creates a temporary slot that is dropped on exit",
            )?;
        }
    }
    init.record_schedule_columns().await?;

    // A role without the REPLICATION attribute may still be able to replicate, because managed
    // services use role memberships instead. So `init` tries to connect, and only warns:
    // granting the privilege is left to a superuser.
    if !may_replicate {
        let mut findings = [check::check_replication_connection(&context).await];
        preflight::adapt_fixes_to_provider(&mut findings, session).await;
        for Finding { message, fix, .. } in findings.iter().filter(|it| it.severity == Level::Error)
        {
            let fix = fix.as_ref().map_or_else(String::new, |fix| format!("; {fix}"));
            init.report("warning", &format!("role {user} cannot replicate: {message}{fix}"))?;
        }
    }
    Ok(())
}

/// What the steps of one `init` share.
struct Init<'a> {
    /// Holds the administrator's SQL session, but the connection settings of the relay's role.
    context: Context<'a>,
    /// The connection settings of the administrator.
    admin: &'a Settings,
    options: &'a InitOptions,
    observer: &'a mut dyn InitObserver,
    /// Whether existing rows are backfilled, or `None` if nobody was asked. All shards share it.
    backfill_choice: &'a Cell<Option<bool>>,
}

impl Init<'_> {
    /// Returns an `Init` that runs steps for the shard that `config` describes.
    fn for_shard<'b>(&'b mut self, config: &'b Config<PostgresConfig>) -> Init<'b> {
        let Self { context, admin, options, backfill_choice, .. } = *self;
        Init {
            context: Context { config, ..context },
            admin,
            options,
            backfill_choice,
            observer: self.observer,
        }
    }

    /// Reports one step, such as `created` and `publication orders`.
    fn report(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        if self.options.is_brief && ["exists", "deferred"].contains(&verb) {
            return Ok(());
        }
        // A grant is reported as its SQL statement, whose keyword would repeat the verb `granted`.
        self.observer.report(verb, what.strip_prefix("GRANT ").unwrap_or(what))
    }

    fn warn(&mut self, Finding { subject, message, fix, .. }: &Finding) -> Result<(), Failure> {
        let fix = fix.as_ref().map_or_else(String::new, |fix| format!("; {fix}"));
        self.report("warning", &format!("{subject} {message}{fix}"))
    }

    /// Checks that the outbox tables exist, and creates the missing ones if `--create-table` is
    /// set.
    async fn ensure_outbox_tables(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let catalog = self.context.catalog().await?;
        if let Some(error) = preflight::large_object::check_payload_columns(&catalog).first() {
            return Err(error.to_failure());
        }

        for table in &publication::configured_tables(session, &config.source).await? {
            let name = TableName::from(table);
            if let Some(found) = catalog.tables.values().find(|it| it.name == name) {
                let order = found.sort_column().map(|order| format!(", ordered by {order}"));
                self.report("exists", &format!("table {name}{}", order.unwrap_or_default()))?;
                continue;
            }

            // A table that is missing because it was renamed must not be created again.
            let renamed = relays::current_table_name(session, &name).await?;
            if renamed.is_some() || !self.options.create_table {
                return Err(relays::missing_table_failure(session, &name).await?);
            }
            let is_partitioned = self.options.partitioned;
            if is_partitioned {
                partitions::check_name_length(&name)?;
            }
            live::create_table(session, table, is_partitioned).await?;
            let how = match is_partitioned {
                true => " with daily partitions; its primary key is (id, created_at)",
                false => "",
            };
            self.report("created", &format!("table {name}{how}"))?;
        }
        Ok(())
    }

    /// Creates or repairs the publication, and fails if it still does not cover the outbox tables.
    ///
    /// `live::change_publication` rejects a change that would break the application's updates and
    /// deletes on a table without a replica identity. Its last argument exempts the tables on
    /// which updates and deletes fail already.
    async fn ensure_publication(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let name = &config.source.publication;
        let catalog = self.context.catalog().await?;
        if publication::exists(session, name).await? {
            self.check_publication_sharing(name).await?;
            self.report("exists", &format!("publication {name}"))?;
        } else {
            let tables = publication::configured_tables(session, source).await?;
            let filters = catalog.shard_predicates();
            let mut sql = publication::create_sql(source, &tables, &filters);
            // The comment records that a trial has created the publication.
            if source.trial.is_some() {
                let name = escape_identifier(name);
                let comment = literal(TRIAL_COMMENT);
                sql += &format!("COMMENT ON PUBLICATION {name} IS {comment};\n");
            }
            let error_context = format!("creating publication `{name}`");
            let created =
                live::change_publication(session, config, &catalog, &error_context, &sql, &[])
                    .await;
            created.map_err(|failure| match &config.file {
                // The usual fix suggests `init --print`, which needs a configuration file. A trial
                // has none, so its fix quotes the SQL.
                None if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                    failure.fix(publication::create_as_administrator_fix(&sql))
                }
                _ => failure,
            })?;
            self.report("created", &format!("publication {name}"))?;
        }

        // Grant the privileges before the repairs below. A running relay streams a table as soon as
        // it is published, and must by then be able to backfill its earlier rows.
        let mut coverage = preflight::coverage(session, config, &catalog).await?;
        if !coverage.omissions.is_empty() {
            self.grant_outbox_privileges().await?;
        }

        // Three things are repaired: a shard's row filter, missing tables, and the published
        // operations. Any other restriction of the publication is assumed to be deliberate.
        if coverage.has_wrong_filter {
            let filters = catalog.shard_predicates();
            let sql = publication::set_tables_sql(name, &filters);
            session.batch(&format!("changing publication `{name}`"), &sql).await?;
            self.report(
                "changed",
                &format!("publication {name}: it has this shard's row filter again"),
            )?;
            coverage = preflight::coverage(session, config, &catalog).await?;
        }

        let missing_tables = &coverage.unlisted;
        let mut statements = Vec::new();
        for (table, filter) in missing_tables {
            // `ONLY` excludes inheritance children, which have their own entries if they are
            // missing too.
            statements.push(format!(
                "ALTER PUBLICATION {} ADD TABLE ONLY {}",
                escape_identifier(name),
                publication::table_clause(table, filter.as_ref())
            ));
        }
        for statements in statements.chunks(MAX_TABLES_PER_TRANSACTION) {
            let error_context = format!("adding to publication `{name}`");
            live::change_publication(
                session,
                config,
                &catalog,
                &error_context,
                &statements.join("; "),
                &coverage.without_replica_identity,
            )
            .await?;
        }
        for (table, _) in missing_tables {
            self.report("added", &format!("table {table} to publication {name}"))?;
        }
        if !missing_tables.is_empty() {
            coverage = preflight::coverage(session, config, &catalog).await?;
        }

        // If the publication's `publish` option must change, `operations` is its new value.
        if let Some(operations) = &coverage.corrected_publish_option {
            let sql = publication::publish_sql(name, operations);
            let error_context = format!("changing publication `{name}`");
            live::change_publication(session, config, &catalog, &error_context, &sql, &[]).await?;
            self.report("changed", &format!("publication {name}: it publishes {operations}"))?;
            coverage = preflight::coverage(session, config, &catalog).await?;
        }

        for table in &coverage.without_replica_identity {
            let warning = preflight::replica_identity_warning(source, table);
            self.report("warning", &format!("{}: {}", warning.subject, warning.message))?;
        }
        match coverage.omissions.into_iter().next() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Sets up the slot `name`, or those of all shards. Warns if that creates a slot which can fill
    /// the disk, because a relay that is not running cannot report it.
    async fn ensure_permanent_slots(&mut self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let had_slot = slot::describe(session, name).await?.is_some();
        let result = if config.source.sharding.has_multiple_shards() {
            Box::pin(self.ensure_shards()).await
        } else {
            self.ensure_slot(name).await
        };

        // A step that has failed may still have created the slot. Under `run --init`, the relay
        // logs the warning itself.
        let is_new_slot = !had_slot && matches!(slot::describe(session, name).await, Ok(Some(_)));
        if is_new_slot
            && self.options.is_manual
            && let Some(warning) = preflight::server::check_wal_limit(session, name).await?
        {
            let mut findings = [warning];
            preflight::adapt_fixes_to_provider(&mut findings, session).await;
            let [warning] = &findings;
            self.warn(warning)?;
        }
        result
    }

    /// Fails if a new relay would use another relay's publication without `--share-publication`,
    /// because a change for one relay would affect both.
    async fn check_publication_sharing(&self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        if let Some(slot) = &config.source.slot
            && !self.options.share_publication
            && let Some(other) = relays::other_reader(session, slot, name).await?
        {
            let message = format!("publication `{name}` is used by the relay with slot `{other}`");
            let failure = Failure::fixable(message).fix(format!(
                "set a different `source.postgres.publication`, or share this one: `{INIT} --share-publication`"
            ));
            let set = config.source.sharding.set_name.as_deref().unwrap_or(slot);
            return Err(missing::list_relays(session, set, failure).await);
        }
        Ok(())
    }

    /// Grants the privileges on the outbox tables and their schemas, unless `init` is connected as
    /// the relay's role.
    async fn grant_outbox_privileges(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = self.context;
        if live::find_role(session, &settings.user).await?.is_some_and(|role| role.is_current) {
            return Ok(());
        }
        for table in &publication::configured_tables(session, &config.source).await? {
            let needed = vec![outbox_grant(table, settings), schema_grant(&table.schema, settings)];
            self.grant_missing(needed).await?;
        }
        Ok(())
    }

    async fn grant_relay_privileges(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session, .. } = self.context;
        let tables = publication::configured_tables(session, &config.source).await?;
        self.grant_missing(grants(config, &tables, settings)).await
    }

    /// Grants the missing privileges. Each pair has a `GRANT` statement, and a query that tests
    /// whether it is in effect.
    async fn grant_missing(&mut self, grants: Vec<(String, String)>) -> Result<(), Failure> {
        let session = self.context.session;
        for (grant, test_query) in grants {
            if live::grant_if_missing(session, &grant, &test_query).await? {
                self.report("granted", &grant)?;
            }
        }
        Ok(())
    }
}
