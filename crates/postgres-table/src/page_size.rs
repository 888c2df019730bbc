//! Chooses how many rows to ask for in a page, from the sizes of the rows in the previous one.
//!
//! The number is only an estimate. The page's query enforces the byte limit, but the server's work
//! on the rows that it cuts off is wasted.

/// How much of its byte limit a page is meant to fill. The rest is a margin, so that rows which are
/// a little larger than the previous ones do not cause a cut.
const TARGET_FILL_PERCENT: usize = 90;

/// Sizes the consecutive pages of one table. It expects small rows until it has seen a page.
#[derive(Clone, Copy, Debug, Default)]
pub struct PageSizer {
    /// The mean size of the rows in the latest page that had any.
    row_bytes: usize,
}

impl PageSizer {
    /// Returns how many rows the next page should have within these limits. That is at least one,
    /// however large the rows are.
    pub fn next_rows(self, max_rows: usize, max_bytes: usize) -> usize {
        let target_bytes = max_bytes.saturating_mul(TARGET_FILL_PERCENT) / 100;
        let fitting = target_bytes.checked_div(self.row_bytes).unwrap_or(max_rows);
        fitting.min(max_rows).max(1)
    }

    /// Records that a page held `rows` rows with a total size of `bytes`.
    pub fn on_page(&mut self, rows: usize, bytes: usize) {
        if rows > 0 {
            self.row_bytes = bytes.div_ceil(rows);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_ROWS: usize = 5000;
    const MAX_BYTES: usize = 4_000_000;

    /// Returns the size of the page that follows `pages`, which are given as rows and bytes.
    fn rows_after(pages: &[(usize, usize)]) -> usize {
        let mut sizer = PageSizer::default();
        for (rows, bytes) in pages {
            sizer.on_page(*rows, *bytes);
        }
        sizer.next_rows(MAX_ROWS, MAX_BYTES)
    }

    #[test]
    fn small_rows_get_full_pages_from_the_start() {
        assert_eq!(rows_after(&[]), MAX_ROWS);
        assert_eq!(rows_after(&[(1, 300)]), MAX_ROWS);
        assert_eq!(rows_after(&[(MAX_ROWS, MAX_ROWS * 300)]), MAX_ROWS);
    }

    #[test]
    fn large_rows_leave_a_margin_below_the_byte_limit() {
        assert_eq!(rows_after(&[(800, 800 * 5000)]), 720);
        assert_eq!(rows_after(&[(20, 20 * 200_000)]), 18);
    }

    #[test]
    fn one_page_is_enough_to_follow_a_jump_in_either_direction() {
        let small = (10, 10 * 300);
        let large = (10, 10 * 200_000);
        assert_eq!(rows_after(&[small, large]), 18);
        assert_eq!(rows_after(&[large, small]), MAX_ROWS);
    }

    #[test]
    fn a_row_that_is_larger_than_a_page_is_read_alone() {
        assert_eq!(rows_after(&[(1, 3 * MAX_BYTES)]), 1);
    }

    #[test]
    fn an_empty_page_keeps_the_estimate() {
        assert_eq!(rows_after(&[(20, 20 * 200_000), (0, 0)]), 18);
    }
}
