//! Identifies the failures in a relay's status, so that a report can state each of them once.
//!
//! One failure shows in many parts of the status. A missing topic, for example, blocks its
//! destination, parks events, holds back the confirmed position and may block the relay. Each part
//! has a [`ReportedFailure`] with the same [`ReportedOrigin`].

use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use crate::parked::grouping_code;

/// What has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ReportedOrigin {
    /// The connection to the database.
    Database,
    /// A sink as a whole.
    Sink { sink: String },
    /// A destination, which can fail for several reasons at once. Each has its own error code.
    Destination { sink: String, destination: String, code: String },
    /// A [column hold](Failure::with_held_column), identified as `table.column`.
    Column { column: String },
    /// The slot, which has lost WAL or is about to.
    WalStatus,
    /// The server's setting `synchronous_standby_names`.
    SynchronousStandby,
    /// Anything else. Two failures of this origin need not be related.
    #[default]
    #[serde(other)]
    Other,
}

impl ReportedOrigin {
    pub fn held_column(&self) -> Option<&str> {
        match self {
            Self::Column { column } => Some(column),
            _ => None,
        }
    }
}

/// A failure as one part of the status has seen it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedFailure {
    pub origin: ReportedOrigin,
    pub error: String,
    pub fix: Option<String>,
}

impl ReportedFailure {
    /// Creates a failure of the origin [`ReportedOrigin::Other`].
    pub fn new(error: impl Into<String>, fix: Option<String>) -> Self {
        Self { origin: ReportedOrigin::Other, error: error.into(), fix }
    }

    /// Converts `failure`. Its origin is [`ReportedOrigin::Other`], unless it follows from a column
    /// hold.
    pub fn of(failure: &Failure) -> Self {
        let reported = Self::new(failure.to_string(), failure.known_fix().map(str::to_owned));
        reported.with_held_column(failure.held_column())
    }

    /// Converts the failure of a delivery. A `destination` of `None` stands for the whole sink.
    pub fn of_delivery(sink: &str, destination: Option<&str>, failure: &Failure) -> Self {
        // A column hold outranks the destination as the origin.
        Self::of(failure)
            .with_destination(sink, destination, &grouping_code(failure))
            .with_held_column(failure.held_column())
    }

    #[must_use]
    pub fn with_origin(self, origin: ReportedOrigin) -> Self {
        Self { origin, ..self }
    }

    /// Makes the destination `name` the origin, or the whole sink if `name` is `None`.
    #[must_use]
    pub(super) fn with_destination(self, sink: &str, name: Option<&str>, code: &str) -> Self {
        let sink = sink.to_owned();
        self.with_origin(match name {
            Some(name) => ReportedOrigin::Destination {
                sink,
                destination: name.to_owned(),
                code: code.to_owned(),
            },
            None => ReportedOrigin::Sink { sink },
        })
    }

    /// Makes the hold of `column` the origin. `None` leaves the origin unchanged.
    #[must_use]
    pub fn with_held_column(self, column: Option<&str>) -> Self {
        match column {
            Some(column) => self.with_origin(ReportedOrigin::Column { column: column.to_owned() }),
            None => self,
        }
    }

    /// Whether a report that states one of the two failures can omit the other. That is so if they
    /// have the same origin, or if their errors are equal and their fixes do not conflict, as when
    /// a missing exchange fails all its routing keys.
    pub fn is_same_as(&self, other: &Self) -> bool {
        let has_same_origin = self.origin != ReportedOrigin::Other && self.origin == other.origin;
        let has_other_fix = self.fix.is_some() && other.fix.is_some() && self.fix != other.fix;
        has_same_origin || (self.error == other.error && !has_other_fix)
    }
}

/// A clause of a report, such as "event `7` cannot be delivered", with the failure behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clause {
    /// The text before the error. It is empty if the error says everything.
    pub lead: String,
    pub failure: Option<ReportedFailure>,
}

impl Clause {
    pub fn new(lead: impl Into<String>, failure: impl Into<Option<ReportedFailure>>) -> Self {
        Self { lead: lead.into(), failure: failure.into() }
    }
}

/// The failures whose errors a text has stated so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatedFailures(Vec<ReportedFailure>);

impl StatedFailures {
    pub fn of(failures: impl IntoIterator<Item = ReportedFailure>) -> Self {
        Self(failures.into_iter().collect())
    }

    pub fn as_slice(&self) -> &[ReportedFailure] {
        &self.0
    }

    pub fn contains(&self, failure: &ReportedFailure) -> bool {
        self.0.iter().any(|stated| stated.is_same_as(failure))
    }

    /// Whether `other` has failures, and `self` contains all of them.
    pub fn covers(&self, other: &Self) -> bool {
        !other.0.is_empty() && other.0.iter().all(|failure| self.contains(failure))
    }

    pub fn add_all(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    /// Returns the text of each clause, without the errors that are stated already, and records
    /// the other errors as stated.
    pub fn describe(&mut self, clauses: &[Clause]) -> Vec<String> {
        let mut texts = Vec::new();
        for Clause { lead, failure } in clauses {
            match failure {
                Some(failure) if !self.contains(failure) => {
                    let colon = if lead.is_empty() { "" } else { ": " };
                    texts.push(format!("{lead}{colon}{}", failure.error));
                    self.0.push(failure.clone());
                }
                _ if lead.is_empty() => {}
                _ => texts.push(lead.clone()),
            }
        }
        texts
    }
}

/// Joins the distinct `fixes` with semicolons. Returns `None` if there are none.
pub fn join_fixes(fixes: impl IntoIterator<Item = String>) -> Option<String> {
    let mut distinct = Vec::new();
    for fix in fixes {
        if !distinct.contains(&fix) {
            distinct.push(fix);
        }
    }
    (!distinct.is_empty()).then(|| distinct.join("; "))
}
