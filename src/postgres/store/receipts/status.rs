//! What `status`, `check` and the metrics say about receipts and their audit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::MAX_UNACCOUNTED;
use crate::postgres::store::state::{LossCause, ReceiptLoss, State};
use crate::primitives::advice::{AUDIT, Advice, CHECK};
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;

/// A failure to store receipts is a problem for this many seconds after it last occurred.
const RECENT: f64 = 300.0;

/// What `status` shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ReceiptStatus {
    /// Rows created before this time need no receipt. `None` while none does.
    pub horizon: Option<Timestamp>,
    /// The audit has compared the rows committed before this time.
    pub accounted_until: Option<Timestamp>,
    pub expired_before: Option<Timestamp>,
    pub unaccounted_rows: u64,
    /// The table and ID of the oldest of them.
    pub examples: Vec<(String, String)>,
    /// The losses of receipts for which rows are exempt, oldest first.
    pub exemptions: Vec<ReceiptLoss>,
    /// How far the audit is behind the published rows.
    pub audit_lag_seconds: u64,
}

impl ReceiptStatus {
    /// Adds what the relay's state says, which is readable even if the receipt tables are not.
    #[must_use]
    pub fn with_state(self, state: &State) -> Self {
        let period = state.registry.receipts;
        let expired_before = self.expired_before.max(period.and_then(|it| it.expired_before));
        let tables = state.registry.tables.values().filter_map(|it| it.horizon.as_ref());
        let horizons: Vec<_> = tables.map(|it| it.horizon.time).collect();
        let start = period.map(|it| it.horizon.time);
        let mut losses = BTreeMap::new();
        for loss in state.exemptions().map(|it| it.loss) {
            let known: &mut ReceiptLoss = losses.entry((loss.since, loss.cause)).or_insert(loss);
            known.until = known.until.max(loss.until);
        }
        // Listed rows stop `accounted_until`, and have their own alert.
        let published = state.published_until().filter(|_| self.unaccounted_rows == 0);
        let audited = self.accounted_until.max(horizons.iter().copied().min());
        let lag = published.zip(audited).map_or(0, |(a, b)| a.as_micros() - b.as_micros());
        Self {
            horizon: start.and(start.max(horizons.into_iter().max()).max(expired_before)),
            expired_before,
            exemptions: losses.into_values().collect(),
            audit_lag_seconds: u64::try_from(lag / 1_000_000).unwrap_or(0),
            ..self
        }
    }

    /// The latest exemption in words.
    pub fn exemption_summary(&self) -> Option<String> {
        let (latest, earlier) = self.exemptions.split_last()?;
        let more = match earlier.len() as u64 {
            0 => String::new(),
            count => format!("; {} before that", counted(count, "exemption")),
        };
        Some(format!(
            "{}, so the rows settled then are exempt from the audit{more}",
            describe(latest)
        ))
    }

    /// A current or recent failure to store receipts in words, and the fix.
    pub fn write_problem(&self) -> Option<Advice> {
        let is_recent = |it: &&ReceiptLoss| {
            it.cause == LossCause::WriteFailure && Timestamp::now().seconds_since(it.until) < RECENT
        };
        let loss = self.exemptions.iter().rfind(is_recent)?;
        let fix = format!("the relay's log has the error; `{CHECK}` tests the privileges");
        Some(Advice { cause: describe(loss), fix })
    }

    /// How far the audit has come.
    pub fn summary(&self) -> Option<String> {
        let horizon = self.horizon?;
        let now = Timestamp::now();
        Some(match self.accounted_until.filter(|until| *until > horizon) {
            Some(until) => format!(
                "all audited rows are accounted for from {} to {}",
                horizon.clock(now),
                until.clock(now)
            ),
            None => format!("expected since {}; no row has been audited yet", horizon.clock(now)),
        })
    }

    /// The unaccounted rows in words, and the fix.
    pub fn problem(&self) -> Option<Advice> {
        let examples: Vec<_> =
            self.examples.iter().map(|(table, id)| format!("`{id}` in `{table}`")).collect();
        let rows = self.unaccounted_rows;
        let more = self.unaccounted_rows > examples.len() as u64;
        let cause = format!(
            "{}{} without a receipt may be undelivered: {}{}",
            if rows >= MAX_UNACCOUNTED as u64 { "at least " } else { "" },
            counted(rows, "published row"),
            examples.join(", "),
            if more { " and others" } else { "" }
        );
        let fix = format!(
            "list them with `{AUDIT}`; then `{AUDIT} --resend`, or `{AUDIT} --accept --reason WHY`"
        );
        (rows > 0).then_some(Advice { cause, fix })
    }
}

fn describe(loss: &ReceiptLoss) -> String {
    let [since, until] = [loss.since, loss.until].map(|it| it.clock(Timestamp::now()));
    match loss.cause {
        LossCause::Failover => format!("the failover at {since} may have lost receipts"),
        LossCause::WriteFailure if since == until => {
            format!("receipts could not be stored at {since}")
        }
        LossCause::WriteFailure => format!("receipts could not be stored from {since} to {until}"),
    }
}
