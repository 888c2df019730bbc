//! Prints lines: one block below the other, or in place on a terminal, cut so that what comes first stays in
//! sight.

use std::env;
use std::io::{self, IsTerminal, Write};

use super::unwritable;
use crate::primitives::failure::Failure;
use crate::primitives::terminal::{cut, escape, escape_lines, terminal_size};
pub(super) use crate::service::status::{StatusLine, Tone};

/// To the upper left corner.
const HOME: &str = "\x1b[H";
/// What is longer than its line is cut off, not wrapped: characters that are two columns wide can make it
/// so. And back to what is usual.
const CUT: &str = "\x1b[?7l";
const WRAP: &str = "\x1b[?7h";
/// Clears the rest of a line, and of the screen.
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";
const CLEAR_ALL: &str = "\x1b[2J";

/// Width of the labels.
const INDENT: usize = 12;

impl StatusLine {
    /// As text of `columns` characters at most, without a line's end.
    pub(crate) fn show(&self, colour: bool, columns: usize) -> String {
        let label = self.label.map_or_else(String::new, |label| format!("{label:INDENT$}"));
        // What comes from elsewhere must not move the cursor.
        let text = self.text.replace(['\n', '\t'], " ");
        let text = cut(&escape(&text), columns.saturating_sub(label.len()));
        let code = match self.tone {
            Tone::Good => 32,
            Tone::Warning => 33,
            Tone::Bad => 31,
            Tone::Plain => 0,
        };
        if colour && code > 0 { format!("{label}\x1b[{code}m{text}\x1b[0m") } else { label + &text }
    }
}

/// Standard output.
#[derive(Debug)]
pub(super) struct Screen {
    in_place: bool,
    colour: bool,
    is_first: bool,
}

impl Screen {
    /// With `watch`, each status takes the place of the one before, if this is a terminal.
    pub(super) fn new(watch: bool) -> Self {
        let is_terminal = io::stdout().is_terminal();
        // https://no-color.org
        let colour = is_terminal && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self { in_place: watch && is_terminal, colour, is_first: true }
    }

    pub(super) fn show(&mut self, lines: &[StatusLine]) -> io::Result<()> {
        let is_first = std::mem::replace(&mut self.is_first, false);
        // Of this moment: a terminal may be made larger. What is not in place scrolls.
        let size = if self.in_place { terminal_size() } else { (usize::MAX, usize::MAX) };
        let lines = lines.iter().map(|line| line.show(self.colour, size.0)).collect();
        if self.in_place {
            return write(&in_place(&fit(lines, size), is_first));
        }
        let between = if is_first { "" } else { "\n" };
        write(&format!("{between}{}\n", lines.join("\n")))
    }
}

/// The first of `lines`, with one row left for the cursor; the last one says how many are left out.
fn fit(mut lines: Vec<String>, (columns, rows): (usize, usize)) -> Vec<String> {
    let rows = rows.saturating_sub(1).max(1);
    if lines.len() > rows {
        let more = lines.len() - (rows - 1);
        lines.truncate(rows - 1);
        let more = format!("… {more} more lines; `pgoutbox status` without --watch shows all");
        lines.push(cut(&more, columns));
    }
    lines
}

/// Puts `lines` in the place of those that are there. Each line is cleared before it is written: behind
/// one that fills the whole width its last character would be cleared.
fn in_place(lines: &[String], is_first: bool) -> String {
    let mut text = format!("{}{HOME}{CUT}", if is_first { CLEAR_ALL } else { "" });
    for line in lines {
        text.extend([CLEAR_LINE, line, "\n"]);
    }
    text + WRAP + CLEAR_BELOW
}

/// Prints lines of text or JSON at once, with unprintable characters escaped.
pub(super) fn print(text: &str) -> io::Result<()> {
    write(&escape_lines(text))
}

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let json = serde_json::to_string_pretty(value);
    let json = json.map_err(|error| Failure::definite("writing JSON").cause(error))?;
    print(&format!("{json}\n")).map_err(unwritable)
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// What is not data goes to standard error.
pub(super) fn note(text: &str) {
    // Where this is not read, nothing else can be said either.
    io::stderr().write_all(format!("note: {}\n", escape_lines(text)).as_bytes()).ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_takes_the_place_of_the_one_before() {
        let lines = ["one".to_owned(), "two".to_owned()];
        let first = in_place(&lines, true);
        let next = "\x1b[H\x1b[?7l\x1b[Kone\n\x1b[Ktwo\n\x1b[?7h\x1b[J";
        assert_eq!(first, format!("{CLEAR_ALL}{next}"));
        assert_eq!(in_place(&lines, false), next);
    }

    #[test]
    fn what_does_not_fit_is_counted_below_what_comes_first() {
        let lines = |count: usize| (1..=count).map(|line| line.to_string()).collect::<Vec<_>>();
        let fitted = |count, columns, rows| fit(lines(count), (columns, rows));
        assert_eq!(fitted(3, 80, 4), ["1", "2", "3"]);
        let more = "… 2 more lines; `pgoutbox status` without --watch shows all";
        assert_eq!(fitted(4, 80, 4), ["1", "2", more]);
        assert_eq!(fitted(9, 10, 3), ["1", "… 8 more …"]);
        assert_eq!(fitted(2, 80, 1), [more]);
        assert_eq!(fitted(999, usize::MAX, usize::MAX), lines(999));
    }

    #[test]
    fn what_comes_from_elsewhere_cannot_move_the_cursor() {
        let line = StatusLine::new("reason", "a\x1b[2J\nb").tone(Tone::Bad);
        assert_eq!(line.show(false, usize::MAX), "reason      a\\u001b[2J b");
        assert_eq!(line.show(true, usize::MAX), "reason      \x1b[31ma\\u001b[2J b\x1b[0m");
    }

    #[test]
    fn a_line_fits_the_terminal_with_its_label_and_its_colour() {
        let line = StatusLine::new("reason", "no broker").tone(Tone::Bad);
        assert_eq!(line.show(false, 21), "reason      no broker");
        assert_eq!(line.show(false, 20), "reason      no brok…");
        assert_eq!(line.show(true, 20), "reason      \x1b[31mno brok…\x1b[0m");
    }
}
