//! Builds a resend's next batch of keys from the listed IDs of their rows.

use std::collections::HashSet;

use super::super::completeness::Completeness;
use super::super::interface::{ResendKey, ResendRow};
use super::super::key::{KeyReplay, ReplayScope};
use super::super::list::IncompleteList;
use super::super::range::JobRange;
use super::KeyBatch;

impl KeyBatch {
    /// Builds the batch from `keys` and their listed `rows`, which are sorted by key and place.
    /// Unless `has_all_rows` is set, the listing was cut off at its size limit. `parked` has the
    /// hashes of the ordering keys with parked events.
    pub fn new(
        mut keys: Vec<ResendKey>,
        mut rows: Vec<ResendRow>,
        has_all_rows: bool,
        parked: &HashSet<u64>,
        range: &JobRange,
        incomplete_list: &IncompleteList,
    ) -> Self {
        let mut cut_off_key = None;
        if !has_all_rows && let Some(last) = rows.last() {
            cut_off_key = Some(last.key);
            let count = usable_row_count(&rows, last);
            rows.truncate(count);
            keys.retain(|key| rows.last().is_some_and(|row| key.key <= row.key));
        }

        // If the whole table is recorded as incomplete, an earlier attempt may have partly sent any
        // of its keys. A job *repairs* such a table by resending all of its rows.
        let repairs_table =
            incomplete_list.entries().iter().any(|entry| range.repairs_table(entry));
        let mut batch = Self { key_count: keys.len(), ..Self::default() };
        let mut rows = rows.into_iter().peekable();
        for key in keys {
            let number = key.key;
            let key_rows: Vec<_> =
                std::iter::from_fn(|| rows.next_if(|row| row.key == number)).collect();
            let scope = ReplayScope {
                has_earlier_rows: range.is_cursor_within(number),
                has_later_rows: cut_off_key == Some(number),
                is_selection_only: range.job().only,
            };

            // A key with parked events is left out, so that the resend does not overtake them. But
            // if a destination may already have received the key's old events again, the newer ones
            // must follow.
            let may_be_rewound = range.has_begun(number) || repairs_table;
            let is_left_out =
                !may_be_rewound && key.ordering_key.is_some_and(|hash| parked.contains(&hash));
            if let Some(ordering_key) = key.ordering_key {
                batch.numbers_by_ordering_key.insert(ordering_key, number);
                // A key need not be watched if it is left out, or if `--only` limits the job to the
                // selected events. Neither repeats live events.
                if is_left_out || scope.is_selection_only {
                    batch.keys_to_unwatch.push(ordering_key);
                }
            }

            let replay = if is_left_out {
                KeyReplay::left_out(key, scope)
            } else if may_be_rewound {
                // If the cursor is within this key, the replay takes over the record of which
                // events before the cursor were not delivered.
                let missing =
                    if scope.has_earlier_rows { range.missing_before_cursor() } else { &[] };
                KeyReplay::new(key, key_rows, scope, Completeness::resumed(missing))
            } else {
                KeyReplay::new(key, key_rows, scope, Completeness::default())
            };
            if !replay.is_finished() {
                batch.unfinished.insert(number);
            }
            batch.replays.insert(number, replay);
        }
        batch
    }
}

/// Returns how many rows to use of a listing that was cut off after `last`.
///
/// The last key may have rows beyond the listing, so it is left to the next batch. If it is the
/// only key, this batch starts it, but keeps back the rows at the last place. Without a row after
/// the cursor, the next batch would not find the key to finish it. If all rows share one place, all
/// are used, or nothing would be sent.
fn usable_row_count(rows: &[ResendRow], last: &ResendRow) -> usize {
    let before_last_key = rows.partition_point(|row| row.key < last.key);
    if before_last_key > 0 {
        return before_last_key;
    }
    let before_last_place = rows.partition_point(|row| row.place < last.place);
    if before_last_place > 0 { before_last_place } else { rows.len() }
}
