//! What goes, what stays and why.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;

use super::leaving::Leaving;
use super::leftovers::LeftoverSearch;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::jobs::schedule;
use crate::postgres::replication::quote::{TableName, literal};
use crate::postgres::setup::TRIAL_COMMENT;
use crate::postgres::source::poll::WakeupTrigger;
use crate::postgres::store::receipts::schema::{self, ReceiptAccess};
use crate::postgres::store::relays;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::report::teardown::DropStep;

/// How long a statement is retried while a table is locked.
const LOCK_RETRIES: Duration = Duration::from_secs(60);

const SLOTS: &str = "SELECT slot_name::text FROM pg_replication_slots WHERE plugin = 'pgoutput' AND database = current_database()";

const PUBLICATION: &str = "\
SELECT coalesce(obj_description(oid, 'pg_publication'), '')
FROM pg_publication
WHERE pubname = $1::text::name";

/// What else is in our schema, such as somebody's function.
const STRANGER: &str = "\
SELECT pg_describe_object(classid, objid, objsubid)
FROM pg_depend
WHERE refclassid = 'pg_namespace'::regclass
  AND refobjid = (SELECT oid FROM pg_namespace WHERE nspname = 'pgoutbox')
  AND NOT (classid = 'pg_class'::regclass
           AND objid IN (SELECT to_regclass('pgoutbox.' || name) FROM unnest($1::text[] || 'receipts_number_seq'::text) AS name))
  AND NOT (classid = 'pg_proc'::regclass
           AND objid IN (SELECT oid FROM pg_proc
                         WHERE proname IN ('notify', 'make_partitions', 'drop_partition')))
LIMIT 1";

/// Ours, as DROP takes them.
const FUNCTIONS: &str = "\
SELECT string_agg(oid::regprocedure::text, ', ')
FROM pg_proc
WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'pgoutbox')";

impl DropStep {
    /// Its part of the main transaction, with the semicolon.
    fn statement(&self) -> Option<String> {
        match self {
            Self::Drop(_, sql) | Self::DropSlot(_, sql) | Self::End(_, sql) => {
                Some(format!("{sql}; "))
            }
            Self::DropLocking(..) | Self::Keep(..) => None,
        }
    }
}

/// Drops each trigger and index in its own transaction, and then everything else in one. `slots` drops the slots, if `session` may not.
pub async fn execute(
    session: &SqlSession,
    slots: Option<&SqlSession>,
    steps: &[DropStep],
) -> Result<(), Failure> {
    for step in steps {
        if let DropStep::DropLocking(what, sql) = step {
            session.ddl(&format!("dropping {what}"), sql, LOCK_RETRIES).await?;
        }
    }
    let statements = |of_slots: bool| -> String {
        let steps = steps
            .iter()
            .filter(|it| matches!(it, DropStep::DropSlot(..) | DropStep::End(..)) == of_slots);
        steps.filter_map(DropStep::statement).collect()
    };
    let objects = statements(false);
    let of_slots = statements(true);
    let removes_receipts =
        steps.iter().any(|step| matches!(step, DropStep::Drop(_, sql) if schema::is_removal(sql)));
    let limits = if removes_receipts {
        Limits::INHERITED.followed_by(schema::REMOVAL_LIMITS)
    } else {
        Limits::INHERITED
    };

    let Some(slots) = slots else {
        return transaction(session, limits, &(objects + &of_slots)).await;
    };
    // A trial shows that the rest can follow. The state goes last, because only it says that the slot is the relay's.
    // BEGIN includes the preceding statements of the query.
    transaction(session, limits, &format!("{objects}BEGIN; ROLLBACK")).await?;
    transaction(slots, Limits::INHERITED, &of_slots).await?;
    transaction(session, limits, &objects).await
}

async fn transaction(session: &SqlSession, limits: Limits, sql: &str) -> Result<(), Failure> {
    if sql.is_empty() {
        return Ok(());
    }
    session
        .ddl_with_limits("dropping the relay's database objects", limits, sql, LOCK_RETRIES)
        .await
}

/// The steps that remove a relay, or all shards of the set `set`, in the order in which they are done. They end with
/// what stays, which includes the privileges of the relay's `role`, if that is known.
pub async fn steps(
    session: &SqlSession,
    set: Option<&str>,
    all: &[Leaving],
    role: Option<&str>,
) -> Result<Vec<DropStep>, Failure> {
    let mut steps = Vec::new();
    let mut others = 0;
    let names: Vec<&str> = all.iter().filter_map(|it| it.name.as_deref()).collect();
    for leaving in all {
        steps.extend(leaving.publication(session).await?);
    }
    if let Some(set) = set {
        steps.extend(triggers(session, &WakeupTrigger::of(set)).await?);
    }
    for leaving in all {
        others += leaving.rows(session, &names, &mut steps).await?;
    }
    let has_receipts = ReceiptAccess::read(session, None).await? != ReceiptAccess::Missing;
    if let Some(first) = all.first().filter(|_| has_receipts) {
        steps.extend(first.receipts(session, &names).await?);
    }
    let mut drops_schema = false;
    if let Some(first) = all.first().filter(|it| others == 0 && !it.tables.is_empty()) {
        let kept = |name| {
            DropStep::Keep(
                format!("table {name}"),
                "the application's scheduled events wait there for a relay".to_owned(),
            )
        };
        steps.extend(schedule::existing_tables(session).await?.into_iter().map(kept));
        let schema_step = first.schema(session, has_receipts).await?;
        drops_schema = matches!(schema_step, DropStep::Drop(..));
        steps.push(schema_step);
    }
    steps.extend(all.iter().flat_map(Leaving::reader_and_slot));
    steps.extend(LeftoverSearch { session, leaving: all, role, drops_schema }.steps().await);
    Ok(steps)
}

async fn triggers(session: &SqlSession, trigger: &WakeupTrigger) -> Result<Vec<DropStep>, Failure> {
    let step = |table: &TableName| {
        let what = format!("trigger {} on table {table}", trigger.name());
        DropStep::DropLocking(what, trigger.drop_sql(table))
    };
    Ok(trigger.tables(session).await?.iter().map(step).collect())
}

impl Leaving {
    /// What becomes of the publication, if it exists.
    pub async fn publication(&self, session: &SqlSession) -> Result<Option<DropStep>, Failure> {
        let Some(source) = &self.source else { return Ok(None) };
        let name = &source.publication;
        let doing = format!("inspecting publication `{name}`");
        let Some(row) = session.query_opt(&doing, PUBLICATION, &[name]).await? else {
            return Ok(None);
        };
        let what = format!("publication {name}");
        // No other client has a use for one shard's rows.
        let is_of_shard = source.sharding.is_split() || self.is_shard();
        let reader = if is_of_shard { None } else { self.other_reader(session, name).await? };
        let drop = format!("DROP PUBLICATION {}", escape_identifier(name));
        let comment: &str = row.get(0);
        let (is_ours, creator) = if self.is_trial {
            (comment == TRIAL_COMMENT, "a trial")
        } else {
            (comment.starts_with("pgoutbox: "), "`init`")
        };
        Ok(Some(match reader {
            Some(slot) => DropStep::Keep(what, format!("slot {slot} may use it")),
            None if !is_ours => DropStep::Keep(
                what,
                format!("not marked as created by {creator}; if it is no longer needed: `{drop}`"),
            ),
            None => DropStep::Drop(what, drop),
        }))
    }

    /// Who else may read the publication. A relay's state says what it reads; another client's slot may read any.
    async fn other_reader(
        &self,
        session: &SqlSession,
        publication: &str,
    ) -> Result<Option<String>, Failure> {
        let mut names: Vec<String> = session
            .query("listing slots", SLOTS, &[])
            .await?
            .iter()
            .map(|row| row.get(0))
            .collect();
        names.extend(self.relays.iter().map(|relay| relay.row.slot.clone()));
        names.sort();
        let leaves = self.name.as_ref().filter(|_| self.slot.is_none() || self.drops_slot);
        for name in names.into_iter().filter(|name| Some(name) != leaves) {
            match self.relays.iter().find(|relay| relay.row.slot == name) {
                Some(relay)
                    if relay.publication(session).await?.is_some_and(|it| it != publication) => {}
                _ => return Ok(Some(name)),
            }
        }
        Ok(None)
    }

    /// Adds the steps for the state and the parked events. Returns how many rows belong to relays that stay.
    async fn rows(
        &self,
        session: &SqlSession,
        leaving: &[&str],
        steps: &mut Vec<DropStep>,
    ) -> Result<u64, Failure> {
        let mut others = 0;
        for table in &self.tables {
            let name = self.name.as_deref().unwrap_or_default();
            let (own, foreign, delete) = relays::removal(session, table, name, leaving).await?;
            others += foreign;
            let what = match *table {
                "relay" => format!("relay state for slot {name}"),
                _ => format!("{} of slot {name}", counted(own, "parked event")),
            };
            steps.extend((own > 0).then_some(DropStep::Drop(what, delete)));
        }
        Ok(others)
    }

    /// The receipts go with the last shard of their relay.
    async fn receipts(
        &self,
        session: &SqlSession,
        leaving: &[&str],
    ) -> Result<Option<DropStep>, Failure> {
        let Some(relay) = self.membership().map(|it| &it.set).or(self.name.as_ref()) else {
            return Ok(None);
        };
        let stays =
            self.relays.iter().any(|it| it.set() == relay && !leaving.contains(&&*it.row.slot));
        let is_removed = !stays && schema::has_rows(session, relay).await?;
        Ok(is_removed
            .then(|| DropStep::Drop(format!("receipts of {relay}"), schema::removal_sql(relay))))
    }

    /// The tables and the schema go with the last relay.
    async fn schema(&self, session: &SqlSession, has_receipts: bool) -> Result<DropStep, Failure> {
        let what = "schema pgoutbox".to_owned();
        let receipts = schema::TABLES.into_iter().filter(|_| has_receipts);
        let tables: Vec<_> = self.tables.iter().copied().chain(receipts).collect();
        let stranger = session.query_opt("inspecting the schema", STRANGER, &[&tables]).await?;
        Ok(match stranger {
            Some(row) => {
                let stranger: &str = row.get(0);
                DropStep::Keep(what, format!("it also contains {stranger}"))
            }
            None => {
                let tables: Vec<_> = tables.iter().map(|it| format!("pgoutbox.{it}")).collect();
                let functions = session.query_one("listing functions", FUNCTIONS, &[]).await?;
                let functions: Option<String> = functions.get(0);
                let functions = functions.map(|all| format!("DROP FUNCTION {all} CASCADE; "));
                let drop = format!(
                    "{}DROP TABLE {}; DROP SCHEMA pgoutbox",
                    functions.unwrap_or_default(),
                    tables.join(", ")
                );
                DropStep::Drop(format!("{what}: no relays remain"), drop)
            }
        })
    }

    fn reader_and_slot(&self) -> Vec<DropStep> {
        let (Some(name), Some(slot)) = (&self.name, &self.slot) else { return Vec::new() };
        let what = format!("slot {name}");
        let drop = format!("SELECT pg_drop_replication_slot({})", literal(name));
        if let Some(database) = slot.database.as_ref().filter(|_| !slot.is_here) {
            return vec![DropStep::Keep(what, format!("it belongs to database `{database}`"))];
        }
        if !self.drops_slot {
            let why = format!("another client created it; if it is no longer needed: `{drop}`");
            return vec![DropStep::Keep(what, why)];
        }
        // Waits until it has ended: then nobody is as fast as the next statement.
        let end = slot.holder.as_ref().map(|holder| {
            let end = format!("SELECT pg_terminate_backend({}, 5000)", holder.pid);
            DropStep::End(format!("the connection of {holder} to slot {name}"), end)
        });
        end.into_iter().chain([DropStep::DropSlot(what, drop)]).collect()
    }
}
