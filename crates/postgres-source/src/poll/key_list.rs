//! Holds the sort keys of the rows that the poller will read next from a table. One query lists the
//! keys for many pages, so that the server need not scan or sort the table again for each page.
//!
//! A *key* is such a sort key here, and not an ordering key. Each has a *locator* of type `L`,
//! which finds its row cheaply: a transaction ID or a `ctid`.
//!
//! A read resumes after the last key of its previous page, so rows with equal keys (*ties*) must
//! share a page.

use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) struct KeyList<L> {
    /// Keys with their locators, in ascending order.
    rows: VecDeque<(i128, L)>,
    /// Whether the query found no rows beyond these.
    is_complete: bool,
}

/// The rows that the next page is expected to have.
pub(super) struct ListedPage<L> {
    pub(super) keys: Vec<i128>,
    pub(super) locators: Vec<L>,
    /// Whether no rows follow this page in the table.
    pub(super) is_last: bool,
}

impl<L: Copy> KeyList<L> {
    /// `rows` is the sorted result of a query for at most `limit` rows and their ties.
    pub(super) fn new(rows: VecDeque<(i128, L)>, limit: usize) -> Self {
        Self { is_complete: rows.len() < limit, rows }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Removes the rows up to and including the key `last`.
    pub(super) fn remove_through(&mut self, last: i128) {
        let count = self.count_through(last);
        self.rows.drain(..count);
    }

    /// The first `max_rows` rows and their ties. They stay in the list, because the page may fail
    /// or be cut short.
    pub(super) fn next_page(&self, max_rows: usize) -> ListedPage<L> {
        let last_row = self.rows.iter().take(max_rows).next_back();
        let count = last_row.map_or(0, |(key, _)| self.count_through(*key));
        let (keys, locators) = self.rows.range(..count).copied().unzip();
        ListedPage { keys, locators, is_last: self.is_complete && count == self.rows.len() }
    }

    fn count_through(&self, last: i128) -> usize {
        self.rows.partition_point(|(key, _)| *key <= last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a list of four rows, as if its query had asked for up to `limit` rows. The list is
    /// complete if `limit` exceeds four.
    fn four_rows(limit: usize) -> KeyList<char> {
        KeyList::new(VecDeque::from([(1, 'a'), (2, 'b'), (2, 'c'), (5, 'd')]), limit)
    }

    #[test]
    fn rows_with_equal_keys_share_a_page() {
        let page = four_rows(10).next_page(2);
        assert_eq!(page.keys, [1, 2, 2]);
        assert_eq!(page.locators, ['a', 'b', 'c']);
        assert!(!page.is_last);
    }

    #[test]
    fn a_page_starts_after_the_cursor() {
        let mut list = four_rows(10);
        list.remove_through(2);
        assert_eq!(list.next_page(2).locators, ['d']);
        list.remove_through(5);
        assert!(list.is_empty());
        assert!(list.next_page(2).is_last);
    }

    #[test]
    fn a_list_that_reached_its_limit_has_no_last_page() {
        assert!(four_rows(5).next_page(4).is_last);
        assert!(!four_rows(4).next_page(4).is_last);
    }
}
