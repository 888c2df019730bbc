//! The routes for rows of one shape, and the first of them that takes a row.
//!
//! Many routes ask mostly for one column, such as the event's type. Its values repeat: which routes a value
//! leaves is worked out once, and only those are asked about a row.

use foldhash::HashMap;

use super::obstacle::Obstacle;
use super::route::Route;
use super::row::{Row, ValueSource};
use crate::config::MatchConfig;

/// Asking fewer conditions about a column costs less than remembering its values.
const MIN_CONDITIONS: usize = 4;

/// Values that are remembered where a regular expression looks at each. When there are more, all are
/// forgotten.
const MAX_VALUES: usize = 4096;

/// Longer values are not remembered.
const MAX_LENGTH: usize = 256;

#[derive(Debug)]
pub(super) struct Routes {
    all: Vec<Route>,
    index: Option<Index>,
}

impl Routes {
    pub(super) fn new(all: Vec<Route>) -> Self {
        Self { index: Index::new(&all), all }
    }

    /// The first route that takes `row`.
    pub(super) fn first(&mut self, row: &Row<'_>) -> Result<Option<&Route>, Obstacle> {
        let Self { all, index } = self;
        if let Some(index) = index {
            let column = index.column;
            if let Some(left) = index.left(all, row) {
                return first(left.iter().filter_map(|it| all.get(*it)), row, Some(column));
            }
        }
        first(all.iter(), row, None)
    }
}

/// The first of `routes` that takes `row`; the column `settled` meets the conditions of all.
fn first<'r>(
    mut routes: impl Iterator<Item = &'r Route>,
    row: &Row<'_>,
    settled: Option<usize>,
) -> Result<Option<&'r Route>, Obstacle> {
    let taker = routes.find_map(|route| match route.takes(row, settled) {
        Ok(false) => None,
        Ok(true) => Some(Ok(route)),
        Err(obstacle) => Some(Err(obstacle)),
    });
    taker.transpose()
}

/// Which routes each value of one column leaves, as indexes in their order.
#[derive(Debug)]
struct Index {
    column: usize,
    source: ValueSource,
    by_value: HashMap<Box<[u8]>, Box<[usize]>>,
    /// The routes without a condition on the column: what NULL leaves, and a value that no route names.
    others: Box<[usize]>,
    /// Whether values that no route names must be looked at, too.
    has_regex: bool,
}

impl Index {
    /// By the column that most conditions look at; `None` if those are few.
    fn new(routes: &[Route]) -> Option<Self> {
        let conditions = || routes.iter().flat_map(|route| &route.conditions);
        let on = |column| conditions().filter(move |(source, _)| source.column() == Some(column));
        let columns = conditions().filter_map(|(source, _)| source.column());
        let column = columns.max_by_key(|column| on(*column).count())?;
        if on(column).count() < MIN_CONDITIONS {
            return None;
        }
        let (source, _) = on(column).next()?;
        let mut by_value = HashMap::default();
        let mut has_regex = false;
        for (_, accepted) in on(column) {
            match accepted {
                MatchConfig::Texts(texts) => by_value.extend(texts.iter().map(|text| {
                    let text = text.as_bytes();
                    (text.into(), left(routes, column, Some(text)))
                })),
                MatchConfig::Regex(_) => has_regex = true,
            }
        }
        let others = left(routes, column, None);
        Some(Self { column, source: source.clone(), by_value, others, has_regex })
    }

    /// The routes that the column's value in `row` leaves; `None` if only asking all can tell.
    fn left(&mut self, routes: &[Route], row: &Row<'_>) -> Option<&[usize]> {
        // A value that cannot be read is an obstacle only to a route that needs it.
        let Some(value) = row.text(&self.source).ok()? else { return Some(&self.others) };
        if self.has_regex && !self.by_value.contains_key(&*value) {
            if value.len() > MAX_LENGTH {
                return None;
            }
            if self.by_value.len() >= MAX_VALUES {
                self.by_value.clear();
            }
            self.by_value.insert((*value).into(), left(routes, self.column, Some(&value)));
        }
        Some(self.by_value.get(&*value).unwrap_or(&self.others))
    }
}

/// The routes whose conditions on `column` this value meets.
fn left(routes: &[Route], column: usize, value: Option<&[u8]>) -> Box<[usize]> {
    let meets = |route: &Route| {
        let mut on = route.conditions.iter().filter(|(it, _)| it.column() == Some(column));
        on.all(|(_, accepted)| value.is_some_and(|value| accepted.accepts(value)))
    };
    routes.iter().enumerate().filter(|(_, route)| meets(route)).map(|(index, _)| index).collect()
}
