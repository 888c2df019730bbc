//! The steps of `init` on a live server, each of which first looks whether it is done.

mod state;
mod receipts;
mod schedule;
mod polling;
mod existing;
mod ownership;
mod register;
mod partitions;
mod set;

use std::cell::Cell;

use postgres_protocol::escape::escape_identifier;

pub(in crate::admin) use self::set::{PendingStep, pending};
use super::{InitObserver, InitOptions, InitPlan};
use crate::admin::check;
use crate::config::{Config, PostgresConfig, SourceMode};
use crate::postgres::client::{self, HasSqlState as _, Settings, SqlState};
use crate::postgres::preflight;
use crate::postgres::preflight::Context;
use crate::postgres::replication::publication::{self, Coverage};
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::setup::TRIAL_COMMENT;
use crate::postgres::setup::live::{self, RelayRole};
use crate::postgres::setup::statements::grants;
use crate::postgres::store::members::Member;
use crate::postgres::store::shards;
use crate::postgres::store::{StateFormat, relays};
use crate::postgres::table::Catalog;
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::report::finding::{Finding, Level};

pub(super) const APPLICATION_NAME: &str = "pgoutbox init";

/// Tables per transaction, each of which takes a lock.
const ADDED_AT_ONCE: usize = 200;

pub(super) async fn prepare(
    plan: &InitPlan<'_>,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let InitPlan { config, options, settings, admin } = plan;
    let session = &client::connect(admin, APPLICATION_NAME).await?;
    let server = preflight::suitable_server(session, admin, config.source.mode).await?;
    if server.severity == Level::Error {
        return Err(server.failure());
    }
    let user = &settings.user;
    let role = escape_identifier(&settings.user);
    let Some(RelayRole { is_current, may_replicate }) = live::role(session, user).await? else {
        return Err(Failure::fixable(format!("role `{user}` does not exist"))
            .fix(format!("`CREATE ROLE {role} LOGIN REPLICATION PASSWORD '…'`")));
    };
    if let Some(slot) = &config.source.slot {
        // Refuses a newer format before anything is changed.
        StateFormat::read(session, slot).await?;
    }
    let context = Context { config, settings, session };
    let mut init = Init { context, admin, options, observer, answer: &Cell::default() };
    let members = shards::verify(session, &config.source).await?;
    if members.get(config.source.sharding.own).is_some_and(Member::is_pending) {
        return init
            .say("deferred", "these shards wait for `reshard`, which creates what they need");
    }
    init.tables().await?;
    if options.create_table {
        shards::verify(session, &config.source).await?;
    }
    if config.source.mode == SourceMode::Table {
        init.own_tables().await?;
        if !is_current {
            init.grants().await?;
        }
        init.partitions().await?;
        init.schedules().await?;
        return init.polling().await;
    }
    for shard in &config.all_shards() {
        let mut init = init.for_shard(shard);
        if let Some(name) = &shard.source.slot {
            init.register_added(name).await?;
        }
        init.publication().await?;
    }
    if config.source.slot.is_some() {
        init.own_tables().await?;
    }
    if !is_current {
        init.grants().await?;
    }
    init.marked_tables().await?;
    init.schedules().await?;
    if config.source.slot.is_some() {
        init.partitions().await?;
    }
    match &config.source.slot {
        Some(_) if config.source.sharding.is_split() => init.set().await?,
        Some(name) => init.slot(name).await?,
        None => {
            init.say("deferred", "slot: `run` creates a temporary slot that is dropped on exit")?;
        }
    }
    // Its attributes do not tell: clouds have roles of their own for it. `init` leaves that decision to a superuser.
    if !may_replicate {
        let mut tried = [check::replication_connection(&context).await];
        preflight::reword(&mut tried, session).await;
        for Finding { message, fix, .. } in tried.iter().filter(|it| it.severity == Level::Error) {
            let fix = fix.as_ref().map_or_else(String::new, |fix| format!("; {fix}"));
            init.say("warning", &format!("role {user} cannot replicate: {message}{fix}"))?;
        }
    }
    Ok(())
}

struct Init<'a> {
    /// The session is the administrator's, the settings are the relay's.
    context: Context<'a>,
    admin: &'a Settings,
    options: &'a InitOptions,
    observer: &'a mut dyn InitObserver,
    /// The operator's choice for existing rows, which holds for all shards.
    answer: &'a Cell<Option<bool>>,
}

impl Init<'_> {
    fn for_shard<'b>(&'b mut self, config: &'b Config<PostgresConfig>) -> Init<'b> {
        let Self { context, admin, options, answer, .. } = *self;
        Init {
            context: Context { config, ..context },
            admin,
            options,
            answer,
            observer: self.observer,
        }
    }

    /// One line of progress: what was done to what.
    fn say(&mut self, verb: &str, what: &str) -> Result<(), Failure> {
        if self.options.is_brief && ["exists", "deferred"].contains(&verb) {
            return Ok(());
        }
        self.observer.report(verb, what.strip_prefix("GRANT ").unwrap_or(what))
    }

    fn warn(&mut self, Finding { subject, message, fix, .. }: &Finding) -> Result<(), Failure> {
        let fix = fix.as_ref().map_or_else(String::new, |fix| format!("; {fix}"));
        self.say("warning", &format!("{subject} {message}{fix}"))
    }

    async fn tables(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let catalog = Catalog::read(session, &config.source, Vec::new()).await?;
        for table in &publication::tables(session, &config.source).await? {
            let name = TableName::from(table);
            if let Some(found) = catalog.tables.values().find(|it| it.name == name) {
                let order = found.order.as_ref().map(|order| format!(", ordered by {order}"));
                self.say("exists", &format!("table {name}{}", order.unwrap_or_default()))?;
                continue;
            }
            let renamed = relays::renamed(session, &name).await?;
            if renamed.is_some() || !self.options.create_table {
                return Err(relays::missing_table(session, &name).await?);
            }
            let is_partitioned = self.options.partitioned;
            if is_partitioned {
                partitions::has_room(&name)?;
            }
            live::create_table(session, table, is_partitioned).await?;
            let how = match is_partitioned {
                true => " with daily partitions; its primary key is (id, created_at)",
                false => "",
            };
            self.say("created", &format!("table {name}{how}"))?;
        }
        // Under `run --init`, the relay logs these warnings.
        if self.options.is_manual {
            preflight::large_object::payloads(&catalog).iter().try_for_each(|it| self.warn(it))?;
        }
        Ok(())
    }

    async fn publication(&mut self) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        let source = &config.source;
        let name = &config.source.publication;
        if publication::exists(session, name).await? {
            self.may_share(name).await?;
            self.say("exists", &format!("publication {name}"))?;
        } else {
            let tables = publication::tables(session, source).await?;
            let filters = Catalog::shard_filters(session, source).await?;
            let mut sql = publication::create_sql(source, &tables, &filters);
            if source.trial.is_some() {
                let name = escape_identifier(name);
                let comment = literal(TRIAL_COMMENT);
                sql += &format!("COMMENT ON PUBLICATION {name} IS {comment};\n");
            }
            let doing = format!("creating publication `{name}`");
            let created = live::publish(session, config, &doing, &sql, &[]).await;
            created.map_err(|failure| match &config.file {
                // Without a file, `init --print` has nothing to print.
                None if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
                    failure.fix(publication::create_as_administrator(&sql))
                }
                _ => failure,
            })?;
            self.say("created", &format!("publication {name}"))?;
        }
        // A publication that lacks a whole table gets it, as it gets what a table's policy waits for; anything else
        // about it is on purpose.
        if preflight::coverage(session, config).await?.has_wrong_filter {
            let sql =
                publication::set_tables_sql(name, &Catalog::shard_filters(session, source).await?);
            session.batch(&format!("changing publication `{name}`"), &sql).await?;
            self.say(
                "changed",
                &format!("publication {name}: it has this shard's row filter again"),
            )?;
        }
        let Coverage { unlisted, endangered, .. } = preflight::coverage(session, config).await?;
        let mut statements = Vec::new();
        for (table, filter) in &unlisted {
            // Its inheritance children are listed separately, if they are missing too.
            statements.push(format!(
                "ALTER PUBLICATION {} ADD TABLE ONLY {}",
                escape_identifier(name),
                publication::listed(table, filter.as_ref())
            ));
        }
        for statements in statements.chunks(ADDED_AT_ONCE) {
            let doing = format!("adding to publication `{name}`");
            live::publish(session, config, &doing, &statements.join("; "), &endangered).await?;
        }
        for (table, _) in &unlisted {
            self.say("added", &format!("table {table} to publication {name}"))?;
        }
        let coverage = preflight::coverage(session, config).await?;
        if let Some(operations) = &coverage.publish {
            let sql = publication::publish_sql(name, operations);
            let doing = format!("changing publication `{name}`");
            live::publish(session, config, &doing, &sql, &[]).await?;
            self.say("changed", &format!("publication {name}: it publishes {operations}"))?;
        }
        let coverage = preflight::coverage(session, config).await?;
        for table in &coverage.endangered {
            let warning = preflight::endangered(source, table);
            self.say("warning", &format!("{}: {}", warning.subject, warning.message))?;
        }
        match coverage.gaps.into_iter().next() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// A new relay does not take another one's publication by chance: a change for one would change both.
    async fn may_share(&self, name: &str) -> Result<(), Failure> {
        let Context { config, session, .. } = self.context;
        if let (Some(slot), false) = (&config.source.slot, self.options.share_publication)
            && let Some(other) = relays::other_reader(session, slot, name).await?
        {
            let message = format!("publication `{name}` is used by the relay with slot `{other}`");
            return Err(Failure::fixable(message).fix(
                format!("set a different `source.postgres.publication`, or share this one: `{INIT} --share-publication`"),
            ));
        }
        Ok(())
    }

    async fn grants(&mut self) -> Result<(), Failure> {
        let Context { config, settings, session } = self.context;
        let tables = publication::tables(session, &config.source).await?;
        self.grant(grants(config, &tables, settings)).await
    }

    /// Grants what is not granted yet; each grant comes with the query that says so.
    async fn grant(&mut self, grants: Vec<(String, String)>) -> Result<(), Failure> {
        let session = self.context.session;
        for (grant, test) in grants {
            if live::grant_if_missing(session, &grant, &test).await? {
                self.say("granted", &grant)?;
            }
        }
        Ok(())
    }
}
