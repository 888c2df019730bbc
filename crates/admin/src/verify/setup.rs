//! Recognizes rows that a table already had when the relay was set up for it, so that `pgoutbox
//! verify` does not report them as missing.
//!
//! The snapshot that the relay stored at its setup normally identifies these rows, but it fails in
//! two cases. A rewrite of a table without a transaction ID (`xid`) column gives every row a new
//! `xmin`. And `init` can add a table, and skip its rows, long after that snapshot.
//!
//! This module uses the row's creation time and the table's receipt horizon instead. They are
//! weaker evidence than a snapshot, so the result applies only to a row that has neither a Kafka
//! record nor a receipt.
//!
//! A receipt horizon consists of a transaction ID and a time. Each table has one, and the relay has
//! its own in `state.registry.receipts`, which says since when it has stored receipts without
//! interruption.

use pgoutbox_outbox::time_micros;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{ReceiptHorizon, State};
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_store::receipts::{ReceiptFilter, ReceiptSource};
use pgoutbox_postgres_table::{Progress, Table, precedes_rewrite};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;

use super::compared::Evidence;

// These are the values of `before_setup_sql` for a row that certainly, or possibly, predates the
// setup.
const BEFORE: &str = "before";
const MAYBE_BEFORE: &str = "maybe";

/// Returns an SQL expression that says whether a row of `table` predates the setup.
/// [`parse_evidence`] reads its value.
///
/// `receipt_sources` are those that can have receipts of `table`, or `None` if the receipts
/// cannot be read.
pub(super) async fn before_setup_sql(
    session: &SqlSession,
    view: &RelayView,
    table: &Table,
    receipt_sources: Option<&[ReceiptSource]>,
) -> Result<String, Failure> {
    let horizon_when_added = match receipt_sources {
        Some(sources) => horizon_of_added_table(session, &view.state, table, sources).await?,
        None => None,
    };
    let Some(setup_time) = horizon_when_added.map(|it| it.time).or_else(|| relay_setup_time(view))
    else {
        return Ok("NULL".to_owned());
    };

    // This SQL condition holds for a row that is no newer than the last rewrite of the table or its
    // partitions. Such a row's `xmin` may be that of the rewrite, and so does not tell when the
    // row was inserted.
    let was_rewritten = precedes_rewrite("xmin", &format!("ARRAY{:?}::oid[]", table.member_oids));
    // Any one of these SQL conditions makes a row certainly, or possibly, older than the setup.
    let mut before = Vec::new();
    let mut maybe_before = Vec::new();
    if let Some(ReceiptHorizon { xid, .. }) = horizon_when_added {
        // `is_recent` holds if the row's `xmin` is at or after `xid`, at which the table was added.
        // Any other row predates the setup.
        let is_recent = Progress { horizon: xid, ..Progress::default() }.past_horizon_sql();
        before.push(format!("NOT {is_recent}"));
    }
    if let Some(column) = table.creation_time() {
        // A column without a time zone can be off by the largest zone offset, `max_lead_micros`, in
        // either direction. The condition for "certainly before" therefore subtracts that
        // margin from the setup time, and the one for "possibly before" adds it.
        let created_before = |shift_micros: i64| {
            let time = literal(&setup_time.plus_micros(shift_micros).to_string());
            format!("{} < {time}::timestamptz", column.sql)
        };
        // An early creation time is conclusive only for a rewritten row. Any other row may be a new
        // one that the application backdated.
        before.push(format!("({was_rewritten} AND {})", created_before(-column.max_lead_micros)));
        maybe_before.push(created_before(column.max_lead_micros));
    }
    // If a rewritten row is not required to have a receipt, its lack of one proves nothing, so it
    // may be older than the setup.
    let needs_receipt = view.state.needs_receipt_sql(table.oid, table);
    maybe_before.push(format!("({was_rewritten} AND NOT {needs_receipt})"));
    if table.xid_column.is_some() && horizon_when_added.is_none() {
        // A transaction ID column survives rewrites and updates, so the relay's first snapshot
        // leaves no doubt.
        maybe_before.clear();
    }

    Ok(format!(
        "CASE WHEN {} THEN '{BEFORE}' WHEN {} THEN '{MAYBE_BEFORE}' END",
        join_with_or(&before),
        join_with_or(&maybe_before)
    ))
}

/// Interprets a value of [`before_setup_sql`], for a row that has no receipt.
pub(super) fn parse_evidence(value: Option<&str>) -> Evidence {
    match value {
        Some(BEFORE) => Evidence::BeforeSetup,
        Some(MAYBE_BEFORE) => Evidence::MaybeBeforeSetup,
        _ => Evidence::NoReceipt,
    }
}

/// Returns when the relay was set up. Returns `None` if it skipped no rows then, or its state is
/// untrusted.
fn relay_setup_time(RelayView { stored, state, .. }: &RelayView) -> Option<Timestamp> {
    // `published_from` is the snapshot whose rows were skipped at the setup.
    if stored.row.published_from.is_none() || !stored.is_trusted {
        return None;
    }
    // `init` sets both of the following times, but either can advance later: `slot_created` when
    // the slot is recreated, and `receipts_since` after a period without receipts. The earlier
    // of the two is therefore closer to the setup.
    let slot_created = stored.row.created_at.as_ref().and_then(|it| time_micros(it.as_bytes()));
    let receipts_since = state.registry.receipts.map(|period| period.horizon.time);
    [slot_created.map(Timestamp::from_micros), receipts_since].into_iter().flatten().min()
}

/// Returns the receipt horizon that `table` got when `init` added it to an existing relay. Returns
/// `None` if the table was not added later, or if its receipt horizon may have moved since.
async fn horizon_of_added_table(
    session: &SqlSession,
    state: &State,
    table: &Table,
    sources: &[ReceiptSource],
) -> Result<Option<ReceiptHorizon>, Failure> {
    let Some((table_horizon, relay_receipts)) =
        state.receipt_horizon(table.oid, table).zip(state.registry.receipts)
    else {
        return Ok(None);
    };
    let is_later_than_relay = table_horizon.xid > relay_receipts.horizon.xid;
    // When old receipts expire, the tables' horizons move past them. `expired_before` is the latest
    // time to which expiry has moved any horizon, so only a horizon after that time is certain
    // not to result from expiry.
    let may_have_moved_by_expiry =
        relay_receipts.expired_before.is_some_and(|expired| expired >= table_horizon.time);
    if !is_later_than_relay || may_have_moved_by_expiry {
        return Ok(None);
    }

    // Search for any receipt that was written before the table's horizon. A newly added table has
    // none. Such a receipt shows that the horizon has moved, because a lost slot was recovered or
    // the table's row filter has changed.
    let written_before_horizon =
        ReceiptFilter { written: (None, Some(table_horizon.time)), created: None };
    for source in sources {
        let previous_page_end = None;
        let first_page =
            source.read_keys(session, written_before_horizon, previous_page_end).await?;
        if !first_page.is_empty() {
            return Ok(None);
        }
    }
    Ok(Some(table_horizon))
}

fn join_with_or(conditions: &[String]) -> String {
    if conditions.is_empty() { "false".to_owned() } else { conditions.join(" OR ") }
}
