//! Asks the person at a terminal a question, or gives them time to cancel a risky step.
//!
//! Every command uses these functions, so that all questions accept the same answers.
//!
//! Add a question to an existing command only where the command would otherwise fail, because it
//! could lose events or break another system. A user's script that runs under a pseudo-terminal
//! looks like a person, and would wait for the answer forever. Elsewhere, use
//! [`warn_and_count_down`], which continues without an answer.

use std::io::{self, BufRead, IsTerminal, Write};
use std::thread::{self, sleep};
use std::time::Duration;

use pgoutbox_admin::init::{PendingAnswer, no_answer};
use pgoutbox_primitives::terminal::{escape, escape_lines};
use tokio::sync::oneshot;

/// How long a person has to read a warning and press Ctrl-C.
const COUNTDOWN_SECONDS: u32 = 10;

/// Moves the cursor to the start of the line, and clears the line.
const CLEAR_LINE: &str = "\r\x1b[K";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Yes,
    No,
}

/// Whether a person can read a question on `output` and answer it.
pub(super) fn can_ask(output: &impl IsTerminal) -> bool {
    io::stdin().is_terminal() && output.is_terminal()
}

/// Asks a yes-or-no question on `output`. An empty line selects `default`. Without a terminal, and
/// at the end of the input, the answer is no.
pub(super) fn ask(mut output: impl Write + IsTerminal, question: &str, default: Answer) -> Answer {
    if !can_ask(&output) {
        return Answer::No;
    }
    let answer = read_answer(&mut io::stdin().lock(), &mut output, question, Some(default));
    answer.ok().flatten().unwrap_or(Answer::No)
}

/// Asks a yes-or-no question on `output` from another thread, so that the caller can still handle
/// signals. Without a terminal, and at the end of the input, there is no answer.
pub(super) fn ask_in_background(
    mut output: impl Write + IsTerminal + Send + 'static,
    question: &str,
    default: Option<Answer>,
) -> PendingAnswer {
    if !can_ask(&output) {
        return no_answer();
    }
    let question = question.to_owned();
    let (sender, pending_answer) = oneshot::channel();
    thread::spawn(move || {
        let answer = read_answer(&mut io::stdin().lock(), &mut output, &question, default);
        if let Ok(Some(answer)) = answer {
            // Sending fails only if the command has been stopped meanwhile.
            sender.send(answer == Answer::Yes).ok();
        }
    });
    pending_answer
}

/// Repeats the question until the answer is y, yes, n or no, in any letter case. An empty line
/// selects `default`, if there is one. Returns `None` at the end of the input.
fn read_answer(
    input: &mut impl BufRead,
    output: &mut impl Write,
    question: &str,
    default: Option<Answer>,
) -> io::Result<Option<Answer>> {
    let choices = match default {
        Some(Answer::Yes) => "[Y/n]",
        Some(Answer::No) => "[y/N]",
        None => "[y/n]",
    };
    write!(output, "{} {choices} ", escape_lines(question))?;
    loop {
        output.flush()?;
        let mut line = Vec::new();
        if input.read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        match line.trim_ascii().to_ascii_lowercase().as_slice() {
            b"" if default.is_some() => return Ok(default),
            b"y" | b"yes" => return Ok(Some(Answer::Yes)),
            b"n" | b"no" => return Ok(Some(Answer::No)),
            _ => write!(output, "Please answer yes or no. {choices} ")?,
        }
    }
}

/// Prints `warning` as one line on standard error, and then [counts down](count_down).
pub(super) fn warn_and_count_down(warning: &str, skips_countdown: bool) {
    print_warning(warning);
    count_down(skips_countdown);
}

/// Prints `warning` on standard error. It stays one line, whatever it contains.
pub(super) fn print_warning(warning: &str) {
    // A failed write means that no person is reading, which is no reason to stop the command.
    writeln!(io::stderr(), "warning: {}", escape(warning)).ok();
}

/// Blocks for [`COUNTDOWN_SECONDS`] if standard error is a terminal, so that the user can press
/// Ctrl-C. Callers set `skips_countdown` for `--yes`, and when the command will change nothing.
///
/// Call it before the command changes anything or installs a signal handler, because it relies on
/// SIGINT ending the process.
#[expect(clippy::disallowed_methods, reason = "the command has nothing else to do meanwhile")]
pub(super) fn count_down(skips_countdown: bool) {
    let mut stderr = io::stderr();
    if skips_countdown || !stderr.is_terminal() {
        return;
    }
    for seconds_left in (1..=COUNTDOWN_SECONDS).rev() {
        let hint = "Press Ctrl-C to cancel, or pass --yes to skip this wait.";
        write!(stderr, "{CLEAR_LINE}Continuing in {seconds_left} s. {hint}").ok();
        sleep(Duration::from_secs(1));
    }
    write!(stderr, "{CLEAR_LINE}").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks a question with `typed` as the input. Returns the answer and everything that was
    /// printed.
    fn answer(typed: &str, default: Option<Answer>) -> (Option<Answer>, String) {
        let mut screen = Vec::new();
        let answer = read_answer(&mut typed.as_bytes(), &mut screen, "Send?", default).unwrap();
        (answer, String::from_utf8(screen).unwrap())
    }

    const YES: Option<Answer> = Some(Answer::Yes);
    const NO: Option<Answer> = Some(Answer::No);

    #[test]
    fn yes_and_no_are_accepted_in_any_letter_case() {
        for typed in ["y\n", "Y\n", "yes\n", " YES \r\n"] {
            assert_eq!(answer(typed, NO).0, YES, "{typed:?}");
        }
        for typed in ["n\n", "N\n", "no\n", "No\n"] {
            assert_eq!(answer(typed, YES).0, NO, "{typed:?}");
        }
    }

    #[test]
    fn an_empty_line_selects_the_default() {
        assert_eq!(answer("\n", YES), (YES, "Send? [Y/n] ".to_owned()));
        assert_eq!(answer("\n", NO), (NO, "Send? [y/N] ".to_owned()));
    }

    #[test]
    fn an_empty_line_repeats_a_question_without_a_default() {
        let (answer, screen) = answer("\nyes\n", /* default */ None);
        assert_eq!(answer, YES);
        assert_eq!(screen.matches("[y/n]").count(), 2, "{screen}");
    }

    #[test]
    fn any_other_answer_repeats_the_question() {
        let (answer, screen) = answer("stop\nyep\nno\n", YES);
        assert_eq!(answer, NO);
        assert_eq!(screen.matches("[Y/n]").count(), 3, "{screen}");
    }

    #[test]
    fn the_end_of_the_input_is_no_answer() {
        assert_eq!(answer("", YES).0, None);
        assert_eq!(answer("what?\n", YES).0, None);
    }
}
