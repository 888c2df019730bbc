//! Plans and executes the steps of `pgoutbox drop`.
//!
//! Each [`DropStep`] describes an object, and has either the SQL that removes it or the reason why
//! it is kept. An object that another relay or client may need is always kept.
//!
//! A `DropLocking` step locks one of the application's tables. A *wakeup trigger* notifies a
//! polling relay of new rows.
//!
//! The imported module `schema` provides the SQL for the receipt tables.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_jobs::schedule;
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_source::poll::WakeupTrigger;
use pgoutbox_postgres_store::receipts::schema::{self, ReceiptAccess};
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::teardown::DropStep;
use postgres_protocol::escape::escape_identifier;

use super::leftovers::LeftoverSearch;
use super::relay_to_drop::RelayToDrop;
use crate::setup::TRIAL_COMMENT;

/// How long a statement is retried while a table is locked.
const LOCK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const LOCAL_SLOTS_SQL: &str = "SELECT slot_name::text FROM pg_replication_slots WHERE plugin = 'pgoutput' AND database = current_database()";

const HAS_SCHEMA_SQL: &str = "SELECT to_regnamespace('pgoutbox') IS NOT NULL";

const PUBLICATION_COMMENT_SQL: &str = "\
SELECT coalesce(obj_description(oid, 'pg_publication'), '')
FROM pg_publication
WHERE pubname = $1::text::name";

/// Describes one object in the schema `pgoutbox` that is not the relay's own. The relay's objects
/// are the tables in `$1`, and the sequence and functions that the query names.
const UNRELATED_OBJECT_SQL: &str = "\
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

/// Lists the functions in the schema `pgoutbox`, in the syntax of `DROP FUNCTION`.
const FUNCTION_SIGNATURES_SQL: &str = "\
SELECT string_agg(oid::regprocedure::text, ', ')
FROM pg_proc
WHERE pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = 'pgoutbox')";

/// Returns the step's SQL with a semicolon, if the step belongs to the main transaction.
fn statement_of(step: &DropStep) -> Option<String> {
    match step {
        DropStep::Drop(_, sql)
        | DropStep::DropSlot(_, sql)
        | DropStep::TerminateConnection(_, sql) => Some(format!("{sql}; ")),
        DropStep::DropLocking(..) | DropStep::Keep(..) => None,
    }
}

/// Drops each trigger and index in its own transaction, and then everything else in one. If
/// `session` lacks the REPLICATION privilege, the caller passes a `slot_session`, which drops the
/// slots separately.
#[boxed]
pub async fn execute(
    session: &SqlSession,
    slot_session: Option<&SqlSession>,
    steps: &[DropStep],
) -> Result<(), Failure> {
    for step in steps {
        if let DropStep::DropLocking(what, sql) = step {
            session.ddl(&format!("dropping {what}"), sql, LOCK_RETRY_TIMEOUT).await?;
        }
    }

    let mut objects_sql = String::new();
    let mut slots_sql = String::new();
    for step in steps {
        let Some(statement) = statement_of(step) else { continue };
        if matches!(step, DropStep::DropSlot(..) | DropStep::TerminateConnection(..)) {
            slots_sql.push_str(&statement);
        } else {
            objects_sql.push_str(&statement);
        }
    }

    // The SQL that deletes receipts raises the statement timeout to `REMOVAL_LIMITS`, because it
    // can take long. The other statements keep the SQL session's timeouts (`Limits::INHERITED`).
    // `followed_by` extends the client's own deadline, so that it allows for both.
    let removes_receipts =
        steps.iter().any(|step| matches!(step, DropStep::Drop(_, sql) if schema::is_removal(sql)));
    let limits = if removes_receipts {
        Limits::INHERITED.followed_by(schema::REMOVAL_LIMITS)
    } else {
        Limits::INHERITED
    };

    let Some(slot_session) = slot_session else {
        return run_transaction(session, limits, &(objects_sql + &slots_sql)).await;
    };
    // Dropping a slot cannot be undone, so a dry run first proves that the other objects can be
    // dropped. The statements of one query run in an implicit transaction. The trailing `BEGIN`
    // makes that transaction explicit, and `ROLLBACK` then undoes all of it.
    run_transaction(session, limits, &format!("{objects_sql}BEGIN; ROLLBACK")).await?;
    run_transaction(slot_session, Limits::INHERITED, &slots_sql).await?;
    // The stored state is removed last, because it is the only evidence that the slot belongs to
    // the relay.
    run_transaction(session, limits, &objects_sql).await
}

/// Drops the schema `pgoutbox` if it has outlived `dropped` and every other relay, and
/// returns that step. Two concurrent drops each plan to keep the schema for the other's relay.
#[boxed]
pub async fn drop_unused_schema(
    session: &SqlSession,
    dropped: &RelayToDrop,
) -> Result<Option<DropStep>, Failure> {
    let schema = session.query_one("looking for the schema", HAS_SCHEMA_SQL, &[]).await?;
    let has_schema: bool = schema.get(0);
    if !has_schema || dropped.state_tables.is_empty() {
        return Ok(None);
    }
    let remaining_rows = dropped.add_row_deletion_steps(session, &[], &mut Vec::new()).await?;
    if remaining_rows > 0 {
        return Ok(None);
    }

    let current_role = None;
    let has_receipts = ReceiptAccess::read(session, current_role).await? != ReceiptAccess::Missing;
    let step = dropped.schema_step(session, has_receipts).await?;
    let Some(sql) = statement_of(&step) else { return Ok(None) };
    run_transaction(session, Limits::INHERITED, &sql).await?;
    Ok(Some(step))
}

async fn run_transaction(session: &SqlSession, limits: Limits, sql: &str) -> Result<(), Failure> {
    if sql.is_empty() {
        return Ok(());
    }
    session
        .ddl_with_limits("dropping the relay's database objects", limits, sql, LOCK_RETRY_TIMEOUT)
        .await
}

/// Returns the steps that remove `dropped_relays`, in the order of execution.
///
/// `set` is the name of the relay or set whose wakeup triggers are dropped too. With `None`, the
/// triggers remain. The last steps list what is kept, which includes the privileges of the relay's
/// `role`, if that is known.
#[boxed]
pub async fn plan_steps(
    session: &SqlSession,
    set: Option<&str>,
    dropped_relays: &[RelayToDrop],
    role: Option<&str>,
) -> Result<Vec<DropStep>, Failure> {
    let mut steps = Vec::new();
    let mut rows_of_other_relays = 0;
    let dropped_names: Vec<&str> =
        dropped_relays.iter().filter_map(|it| it.name.as_deref()).collect();
    for dropped in dropped_relays {
        steps.extend(dropped.publication_step(session).await?);
    }
    if let Some(set) = set {
        steps.extend(trigger_steps(session, &WakeupTrigger::of(set)).await?);
    }
    for dropped in dropped_relays {
        rows_of_other_relays +=
            dropped.add_row_deletion_steps(session, &dropped_names, &mut steps).await?;
    }

    let current_role = None;
    let has_receipts = ReceiptAccess::read(session, current_role).await? != ReceiptAccess::Missing;
    // All shards share their receipts and the schema `pgoutbox`, so the first relay plans those
    // steps for all of them.
    if has_receipts && let Some(first) = dropped_relays.first() {
        steps.extend(first.receipts_step(session, &dropped_names).await?);
    }
    // The schema is dropped with the last relay.
    let mut drops_schema = false;
    if rows_of_other_relays == 0
        && let Some(first) = dropped_relays.first()
        && !first.state_tables.is_empty()
    {
        let kept = |name| {
            DropStep::Keep(
                format!("table {name}"),
                "the application's scheduled events wait there for a relay".to_owned(),
            )
        };
        steps.extend(schedule::existing_tables(session).await?.into_iter().map(kept));
        let schema_step = first.schema_step(session, has_receipts).await?;
        drops_schema = matches!(schema_step, DropStep::Drop(..));
        steps.push(schema_step);
    }

    steps.extend(dropped_relays.iter().flat_map(RelayToDrop::slot_steps));
    steps.extend(LeftoverSearch { session, dropped_relays, role, drops_schema }.steps().await);
    Ok(steps)
}

async fn trigger_steps(
    session: &SqlSession,
    trigger: &WakeupTrigger,
) -> Result<Vec<DropStep>, Failure> {
    let step = |table: &TableName| {
        let what = format!("trigger {} on table {table}", trigger.name());
        DropStep::DropLocking(what, trigger.drop_sql(table))
    };
    Ok(trigger.tables(session).await?.iter().map(step).collect())
}

impl RelayToDrop {
    /// Returns the step that drops or keeps the publication, if it exists. It is dropped only if
    /// its comment shows that pgoutbox created it, and no other client may be reading it.
    #[boxed]
    pub async fn publication_step(
        &self,
        session: &SqlSession,
    ) -> Result<Option<DropStep>, Failure> {
        let Some(source) = &self.source else { return Ok(None) };
        let name = &source.publication;
        let error_context = format!("inspecting publication `{name}`");
        let Some(row) = session.query_opt(&error_context, PUBLICATION_COMMENT_SQL, &[name]).await?
        else {
            return Ok(None);
        };

        let what = format!("publication {name}");
        // A shard's publication is filtered to that shard's rows, so no other client is expected to
        // read it.
        let belongs_to_shard = source.sharding.has_multiple_shards() || self.is_shard();
        let reader = if belongs_to_shard { None } else { self.other_reader(session, name).await? };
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

    /// Returns the name of another slot or relay that may read the publication. A relay's stored
    /// state says which publication it reads, whereas another client's slot may read any.
    async fn other_reader(
        &self,
        session: &SqlSession,
        publication: &str,
    ) -> Result<Option<String>, Failure> {
        let slots = session.query("listing slots", LOCAL_SLOTS_SQL, &[]).await?;
        let mut names: Vec<String> = slots.iter().map(|row| row.get(0)).collect();
        names.extend(self.relays.iter().map(|relay| relay.row.slot.clone()));
        names.sort();

        // If the relay's own slot is kept, it counts as a reader too.
        let keeps_slot = self.slot.is_some() && !self.drops_slot;
        for name in names {
            if !keeps_slot && self.name.as_ref() == Some(&name) {
                continue;
            }
            let known_publication = match self.relays.iter().find(|relay| relay.row.slot == name) {
                Some(relay) => relay.publication(session).await?,
                None => None,
            };
            if known_publication.is_none_or(|known| known == publication) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Adds the steps that delete the relay's stored state and parked events. Returns how many rows
    /// of the state tables belong to relays other than `dropped_names`.
    async fn add_row_deletion_steps(
        &self,
        session: &SqlSession,
        dropped_names: &[&str],
        steps: &mut Vec<DropStep>,
    ) -> Result<u64, Failure> {
        let mut rows_of_other_relays = 0;
        for table in &self.state_tables {
            let name = self.name.as_deref().unwrap_or_default();
            let (own_rows, other_rows, delete) =
                relays::plan_removal(session, table, name, dropped_names).await?;
            rows_of_other_relays += other_rows;
            // The state tables are `pgoutbox.relay` and `pgoutbox.parked`.
            let what = match *table {
                "relay" => format!("relay state for slot {name}"),
                _ => format!("{} of slot {name}", counted(own_rows, "parked event")),
            };
            if own_rows > 0 {
                steps.push(DropStep::Drop(what, delete));
            }
        }
        Ok(rows_of_other_relays)
    }

    /// Returns the step that deletes the relay's receipts, if it has any. Shards share their
    /// receipts, so those are kept unless every shard is among `dropped_names`.
    async fn receipts_step(
        &self,
        session: &SqlSession,
        dropped_names: &[&str],
    ) -> Result<Option<DropStep>, Failure> {
        // Receipts are stored under the name of the set, or under the relay's own name if it
        // belongs to no set.
        let Some(relay) = self.membership().map(|it| &it.set).or(self.name.as_ref()) else {
            return Ok(None);
        };
        let has_remaining_shard = self.relays.iter().any(|stored| {
            stored.set_name() == relay && !dropped_names.contains(&stored.row.slot.as_str())
        });
        let is_removed = !has_remaining_shard && schema::has_rows(session, relay).await?;
        Ok(is_removed
            .then(|| DropStep::Drop(format!("receipts of {relay}"), schema::removal_sql(relay))))
    }

    /// Returns the step that drops the schema `pgoutbox` with its tables and functions, or keeps it
    /// if it has other objects.
    async fn schema_step(
        &self,
        session: &SqlSession,
        has_receipts: bool,
    ) -> Result<DropStep, Failure> {
        let what = "schema pgoutbox".to_owned();
        let mut tables = self.state_tables.clone();
        if has_receipts {
            tables.extend(schema::TABLES);
        }

        let unrelated_object =
            session.query_opt("inspecting the schema", UNRELATED_OBJECT_SQL, &[&tables]).await?;
        Ok(match unrelated_object {
            Some(row) => {
                let unrelated_object: &str = row.get(0);
                DropStep::Keep(what, format!("it also contains {unrelated_object}"))
            }
            None => {
                let tables: Vec<_> = tables.iter().map(|it| format!("pgoutbox.{it}")).collect();
                let functions =
                    session.query_one("listing functions", FUNCTION_SIGNATURES_SQL, &[]).await?;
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

    /// Returns the steps that disconnect the slot's client and drop the slot, or the step that
    /// keeps the slot.
    fn slot_steps(&self) -> Vec<DropStep> {
        let (Some(name), Some(slot)) = (&self.name, &self.slot) else { return Vec::new() };
        let what = format!("slot {name}");
        let drop = format!("SELECT pg_drop_replication_slot({})", literal(name));
        // `is_here` says that the slot belongs to the connected database.
        if !slot.is_here
            && let Some(database) = &slot.database
        {
            return vec![DropStep::Keep(what, format!("it belongs to database `{database}`"))];
        }
        if !self.drops_slot {
            let why = format!("another client created it; if it is no longer needed: `{drop}`");
            return vec![DropStep::Keep(what, why)];
        }

        let mut steps = Vec::new();
        if let Some(holder) = &slot.holder {
            // This waits up to 5 s for the backend to exit. The next statement drops the slot
            // before a client can reconnect.
            let terminate = format!("SELECT pg_terminate_backend({}, 5000)", holder.pid);
            steps.push(DropStep::TerminateConnection(
                format!("the connection of {holder} to slot {name}"),
                terminate,
            ));
        }
        steps.push(DropStep::DropSlot(what, drop));
        steps
    }
}
