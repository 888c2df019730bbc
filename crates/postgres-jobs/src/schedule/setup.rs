//! Builds the idempotent statements with which `init` creates a schedule table, repairs it, and
//! lets the relay use it.
//!
//! In the templates, `$outbox$`, `$schedule$` and `$grantee$` are the two tables and the relay's
//! role as identifiers. `$outbox_name$`, `$schedule_name$` and `$role$` are the same as string
//! literals.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_store::receipts::schema::subscribed_publication_sql;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::table::{INDEX_SCAN_LIMITS, ScheduleTable, do_block};

/// A row of [`STALE_SEQUENCE`].
#[derive(Deserialize)]
struct SequenceRepair {
    statement: String,
}

/// A row of [`WRONG_OWNER`]. The names of the roles are quoted.
#[derive(Deserialize)]
struct OwnerMismatch {
    wanted: String,
    actual: String,
}

const CREATE: &str = include_str!("../../../../migrations/0012_schedule.sql");

/// Transfers the schedule table to the owner of the outbox.
const TRANSFER_OWNERSHIP: &str = include_str!("owner.sql");

/// Returns a row if the outbox's owner cannot alter the schedule table.
const WRONG_OWNER: &str = "SELECT outbox.relowner::regrole AS wanted, schedule.relowner::regrole AS actual
        FROM pg_class AS outbox, pg_class AS schedule WHERE outbox.oid = to_regclass($outbox_name$)
        AND schedule.oid = to_regclass($schedule_name$) AND NOT pg_has_role(outbox.relowner, schedule.relowner, 'USAGE')";

/// Returns a `setval` statement if the sequence would repeat a pending row's `schedule_id`, as
/// after a copy by logical replication. The margin of a million covers the values that concurrent
/// inserts take before the `setval`. The `CASE` ensures that the sequence is read only if the role
/// has the privilege for that.
const STALE_SEQUENCE: &str = "SELECT format('SELECT setval(%L, %s)', sequence, highest + 1000000) AS statement
    FROM pg_get_serial_sequence($schedule_name$, 'schedule_id') AS sequence, (SELECT max(schedule_id) AS highest FROM $schedule$) AS pending
    WHERE CASE WHEN has_sequence_privilege(sequence, 'SELECT, USAGE') THEN highest > coalesce(pg_sequence_last_value(sequence::regclass), 0) END";

/// Grants the relay's role what it needs to move rows. `$denied_sequences$` lists the sequences in
/// the column defaults of `outbox` that the role cannot use yet.
const GRANT: &str = "\
DECLARE
    outbox oid := $outbox_name$::regclass;
    item regclass;
BEGIN
    GRANT INSERT ON $outbox$ TO $grantee$;
    GRANT SELECT, UPDATE, DELETE ON $schedule$ TO $grantee$;
    EXECUTE format('GRANT SELECT ON SEQUENCE %s TO %I', pg_get_serial_sequence($schedule_name$, 'schedule_id'), $role$);
    FOR item IN $denied_sequences$ LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %s TO %I', item, $role$);
    END LOOP;
END";

impl ScheduleTable {
    /// Returns the SQL that creates the table. It names no role or publication, so it can be part
    /// of a migration.
    pub fn create_sql(&self) -> String {
        do_block(&self.sql(CREATE)) + &self.owner_sql()
    }

    /// Returns the SQL that transfers the table to the outbox's owner. Without the privilege for
    /// that, it only warns.
    pub fn owner_sql(&self) -> String {
        do_block(&self.sql(&TRANSFER_OWNERSHIP.replace("$wrong_owner$", WRONG_OWNER)))
    }

    /// Returns the problem to report if the outbox's owner cannot alter the schedule table.
    #[boxed]
    pub async fn wrong_owner(&self, session: &SqlSession) -> Result<Option<Failure>, Failure> {
        let rows: Vec<OwnerMismatch> =
            session.fetch(&self.error_context(), Limits::INHERITED, &self.sql(WRONG_OWNER)).await?;
        Ok(rows.first().map(|OwnerMismatch { wanted, actual }| {
            let table = self.name.sql();
            let cause = format!(
                "`{}` belongs to {actual}, so migrations by the outbox's owner {wanted} cannot alter it",
                self.name
            );
            Failure::fixable(cause).fix(format!(
                "run `{INIT} --url ADMIN` as a member of both roles, or as a superuser: `ALTER TABLE {table} OWNER TO {wanted}`"
            ))
        }))
    }

    /// Returns the statement that advances the sequence of `schedule_id` past the pending rows, if
    /// that is needed.
    #[boxed]
    pub async fn sequence_repair(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        let sql = self.sql(STALE_SEQUENCE);
        let mut repairs: Vec<SequenceRepair> =
            session.fetch(&self.error_context(), INDEX_SCAN_LIMITS, &sql).await?;
        Ok(repairs.pop().map(|repair| repair.statement))
    }

    /// Returns [`Self::create_sql`] behind a check that fails if a publication with subscribers
    /// would include the new table. A subscriber that lacks the table could stop replicating,
    /// and any other would receive the scheduled events before they are due. The setting
    /// `schedule.allow_published` turns the check off.
    pub fn guarded_create_sql(&self, source: &PostgresConfig) -> String {
        // `to_regclass` is NULL only if the table does not exist yet, so an existing table passes
        // the check.
        let guard = format!(
            "DECLARE\n    publication text := ({});\nBEGIN\n    IF publication IS NOT NULL AND {} IS NULL THEN\n        \
             RAISE 'publication % would include the schedule table; prepare its subscribers, then set `schedule: {{allow_published: true}}`', \
             publication;\n    END IF;\nEND",
            subscribed_publication_sql(source),
            self.sql("to_regclass($schedule_name$)"),
        );
        if self.allows_published {
            self.create_sql()
        } else {
            do_block(&guard) + &self.create_sql()
        }
    }

    pub fn grant_sql(&self) -> String {
        do_block(&self.sql(GRANT))
    }
}
