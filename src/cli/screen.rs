//! Prints the output of commands, with unprintable characters escaped.
//!
//! A [`Screen`] prints blocks of labeled lines. It either appends each block, or redraws a terminal
//! with it. A redrawn block is truncated to the terminal's size, so that its first lines stay
//! visible.

use std::env;
use std::io::{self, IsTerminal, Write};

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::{escape, escape_lines, terminal_size, truncate_with_ellipsis};
pub(super) use pgoutbox_service::status::{StatusLine, Tone};

use super::output_failure;

/// Moves the cursor to the upper left corner.
const CURSOR_HOME: &str = "\x1b[H";
/// Turns line wrapping off. A line with double-width characters can be too wide even after it was
/// truncated.
const DISABLE_WRAP: &str = "\x1b[?7l";
const ENABLE_WRAP: &str = "\x1b[?7h";
/// Clears from the cursor to the end of the line.
const CLEAR_LINE: &str = "\x1b[K";
/// Clears from the cursor to the end of the screen.
const CLEAR_BELOW: &str = "\x1b[J";
const CLEAR_ALL: &str = "\x1b[2J";

/// Prints blocks of lines on standard output.
#[derive(Debug)]
pub(super) struct Screen {
    /// Whether each block replaces the previous one, instead of following it.
    in_place: bool,
    colour: bool,
    is_first_block: bool,
}

impl Screen {
    /// Creates a screen that prints each block below the previous one.
    pub(super) fn scrolling() -> Self {
        let redraws = false;
        Self::new(redraws)
    }

    /// Creates a screen on which each block replaces the previous one, provided that standard
    /// output is a terminal.
    pub(super) fn redrawing() -> Self {
        let redraws = true;
        Self::new(redraws)
    }

    /// Creates a [redrawing](Self::redrawing) screen if `redraws` is set, and otherwise a scrolling
    /// one.
    pub(super) fn new(redraws: bool) -> Self {
        let is_terminal = io::stdout().is_terminal();
        // https://no-color.org
        let colour = is_terminal && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self { in_place: redraws && is_terminal, colour, is_first_block: true }
    }

    /// Prints one block.
    pub(super) fn show(&mut self, lines: &[StatusLine]) -> io::Result<()> {
        let is_first = std::mem::replace(&mut self.is_first_block, false);
        // The size is read each time, because the terminal can be resized. Scrolling output is
        // never truncated.
        let (columns, rows) =
            if self.in_place { terminal_size() } else { (usize::MAX, usize::MAX) };
        let lines = lines.iter().map(|line| line.render(self.colour, columns)).collect();
        if self.in_place {
            let visible_lines = fit_to_terminal(lines, (columns, rows));
            return write(&redraw_sequence(&visible_lines, is_first));
        }
        let separator = if is_first { "" } else { "\n" };
        write(&format!("{separator}{}\n", lines.join("\n")))
    }
}

/// Keeps as many of the first lines as fit the terminal, with one row left for the cursor. If any
/// are omitted, the last line says how many.
fn fit_to_terminal(mut lines: Vec<String>, (columns, rows): (usize, usize)) -> Vec<String> {
    let rows = rows.saturating_sub(1).max(1);
    if lines.len() > rows {
        let rows_above_notice = rows - 1;
        let omitted = lines.len() - rows_above_notice;
        lines.truncate(rows_above_notice);
        let notice = format!("… {omitted} more lines; `pgoutbox status` without --watch shows all");
        lines.push(truncate_with_ellipsis(&notice, columns));
    }
    lines
}

/// Returns the text and escape sequences that redraw the terminal with `lines`. The first block
/// also clears the screen.
///
/// Each line is cleared before it is written. Clearing afterwards would erase the last character of
/// a full-width line.
fn redraw_sequence(lines: &[String], is_first: bool) -> String {
    let mut text = format!("{}{CURSOR_HOME}{DISABLE_WRAP}", if is_first { CLEAR_ALL } else { "" });
    for line in lines {
        text.extend([CLEAR_LINE, line, "\n"]);
    }
    text + ENABLE_WRAP + CLEAR_BELOW
}

/// Writes lines of text or JSON to standard output and flushes it. Unprintable characters are
/// escaped, but line breaks are not, so text from a row or a server needs [`print_line`].
pub(super) fn print(text: &str) -> io::Result<()> {
    write(&escape_lines(text))
}

/// Writes `text` to standard output as one line, whatever it contains.
pub(super) fn print_line(text: &str) -> io::Result<()> {
    write(&format!("{}\n", escape(text)))
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let json = serde_json::to_string_pretty(value);
    let json = json.map_err(|error| Failure::definite("writing JSON").cause(error))?;
    print(&format!("{json}\n")).map_err(output_failure)
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints a remark for the user, on one line. It goes to standard error, because standard output is
/// only for data.
pub(super) fn print_note(text: &str) {
    // A failed write is ignored, because there is nowhere else to report it.
    io::stderr().write_all(format!("note: {}\n", escape(text)).as_bytes()).ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLOURED: bool = true;
    const PLAIN: bool = false;

    #[test]
    fn only_the_first_redraw_clears_the_whole_screen() {
        let lines = ["one".to_owned(), "two".to_owned()];
        let [first, later] = [true, false].map(|is_first| redraw_sequence(&lines, is_first));
        // A redraw moves home, disables wrapping, clears and writes each line, enables wrapping,
        // and clears the rest.
        let redraw = "\x1b[H\x1b[?7l\x1b[Kone\n\x1b[Ktwo\n\x1b[?7h\x1b[J";
        assert_eq!(first, format!("{CLEAR_ALL}{redraw}"));
        assert_eq!(later, redraw);
    }

    #[test]
    fn lines_that_do_not_fit_are_replaced_by_their_count() {
        let lines = |count: usize| (1..=count).map(|line| line.to_string()).collect::<Vec<_>>();
        let fitted = |count, columns, rows| fit_to_terminal(lines(count), (columns, rows));
        // The cursor takes one row, so four rows hold three lines, or two lines and the notice.
        assert_eq!(fitted(3, 80, 4), ["1", "2", "3"]);
        let more = "… 2 more lines; `pgoutbox status` without --watch shows all";
        assert_eq!(fitted(4, 80, 4), ["1", "2", more]);
        // The notice itself is truncated to the 10 columns.
        assert_eq!(fitted(9, 10, 3), ["1", "… 8 more …"]);
        // A terminal with a single row still shows the notice.
        assert_eq!(fitted(2, 80, 1), [more]);
        assert_eq!(fitted(999, usize::MAX, usize::MAX), lines(999));
    }

    #[test]
    fn control_characters_in_the_text_cannot_move_the_cursor() {
        let line = StatusLine::new("reason", "a\x1b[2J\nb").with_tone(Tone::Bad);
        assert_eq!(line.render(PLAIN, usize::MAX), "reason      a\\u001b[2J b");
        assert_eq!(line.render(COLOURED, usize::MAX), "reason      \x1b[31ma\\u001b[2J b\x1b[0m");
    }

    #[test]
    fn truncation_counts_the_label_but_not_the_colour_codes() {
        let line = StatusLine::new("reason", "no broker").with_tone(Tone::Bad);
        // The padded label has 12 characters, and the text has 9.
        assert_eq!(line.render(PLAIN, 21), "reason      no broker");
        assert_eq!(line.render(PLAIN, 20), "reason      no brok…");
        assert_eq!(line.render(COLOURED, 20), "reason      \x1b[31mno brok…\x1b[0m");
    }
}
