//! What fits into a line of the terminal at standard output.

use std::io;

/// Columns and rows; without bounds if the terminal does not say.
pub fn terminal_size() -> (usize, usize) {
    let Ok(size) = rustix::termios::tcgetwinsize(io::stdout()) else {
        return (usize::MAX, usize::MAX);
    };
    let known = |count: u16| if count == 0 { usize::MAX } else { usize::from(count) };
    (known(size.ws_col), known(size.ws_row))
}

/// The beginning of `text`, in `columns` characters at most; `…` ends it if something is left out.
pub fn cut(text: &str, columns: usize) -> String {
    if text.chars().nth(columns).is_none() {
        return text.to_owned();
    }
    let Some(kept) = columns.checked_sub(1) else { return String::new() };
    text.chars().take(kept).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_is_too_long_ends_with_an_ellipsis() {
        assert_eq!(cut("grün", 4), "grün");
        assert_eq!(cut("grün", 3), "gr…");
        assert_eq!(cut("grün", 1), "…");
        assert_eq!(cut("grün", 0), "");
        assert_eq!(cut("", 0), "");
        assert_eq!(cut("grün", usize::MAX), "grün");
    }
}
