//! Tests migrations of the schedule table in two situations: the relay has no record of the table's
//! earlier columns, or the migration comes just before or after a dump and restore. The relay
//! compares the columns with that record to notice that a migration has destroyed the values of
//! scheduled rows.

use serde_json::Value;

use super::{Fixture, SCHEDULE_TABLE, wait_for_event_types};
use crate::admin::setup::check;
use crate::support::{Relay, Server};

on_postgres!(lost_values_are_found_next_to_a_restore, harmless_migrations_need_no_record);

const OUTBOX: &str = "CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, payload jsonb, unused text,
    created_at timestamptz NOT NULL DEFAULT now(), seq bigserial)";

/// Deletes the relay's record of the schedule table's columns.
const FORGET: &str = "DELETE FROM pgoutbox.relay WHERE slot LIKE '%/schedule/state'";

/// Like a dump and a restore, this gives the table another OID, and renumbers its columns.
const RESTORE: &str = "ALTER TABLE pgoutbox.scheduled_outbox RENAME TO dumped;
    CREATE TABLE pgoutbox.scheduled_outbox (LIKE pgoutbox.dumped INCLUDING ALL);
    INSERT INTO pgoutbox.scheduled_outbox OVERRIDING SYSTEM VALUE SELECT * FROM pgoutbox.dumped;
    DROP TABLE pgoutbox.dumped";

/// The column `aggregate_id` is dropped and added again, before or after a restore. In both cases,
/// `check` must report that the due row has lost its value, even if a default has replaced it.
async fn lost_values_are_found_next_to_a_restore(server: Server) {
    let drop = "ALTER TABLE pgoutbox.scheduled_outbox DROP aggregate_id";
    let add = "ALTER TABLE pgoutbox.scheduled_outbox ADD aggregate_id text";
    let add_with_default =
        "ALTER TABLE pgoutbox.scheduled_outbox ADD aggregate_id text DEFAULT 'x'";
    for steps in [[drop, add_with_default, RESTORE], [RESTORE, drop, add]] {
        let fixture = fixture_with_due_row(server).await;
        for step in steps {
            fixture.run_sql(step).await;
        }
        fixture.init().unwrap();

        let report = check(&fixture.settings.clone().with_free_http_port()).await;
        assert!(format!("{report:?}").contains("fill in `aggregate_id`"), "{steps:?}: {report:?}");
    }
}

/// The migration loses no value that events use, so the due row must be delivered. Its event type
/// is NULL, because the row is older than that column.
async fn harmless_migrations_need_no_record(server: Server) {
    for last_step in [FORGET, RESTORE] {
        let fixture = fixture_with_due_row(server).await;
        // The new column does not replace the dropped one, although one transaction changes both.
        let change = "DROP unused, ADD event_type text";
        fixture
            .run_sql(&format!("ALTER TABLE outbox {change}; ALTER TABLE {SCHEDULE_TABLE} {change}"))
            .await;
        fixture.run_sql(last_step).await;
        fixture.init().unwrap();

        let mut relay = Relay::start(&fixture.settings);
        assert_eq!(wait_for_event_types(&mut relay, 1).await, [Value::Null]);
    }
}

async fn fixture_with_due_row(server: Server) -> Fixture {
    let fixture = Fixture::with_setup_sql(server, OUTBOX, |settings| settings).await;
    let insert = format!(
        "INSERT INTO {SCHEDULE_TABLE} (aggregate_type, aggregate_id, deliver_at) VALUES ('order', 'k', now())"
    );
    fixture.run_sql(&insert).await;
    fixture
}
