//! Finds the numbers of a row's columns. A streamed or parked row has only the names that its
//! columns had when it was written.
//!
//! Recorded names identify most columns. Position identifies the others, because a row lists its
//! columns in the order of their numbers. It omits only those that were already dropped, not yet
//! added or not published.

use super::{ColumnHistory, CurrentColumns};

/// What [`align`] awards for giving a name to a column that is known to have had it. This outweighs
/// all penalties, which are 1 for each published column that the row would lack.
const RECORDED_NAME_SCORE: i32 = 10_000;

/// Returns the numbers that each of the row's columns can have. More than one means that the
/// evidence does not decide.
pub(super) fn candidates(
    history: &ColumnHistory,
    current: &CurrentColumns,
    row: &[&str],
) -> Vec<Vec<i16>> {
    // A column of the row is identified if exactly one number has ever had its name.
    let owners_of = |name: &&str| {
        history.names.keys().copied().filter(|it| history.has_had_name(*it, name)).collect()
    };
    let mut by_name: Vec<Vec<i16>> = row.iter().map(owners_of).collect();
    let identified: Vec<i16> =
        by_name.iter().filter(|owners| owners.len() == 1).flatten().copied().collect();

    // A row of a partition, a child or a replaced table can have its columns in another order, or
    // have additional ones. Positions then prove nothing, so a column with an unknown name can have
    // any number that is still free. A negative number stands for a column that only the replaced
    // table had.
    let numbers: Vec<i16> = (1..=current.last_number).collect();
    let is_in_table_order =
        identified.is_sorted() && identified.iter().all(|it| *it > 0) && row.len() <= numbers.len();
    if !is_in_table_order {
        for owners in by_name.iter_mut().filter(|owners| owners.is_empty()) {
            owners.extend(numbers.iter().filter(|it| !identified.contains(it)));
        }
        return by_name;
    }

    // The names suffice if they identify every column, unless two of them are names of the same
    // column. `identified` is sorted here, so equal numbers are adjacent.
    let has_shared_number = identified.windows(2).any(|pair| pair.first() == pair.last());
    if identified.len() == row.len() && !has_shared_number {
        return by_name;
    }
    align(history, current, row, &numbers)
}

/// Finds the order-preserving assignments of `numbers` to `row` with the best score, and returns
/// each column's numbers in them.
///
/// An assignment is a path through a grid. The cell `[column][omitted]` stands for the next column
/// to assign and the count of numbers omitted so far, so the next number is `numbers[column +
/// omitted]`. A step either assigns that number or omits it.
#[expect(
    clippy::indexing_slicing,
    reason = "the loops stay within the grids, and `row` is no longer than `numbers`"
)]
fn align(
    history: &ColumnHistory,
    current: &CurrentColumns,
    row: &[&str],
    numbers: &[i16],
) -> Vec<Vec<i16>> {
    let max_omitted = numbers.len() - row.len();
    let assignment_score =
        |name, number| if history.has_had_name(number, name) { RECORDED_NAME_SCORE } else { 0 };
    // An omitted column that exists and is published is unlikely, but the publication may have had
    // another column list.
    let omission_score = |number| {
        if current.contains(number) && !current.unpublished.contains(&number) { -1 } else { 0 }
    };

    // Find the best score from each cell to the end. The numbers after the row's last column were
    // added later, and cost nothing.
    let mut best = vec![vec![0; max_omitted + 1]; row.len() + 1];
    for column in (0..row.len()).rev() {
        for omitted in (0..=max_omitted).rev() {
            let number = numbers[column + omitted];
            let mut score = assignment_score(row[column], number) + best[column + 1][omitted];
            if omitted < max_omitted {
                score = score.max(omission_score(number) + best[column][omitted + 1]);
            }
            best[column][omitted] = score;
        }
    }

    // Follow every step that achieves the best score.
    let mut is_reached = vec![vec![false; max_omitted + 1]; row.len() + 1];
    is_reached[0][0] = true;
    let mut candidates = vec![Vec::new(); row.len()];
    for column in 0..row.len() {
        for omitted in 0..=max_omitted {
            if !is_reached[column][omitted] {
                continue;
            }
            let number = numbers[column + omitted];
            let score = best[column][omitted];
            if score == assignment_score(row[column], number) + best[column + 1][omitted] {
                candidates[column].push(number);
                is_reached[column + 1][omitted] = true;
            }
            if omitted < max_omitted && score == omission_score(number) + best[column][omitted + 1]
            {
                is_reached[column][omitted + 1] = true;
            }
        }
    }
    candidates
}
