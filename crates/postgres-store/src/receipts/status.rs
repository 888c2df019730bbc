//! Summarizes a relay's receipts and their audit for `status`, `check` and the metrics, and words
//! the messages about them.

use std::collections::BTreeMap;

use pgoutbox_postgres_state::{LossCause, ReceiptLoss, State};
use pgoutbox_primitives::advice::{AUDIT, Advice, CHECK};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use serde::{Deserialize, Serialize};

use super::MAX_UNACCOUNTED;

/// A failure to store receipts is reported for this many seconds after it last occurred.
const WRITE_FAILURE_REPORT_SECONDS: f64 = 300.0;

/// How far the audit has come, what it has found, and when receipts were lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ReceiptStatus {
    /// The receipt horizon: rows created before this time need no receipt. It is `None` while no
    /// row needs one.
    pub horizon: Option<Timestamp>,
    /// The audit has compared the rows committed before this time.
    pub accounted_until: Option<Timestamp>,
    /// The receipts of rows created before this time may have expired. It is `None` until the
    /// first ones do.
    pub expired_before: Option<Timestamp>,
    /// The number of processed rows for which the audit has found no receipt.
    pub unaccounted_rows: u64,
    /// The table and ID of the oldest few unaccounted rows.
    pub examples: Vec<(String, String)>,
    /// The periods in which receipts were lost, oldest first. Their rows are exempt from the
    /// audit.
    pub exemptions: Vec<ReceiptLoss>,
    /// How far the audit is behind the processed rows.
    pub audit_lag_seconds: u64,
}

impl ReceiptStatus {
    /// Fills in the fields that derive from the relay's state, which is readable even if the
    /// receipt tables are not.
    #[must_use]
    pub fn with_state(self, state: &State) -> Self {
        // `period` is the time span in which the relay has stored receipts. Below, `max` prefers
        // any known time to `None`.
        let period = state.registry.receipts;
        let expired_before = self.expired_before.max(period.and_then(|it| it.expired_before));
        let tables = state.registry.tables.values().filter_map(|entry| entry.horizon.as_ref());
        let table_horizons: Vec<_> = tables.map(|table| table.horizon.time).collect();
        // Report the time from which the rows of all tables need receipts: the latest of the
        // period's start, the tables' horizons, and the time up to which receipts have
        // expired.
        let latest_horizon = period.map(|period| {
            let other_bounds = table_horizons.iter().copied().chain(expired_before);
            other_bounds.fold(period.horizon.time, Ord::max)
        });

        // Each table has its own exemption for a loss, so those with the same start and cause are
        // merged.
        let mut losses = BTreeMap::new();
        for loss in state.exemptions().map(|it| it.loss) {
            let known: &mut ReceiptLoss = losses.entry((loss.since, loss.cause)).or_insert(loss);
            known.until = known.until.max(loss.until);
        }

        // Rows before the earliest receipt horizon need no audit, so they do not count as lag, even
        // if no audit has run yet.
        let audited_until = self.accounted_until.max(table_horizons.iter().copied().min());
        let lag_micros = match state.processed_until().zip(audited_until) {
            // `accounted_until` does not advance while there are unaccounted rows. They have their
            // own alert, so no lag is reported then.
            Some((processed, audited)) if self.unaccounted_rows == 0 => {
                processed.as_micros() - audited.as_micros()
            }
            _ => 0,
        };

        Self {
            horizon: latest_horizon,
            expired_before,
            exemptions: losses.into_values().collect(),
            audit_lag_seconds: u64::try_from(lag_micros / 1_000_000).unwrap_or(0),
            ..self
        }
    }

    /// Describes the latest exemption and counts the earlier ones, if there are any.
    pub fn exemption_summary(&self) -> Option<String> {
        let (latest, earlier) = self.exemptions.split_last()?;
        let more = match earlier.len() as u64 {
            0 => String::new(),
            count => format!("; {} before that", counted(count, "exemption")),
        };
        Some(format!(
            "{}, so the rows settled then are exempt from the audit{more}",
            describe_loss(latest)
        ))
    }

    /// Describes a current or recent failure to store receipts and its fix, if there is one.
    pub fn write_failure_advice(&self) -> Option<Advice> {
        let is_recent = |loss: &&ReceiptLoss| {
            loss.cause == LossCause::WriteFailure
                && Timestamp::now().seconds_since(loss.until) < WRITE_FAILURE_REPORT_SECONDS
        };
        let loss = self.exemptions.iter().rfind(is_recent)?;
        let fix = format!("the relay's log has the error; `{CHECK}` tests the privileges");
        Some(Advice { cause: describe_loss(loss), fix })
    }

    /// Describes how far the audit has come. Returns `None` while no row needs a receipt.
    pub fn summary(&self) -> Option<String> {
        let horizon = self.horizon?;
        let now = Timestamp::now();
        Some(match self.accounted_until.filter(|until| *until > horizon) {
            Some(until) => format!(
                "all audited rows are accounted for from {} to {}",
                horizon.format_to_minute(now),
                until.format_to_minute(now)
            ),
            None => format!(
                "recorded since {}; the audit checks them in the background",
                horizon.format_to_minute(now)
            ),
        })
    }

    /// Describes the unaccounted rows and the fix, if there are any.
    pub fn unaccounted_rows_advice(&self) -> Option<Advice> {
        let examples: Vec<_> =
            self.examples.iter().map(|(table, id)| format!("`{id}` in `{table}`")).collect();
        let rows = self.unaccounted_rows;
        let has_more = self.unaccounted_rows > examples.len() as u64;
        // The audit lists at most `MAX_UNACCOUNTED` rows, so a full list gives only a lower bound.
        let cause = format!(
            "{}{} without a receipt may be undelivered: {}{}",
            if rows >= MAX_UNACCOUNTED as u64 { "at least " } else { "" },
            counted(rows, "processed row"),
            examples.join(", "),
            if has_more { " and others" } else { "" }
        );
        let fix = format!(
            "list them with `{AUDIT}`; then `{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`"
        );
        (rows > 0).then_some(Advice { cause, fix })
    }
}

fn describe_loss(loss: &ReceiptLoss) -> String {
    let [since, until] = [loss.since, loss.until].map(|it| it.format_to_minute(Timestamp::now()));
    match loss.cause {
        LossCause::Failover => format!("the failover at {since} may have lost receipts"),
        LossCause::WriteFailure if since == until => {
            format!("receipts could not be stored at {since}")
        }
        LossCause::WriteFailure => format!("receipts could not be stored from {since} to {until}"),
    }
}
