//! Finds the first route that matches a row, for the router.
//!
//! In a configuration with many routes, most conditions usually test the same column, such as the
//! event type, and its values repeat. An index therefore maps each value of that column to its
//! *candidates*: the routes whose conditions on that column accept the value. Only the candidates
//! are tested against a row, with the same result as testing all routes.

use foldhash::HashMap;
use pgoutbox_config::MatchConfig;

use super::error::RoutingError;
use super::route::Route;
use super::row::{Row, ValueSource};

/// A column is indexed only if the routes have at least this many conditions on it. Testing fewer
/// is cheaper than a lookup.
const MIN_CONDITIONS_TO_INDEX: usize = 4;

/// With regular expressions, the index caches the values that occur in rows. It is cleared when it
/// has this many.
const MAX_CACHED_VALUES: usize = 4096;

/// The length of the longest column value that the index caches. A row with a longer one is tested
/// against all routes.
const MAX_CACHED_VALUE_BYTES: usize = 256;

/// The routes for the rows of one shape.
#[derive(Debug)]
pub(super) struct Routes {
    /// The routes in the order of the configuration.
    all: Vec<Route>,
    /// `None` if no column has enough conditions to be worth indexing.
    index: Option<CandidateIndex>,
}

impl Routes {
    pub(super) fn new(all: Vec<Route>) -> Self {
        Self { index: CandidateIndex::new(&all), all }
    }

    /// Returns the first route that matches `row`. Fails if that depends on a value that cannot be
    /// read.
    pub(super) fn first_match(&mut self, row: &Row<'_>) -> Result<Option<&Route>, RoutingError> {
        let Self { all, index } = self;
        if let Some(index) = index {
            let column = index.column;
            if let Some(positions) = index.candidates_for_row(all, row) {
                let candidates = positions.iter().filter_map(|position| all.get(*position));
                return find_first_match(candidates, row, Some(column));
            }
        }
        find_first_match(all.iter(), row, /* checked_column */ None)
    }
}

/// Returns the first of `routes` that matches `row`. The conditions on `checked_column`, if it is
/// given, are known to hold and are skipped.
fn find_first_match<'r>(
    routes: impl Iterator<Item = &'r Route>,
    row: &Row<'_>,
    checked_column: Option<usize>,
) -> Result<Option<&'r Route>, RoutingError> {
    for route in routes {
        if route.matches(row, checked_column)? {
            return Ok(Some(route));
        }
    }
    Ok(None)
}

/// Maps the values of one column to their candidates, which are ascending positions in
/// `Routes::all`.
#[derive(Debug)]
struct CandidateIndex {
    /// The position of the indexed column in the shape.
    column: usize,
    /// Reads that column from a row.
    source: ValueSource,
    by_value: HashMap<Box<[u8]>, Box<[usize]>>,
    /// The routes without a condition on the column. They are the only candidates if the value is
    /// NULL, or if no condition on the column accepts it.
    unconditional_routes: Box<[usize]>,
    /// Whether a condition on the column is a regular expression. If so, the accepted values
    /// cannot be listed in advance, and each value is added to `by_value` when it first
    /// occurs.
    has_regex: bool,
}

impl CandidateIndex {
    /// Indexes the column that has the most conditions. Returns `None` if even that column has too
    /// few.
    fn new(routes: &[Route]) -> Option<Self> {
        let conditions = || routes.iter().flat_map(|route| &route.conditions);
        let conditions_on =
            |column| conditions().filter(move |(source, _)| source.column_index() == Some(column));
        let columns = conditions().filter_map(|(source, _)| source.column_index());
        let column = columns.max_by_key(|column| conditions_on(*column).count())?;
        if conditions_on(column).count() < MIN_CONDITIONS_TO_INDEX {
            return None;
        }

        let (source, _) = conditions_on(column).next()?;
        let mut by_value = HashMap::default();
        let mut has_regex = false;
        for (_, condition) in conditions_on(column) {
            match condition {
                MatchConfig::Texts(texts) => {
                    for text in texts {
                        let value = text.as_bytes();
                        by_value.insert(
                            value.into(),
                            candidates_for_value(routes, column, Some(value)),
                        );
                    }
                }
                MatchConfig::Regex(_) => has_regex = true,
            }
        }

        // No condition accepts NULL, so its candidates are exactly the routes without a condition
        // on the column.
        let unconditional_routes = candidates_for_value(routes, column, None);
        Some(Self { column, source: source.clone(), by_value, unconditional_routes, has_regex })
    }

    /// Returns the candidates for `row`. Returns `None` if the index cannot tell, so that all
    /// routes must be tested.
    fn candidates_for_row(&mut self, routes: &[Route], row: &Row<'_>) -> Option<&[usize]> {
        // The value may be unreadable, as when it was discarded for its size. That is no error if
        // an earlier route matches without it, so the error is dropped here, and the caller
        // tests all routes in order.
        let nullable_value = row.text(&self.source).ok()?;
        let Some(value) = nullable_value else { return Some(&self.unconditional_routes) };

        if self.has_regex && !self.by_value.contains_key(&*value) {
            if value.len() > MAX_CACHED_VALUE_BYTES {
                return None;
            }
            if self.by_value.len() >= MAX_CACHED_VALUES {
                self.by_value.clear();
            }
            self.by_value
                .insert((*value).into(), candidates_for_value(routes, self.column, Some(&value)));
        }
        Some(self.by_value.get(&*value).unwrap_or(&self.unconditional_routes))
    }
}

/// Returns the positions of the routes whose conditions on `column` all accept `value`. `None` is
/// NULL, which no condition accepts.
fn candidates_for_value(routes: &[Route], column: usize, value: Option<&[u8]>) -> Box<[usize]> {
    let is_candidate = |route: &Route| {
        let mut conditions =
            route.conditions.iter().filter(|(source, _)| source.column_index() == Some(column));
        conditions.all(|(_, condition)| value.is_some_and(|value| condition.accepts(value)))
    };
    routes
        .iter()
        .enumerate()
        .filter(|(_, route)| is_candidate(route))
        .map(|(index, _)| index)
        .collect()
}
