//! Holds the keys and row IDs that one scan of a table has found, and hands them out in batches.
//!
//! The more rows a list holds, the fewer scans a job needs. The list therefore packs its texts,
//! which takes about half the memory of one `String` per text.

use std::ops::Range;

use super::interface::{ResendKey, ResendRow};

/// The sizes of a list and of its batches. Rows that share a key and a place are never separated,
/// so they can exceed these limits.
#[derive(Clone, Copy, Debug)]
pub struct ListLimits {
    /// The memory of a list. It is exceeded if the first batch needs more.
    pub bytes: usize,
    pub batch_keys: usize,
    pub batch_rows: usize,
}

impl Default for ListLimits {
    fn default() -> Self {
        Self { bytes: 16 << 20, batch_keys: 5000, batch_rows: 50_000 }
    }
}

/// The next rows after a job's cursor, sorted by key and place.
#[derive(Debug, Default)]
pub struct RowList {
    limits: ListLimits,
    keys: Vec<ListedKey>,
    /// The [`ResendKey::parts`] of each key, as a JSON array.
    parts: PackedTexts,
    /// The place of each row.
    places: Vec<i64>,
    /// The ID of each row.
    ids: PackedTexts,
    /// Whether the last key may have further rows.
    is_cut_off: bool,
}

#[derive(Debug)]
struct ListedKey {
    number: i64,
    ordering_key: Option<u64>,
    /// The indexes of the key's rows, of which there is at least one.
    rows: Range<usize>,
}

impl RowList {
    pub fn new(limits: ListLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Appends a row of the key with this `number`, unless the list is full. `describe_key` is
    /// called for the first row of each key.
    pub fn push(
        &mut self,
        number: i64,
        place: i64,
        id: &str,
        describe_key: impl FnOnce() -> ResendKey,
    ) {
        let is_same_key = self.keys.last().is_some_and(|last| last.number == number);
        let is_tie = is_same_key && self.places.last() == Some(&place);
        if self.is_cut_off || (self.is_full() && !is_tie) {
            self.cut_off();
            return;
        }

        let index = self.places.len();
        self.places.push(place);
        self.ids.push(id);
        match self.keys.last_mut() {
            Some(last) if is_same_key => last.rows.end += 1,
            _ => {
                let ResendKey { ordering_key, parts, .. } = describe_key();
                self.parts.push(&serde_json::Value::from(parts).to_string());
                self.keys.push(ListedKey { number, ordering_key, rows: index..index + 1 });
            }
        }
    }

    /// Records that further rows may follow the listed ones.
    pub fn cut_off(&mut self) {
        self.is_cut_off = true;
    }

    fn is_full(&self) -> bool {
        let has_whole_batch =
            self.keys.len() > self.limits.batch_keys || self.places.len() >= self.limits.batch_rows;
        let bytes = size_of_val(self.keys.as_slice())
            + size_of_val(self.places.as_slice())
            + self.parts.bytes()
            + self.ids.bytes();
        has_whole_batch && bytes >= self.limits.bytes
    }

    /// Returns all keys and rows, or `None` if some are missing or they do not fit into one batch.
    pub fn as_one_batch(&self) -> Option<(Vec<ResendKey>, Vec<ResendRow>)> {
        let keys = self.keys_after(None);
        let (rows, _) = self.rows_of(&keys);
        (!self.is_cut_off && rows.len() == self.places.len()).then_some((keys, rows))
    }

    /// Returns the keys for the batch that follows the key with the number `finished`, or for the
    /// first batch.
    pub(super) fn keys_after(&self, finished: Option<i64>) -> Vec<ResendKey> {
        let start = self.keys.partition_point(|key| Some(key.number) <= finished);
        // A key that was cut off is left to the next list, unless it fills this one alone.
        let omits_last_key = self.is_cut_off && self.keys.len() > 1;
        let end = self.keys.len() - usize::from(omits_last_key);
        (start..end).take(self.limits.batch_keys).filter_map(|index| self.key(index)).collect()
    }

    fn key(&self, index: usize) -> Option<ResendKey> {
        let listed = self.keys.get(index)?;
        Some(ResendKey {
            key: listed.number,
            ordering_key: listed.ordering_key,
            parts: serde_json::from_str(self.parts.get(index)).unwrap_or_default(),
            first_place: *self.places.get(listed.rows.start)?,
        })
    }

    /// Returns as many rows of `keys` as fit into a batch, and whether they are all their rows.
    pub(super) fn rows_of(&self, keys: &[ResendKey]) -> (Vec<ResendRow>, bool) {
        let mut rows: Vec<ResendRow> = Vec::new();
        for &ResendKey { key, .. } in keys {
            let index = self.keys.partition_point(|listed| listed.number < key);
            let Some(listed) = self.keys.get(index) else { break };
            let places = self.places.get(listed.rows.clone()).unwrap_or_default();
            for (row, &place) in listed.rows.clone().zip(places) {
                let is_tie = rows.last().is_some_and(|last| (last.key, last.place) == (key, place));
                if rows.len() >= self.limits.batch_rows && !is_tie {
                    return (rows, false);
                }
                rows.push(ResendRow { key, place, id: self.ids.get(row).to_owned() });
            }
        }
        // `keys_after` returns a key that was cut off only if the list has no other.
        let is_key_cut_off = self.is_cut_off && self.keys.len() == 1;
        (rows, !is_key_cut_off)
    }
}

/// A sequence of texts that share one allocation.
#[derive(Debug, Default)]
struct PackedTexts {
    joined: String,
    /// The offset in `joined` at which each text ends.
    ends: Vec<usize>,
}

impl PackedTexts {
    fn push(&mut self, text: &str) {
        self.joined.push_str(text);
        self.ends.push(self.joined.len());
    }

    fn get(&self, index: usize) -> &str {
        let previous_end = index.checked_sub(1).and_then(|previous| self.ends.get(previous));
        let start = previous_end.copied().unwrap_or(0);
        self.ends.get(index).and_then(|end| self.joined.get(start..*end)).unwrap_or_default()
    }

    fn bytes(&self) -> usize {
        self.joined.len() + size_of_val(self.ends.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::key;
    use super::*;

    /// Lists rows that are given as their key's number and their place. A batch has up to two keys
    /// and four rows.
    fn list(bytes: usize, rows: &[(i64, i64)]) -> RowList {
        let mut list = RowList::new(ListLimits { bytes, batch_keys: 2, batch_rows: 4 });
        for (number, place) in rows {
            list.push(*number, *place, &format!("{number}/{place}"), key);
        }
        list
    }

    /// Returns the IDs in the batch after the key `finished`, and whether they are all its rows.
    fn batch(list: &RowList, finished: Option<i64>) -> (String, bool) {
        let (rows, has_all_rows) = list.rows_of(&list.keys_after(finished));
        (Vec::from_iter(rows.into_iter().map(|row| row.id)).join(" "), has_all_rows)
    }

    #[test]
    fn one_list_serves_several_batches() {
        let list = list(usize::MAX, &[(-5, 1), (-5, 4), (2, 2), (9, 3)]);
        assert_eq!(batch(&list, None), ("-5/1 -5/4 2/2".to_owned(), true));
        assert_eq!(batch(&list, Some(2)), ("9/3".to_owned(), true));
        assert!(list.keys_after(Some(9)).is_empty());

        let last = list.keys_after(Some(2)).remove(0);
        assert_eq!((last.key, last.first_place), (9, 3));
        assert_eq!((last.ordering_key, last.parts), (key().ordering_key, key().parts));
    }

    #[test]
    fn a_full_list_leaves_its_last_key_to_the_next_list() {
        let list = list(0, &[(1, 1), (1, 2), (2, 3), (2, 4), (2, 5), (3, 6)]);
        assert_eq!(batch(&list, None), ("1/1 1/2".to_owned(), true));
        assert!(list.keys_after(Some(1)).is_empty());
    }

    #[test]
    fn a_list_is_one_batch_only_if_that_has_all_its_rows() {
        let mut whole = list(usize::MAX, &[(1, 1), (2, 2)]);
        assert!(whole.as_one_batch().is_some_and(|(keys, rows)| keys.len() == rows.len()));
        whole.cut_off();
        assert!(whole.as_one_batch().is_none());
        assert!(list(usize::MAX, &[(1, 1), (2, 2), (3, 3)]).as_one_batch().is_none());
    }

    #[test]
    fn a_long_key_is_cut_between_two_places() {
        for bytes in [0, usize::MAX] {
            let list = list(bytes, &[(1, 1), (1, 2), (1, 3), (1, 4), (1, 4), (1, 5)]);
            assert_eq!(batch(&list, None), ("1/1 1/2 1/3 1/4 1/4".to_owned(), false));
        }
    }
}
