//! The idempotent statements that create a schedule table and let the relay use it.

use super::table::{ScheduleTable, block};
use crate::config::PostgresConfig;
use crate::postgres::store::receipts::schema::subscribed_publication_sql;

const CREATE: &str = include_str!("../../../migrations/0012_schedule.sql");

const GRANT: &str = "\
DECLARE
    outbox oid := $outbox_name$::regclass;
    item regclass;
BEGIN
    GRANT INSERT ON $outbox$ TO $grantee$;
    GRANT SELECT, UPDATE, DELETE ON $schedule$ TO $grantee$;
    FOR item IN $denied_sequences$ LOOP
        EXECUTE format('GRANT USAGE ON SEQUENCE %s TO %I', item, $role$);
    END LOOP;
END";

impl ScheduleTable {
    /// Names no role or publication, so it can be part of a migration.
    pub fn create_sql(&self) -> String {
        block(&self.sql(CREATE))
    }

    /// The same, but it fails if a subscriber could stop at the new table, or receive its rows.
    pub fn guarded_create_sql(&self, source: &PostgresConfig) -> String {
        let guard = format!(
            "DECLARE\n    publication text := ({});\nBEGIN\n    IF publication IS NOT NULL AND {} IS NULL THEN\n        \
             RAISE 'publication % would include the schedule table; prepare its subscribers, then set `schedule: {{allow_published: true}}`', \
             publication;\n    END IF;\nEND",
            subscribed_publication_sql(source),
            self.sql("to_regclass($schedule_name$)"),
        );
        if self.allows_published { self.create_sql() } else { block(&guard) + &self.create_sql() }
    }

    pub fn grant_sql(&self) -> String {
        block(&self.sql(GRANT))
    }
}
