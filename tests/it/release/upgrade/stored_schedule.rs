//! Makes a released binary leave events in its schedule table, and checks that the current binary
//! moves each of them only when it should.
//!
//! The events are orders with keys of their own, and are numbered like the seed's:
//!
//! | Events | Left by the release as | After the upgrade |
//! |---|---|---|
//! | 201, 202 | Due tomorrow | They are overdue, because a fixture is loaded with yesterday's date |
//! | 203 | Never due | It waits until it is rescheduled |
//! | 1 | Failed, because a seeded event has its ID | It waits until it is corrected |

use crate::support::{Database, Settings, wait_until};

pub(super) const TABLE: &str = "pgoutbox.scheduled_outbox";

/// Gives the outbox of `settings` a schedule table.
pub(super) fn configure(settings: Settings) -> Settings {
    settings.with("source.postgres.tables.0.schedule", true)
}

/// Schedules the events, and waits until the running release has failed to move the duplicate.
pub(super) async fn create_events(database: &Database) {
    let insert = format!(
        "INSERT INTO {TABLE} (id, aggregate_type, aggregate_id, type, payload, deliver_at)
         SELECT lpad(n::text, 32, '0')::uuid, 'order', key, 'scheduled', jsonb_build_object('n', n), due
         FROM (VALUES (201, 'overdue', now() + '1 day'), (202, 'overdue', now() + '1 day'),
                      (203, 'waiting', 'infinity'), (1, 'failed', now())) AS event (n, key, due)"
    );
    database.sql().run(&insert).await;
    let error_query = format!("SELECT error FROM {TABLE} WHERE aggregate_id = 'failed'");
    wait_until("the duplicate to fail", async || database.sql().value(&error_query).await).await;
}

/// Returns the rows that a relay must move now, as a table with a `WHERE` clause.
pub(super) fn due_rows() -> String {
    format!("{TABLE} WHERE deliver_at <= now() AND error IS NULL")
}

/// Checks that only the waiting and the failed event are still scheduled, and makes both due.
pub(super) async fn release_waiting_events(database: &Database) {
    let keys = format!("SELECT string_agg(aggregate_id, ', ' ORDER BY aggregate_id) FROM {TABLE}");
    assert_eq!(database.sql().value(&keys).await.as_deref(), Some("failed, waiting"));

    let update = format!(
        "UPDATE {TABLE} SET deliver_at = now() WHERE aggregate_id = 'waiting';
         UPDATE {TABLE} SET id = gen_random_uuid(), error = NULL WHERE aggregate_id = 'failed'"
    );
    database.sql().run(&update).await;
}
