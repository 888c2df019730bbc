//! Decides whether the stream waits for the `SELECT` privilege that a table's backfill lacks.
//!
//! Waiting keeps later rows from overtaking the gap, but it stops the whole stream at the table's
//! next row. The relay therefore waits only for a grant that it can expect:
//!
//! - A table that is configured by name waits indefinitely, because no relay starts without that
//!   privilege.
//! - A table that matches a pattern may stream without it. It waits only while its pin has a
//!   [`GrantWait`].

use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::State;

/// How long a table waits for its grant. A privilege that comes from a new role membership is
/// noticed only when the cached [`Catalog`] expires, so the wait must be longer than that cache
/// lasts.
const MAX_GRANT_WAIT_MICROS: i64 = 90 * 1_000_000;

/// The wait of a new table that matches a pattern. It is stored, so that a restart neither ends nor
/// extends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GrantWait {
    /// Whether the table waits is decided once the publication covers it.
    Undecided,
    /// The table waits until the server's clock reaches this time.
    Until(Timestamp),
}

impl State {
    /// Whether a pinned table lacks a grant for which the stream should wait.
    pub fn awaits_grant(&self, table: &Table) -> bool {
        table.lacks_only_grant() && (table.is_named || self.grant_wait(table).is_some())
    }

    /// Starts and ends the waits of the tables that match a pattern. `now` is the server's time.
    pub fn update_grant_waits(&mut self, catalog: &Catalog, now: Timestamp) {
        // Once one table's wait has expired without the grant, all waits end, so that a series of
        // new tables does not prolong the stall.
        let has_waited_in_vain = catalog.tables.values().any(|table| {
            table.lacks_only_grant()
                && matches!(self.grant_wait(table), Some(GrantWait::Until(deadline)) if now >= deadline)
        });

        for table in catalog.tables.values() {
            // A table has a fingerprint only while the publication covers it.
            let is_published = table.fingerprint.is_some();
            let next_wait = match self.grant_wait(table) {
                Some(GrantWait::Undecided) if is_published => {
                    // `is_published_late` is false if one transaction both created and published
                    // the table. The slot then has all its rows, so there is no gap to overtake.
                    let should_wait = table.is_published_late
                        && !has_waited_in_vain
                        && self.expects_grants(catalog);
                    should_wait.then_some(GrantWait::Until(now.plus_micros(MAX_GRANT_WAIT_MICROS)))
                }
                Some(GrantWait::Until(deadline)) if has_waited_in_vain || now >= deadline => None,
                _ => continue,
            };
            self.edit_pin(table.oid, |pin| pin.grant_wait = next_wait);
        }
    }

    /// Whether a new table is likely to get its grant: some table is readable, and all unreadable
    /// ones are still waiting. An expired wait thus prevents new waits until its table becomes
    /// readable.
    fn expects_grants(&self, catalog: &Catalog) -> bool {
        let tables = &catalog.tables;
        tables.values().any(|table| table.may_select())
            && tables.values().all(|table| table.may_select() || self.awaits_grant(table))
    }

    fn grant_wait(&self, table: &Table) -> Option<GrantWait> {
        self.pin_of(table.oid)?.grant_wait
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Config;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wait_ends_at_its_deadline_and_does_not_start_again() {
        let text = "source: {postgres: {url: unused, slot: orders, tables: ['public.tenant_*']}}";
        let config = Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap();
        let source = config.source.postgres().unwrap();
        let mut catalog = Catalog::of([]);
        for (oid, is_granted) in [(1, true), (2, false)] {
            let description = json!({
                "oid": oid, "name": {"schema": "public", "table": format!("tenant_{oid}")}, "members": [oid],
                "is_configured": true, "is_partitioned": false, "owner": "app", "is_granted": is_granted, "hides_rows": false,
                "is_published_late": true, "columns": [], "unordered_sequences": [],
            });
            catalog.add(source, &description.to_string()).unwrap();
        }
        for table in catalog.tables.values_mut() {
            std::sync::Arc::make_mut(table).fingerprint = Some("published".to_owned());
        }

        // Table 2 never gets its grant, so it waits until `MAX_GRANT_WAIT_MICROS` have passed.
        let mut state = State::default();
        for (seconds, waits) in [(0, true), (89, true), (90, false), (91, false)] {
            state.reconcile(source, &catalog);
            state.update_grant_waits(&catalog, Timestamp::from_micros(seconds * 1_000_000));
            assert_eq!(state.awaits_grant(catalog.get(2).unwrap()), waits, "after {seconds} s");
        }
    }
}
