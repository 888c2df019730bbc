//! Recognizes rows that a table already had when the relay was set up for it, although the relay's first snapshot does not
//! show that.
//!
//! This happens in two ways. A rewrite of a table without an `xid` column gives every row a new `xmin`. And `init` can add a
//! table, and skip its rows, long after the relay's first snapshot. A creation time or a horizon (the moment from which a
//! table's rows need receipts) is weaker evidence than a snapshot, so the result applies only to a row that has neither a record nor a receipt.

use super::compared::Evidence;
use crate::outbox::time_micros;
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::store::View;
use crate::postgres::store::receipts::{ReceiptFilter, ReceiptSource};
use crate::postgres::store::state::{Horizon, State};
use crate::postgres::table::{Progress, Table, precedes_rewrite};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

const BEFORE: &str = "before";
const MAYBE_BEFORE: &str = "maybe";

/// An SQL expression that dates a row of `table` against the setup. [`evidence`] reads its value.
pub(super) async fn expression(
    session: &SqlSession,
    view: &View,
    table: &Table,
    receipts: Option<&[ReceiptSource]>,
) -> Result<String, Failure> {
    let added = match receipts {
        Some(sources) => horizon_of_added_table(session, &view.state, table, sources).await?,
        None => None,
    };
    let Some(setup_time) = added.map(|it| it.time).or_else(|| relay_setup_time(view)) else {
        return Ok("NULL".to_owned());
    };

    let was_rewritten = precedes_rewrite("xmin", &format!("ARRAY{:?}::oid[]", table.members));
    let mut before = Vec::new();
    let mut maybe_before = Vec::new();
    if let Some(Horizon { xid, .. }) = added {
        let is_recent = Progress { horizon: xid, ..Progress::default() }.is_recent();
        before.push(format!("NOT {is_recent}"));
    }
    if let Some(column) = table.creation_time() {
        // A column without a time zone can be off by its largest zone offset, `lead`, in either direction.
        let created_before = |shift: i64| {
            let time = literal(&setup_time.plus_micros(shift).to_string());
            format!("{} < {time}::timestamptz", column.sql)
        };
        // Without a rewrite, an early creation time may only mean that the application has backdated the row.
        before.push(format!("({was_rewritten} AND {})", created_before(-column.lead)));
        maybe_before.push(created_before(column.lead));
    }
    let needs_receipt = view.state.needs_receipt(table.oid, table);
    maybe_before.push(format!("({was_rewritten} AND NOT {needs_receipt})"));
    if table.xid.is_some() && added.is_none() {
        // The column keeps its value when a row is rewritten or updated, so the first snapshot leaves no doubt.
        maybe_before.clear();
    }

    Ok(format!(
        "CASE WHEN {} THEN '{BEFORE}' WHEN {} THEN '{MAYBE_BEFORE}' END",
        any(&before),
        any(&maybe_before)
    ))
}

/// What the value of [`expression`] says about a row for which no receipt is found.
pub(super) fn evidence(value: Option<&str>) -> Evidence {
    match value {
        Some(BEFORE) => Evidence::BeforeSetup,
        Some(MAYBE_BEFORE) => Evidence::MaybeBeforeSetup,
        _ => Evidence::NoReceipt,
    }
}

/// When the relay was set up. `None` if it skipped no rows then.
fn relay_setup_time(View { stored, state, .. }: &View) -> Option<Timestamp> {
    if stored.row.published_from.is_none() || !stored.is_trusted {
        return None;
    }
    // `init` sets both times. A new slot moves the first, and a period without receipts moves the second.
    let slot_created = stored.row.created_at.as_ref().and_then(|it| time_micros(it.as_bytes()));
    let receipts_since = state.registry.receipts.map(|period| period.horizon.time);
    slot_created.map(Timestamp::from_micros).into_iter().chain(receipts_since).min()
}

/// The horizon that `table` got when `init` added it to an existing relay. `None` unless that is its present horizon.
async fn horizon_of_added_table(
    session: &SqlSession,
    state: &State,
    table: &Table,
    sources: &[ReceiptSource],
) -> Result<Option<Horizon>, Failure> {
    let Some((horizon, period)) = state.horizon(table.oid, table).zip(state.registry.receipts)
    else {
        return Ok(None);
    };
    let is_later_than_relay = horizon.xid > period.horizon.xid;
    let may_have_expired = period.expired_before.is_some_and(|expired| expired >= horizon.time);
    if !is_later_than_relay || may_have_expired {
        return Ok(None);
    }

    // A recovery or a new row filter moves the horizon too, but then the table has earlier receipts.
    let earlier = ReceiptFilter { written: (None, Some(horizon.time)), created: None };
    for source in ReceiptSource::of_table(sources, table, state) {
        if !source.keys(session, earlier, None).await?.is_empty() {
            return Ok(None);
        }
    }
    Ok(Some(horizon))
}

fn any(conditions: &[String]) -> String {
    if conditions.is_empty() { "false".to_owned() } else { conditions.join(" OR ") }
}
