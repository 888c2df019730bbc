//! Lets tests run a relay that refuses to start, and inspect the error and the fix that it prints.

use super::{Relay, Settings};

/// The result of a `pgoutbox run` that refused to start.
#[derive(Debug)]
pub struct Refusal {
    pub code: i32,
    /// The one line that says what is wrong.
    pub error: String,
    /// The lines of the printed fix, or an empty string if there is none.
    pub fix: String,
}

impl Refusal {
    /// Runs `pgoutbox run` with `arguments`. The relay must exit on its own, with exactly one error
    /// line.
    pub async fn from_run(settings: &Settings, arguments: &[&str]) -> Self {
        let mut relay = Relay::start_with(settings, arguments, /* environment */ &[]);
        let status = relay.wait_exit().await;
        let log = relay.whole_log();

        let errors = log.lines().filter_map(|line| line.strip_prefix("error: "));
        let [error] = errors.collect::<Vec<_>>()[..] else {
            panic!("the log does not have exactly one error line:\n{log}")
        };

        // The fix continues for as long as the lines are indented.
        let fix = log.lines().skip_while(|line| !line.starts_with("  fix: "));
        let fix: Vec<&str> = fix.take_while(|line| line.starts_with("  ")).collect();

        let code = status.code().expect("an exit code");
        let fix = fix.join("\n");
        Self { code, error: error.to_owned(), fix }
    }

    /// Asserts that the exit code is `code`, and that the error contains all of `words`.
    #[track_caller]
    pub fn assert_error(self, code: i32, words: &[&str]) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        for word in words {
            assert!(self.error.contains(word), "the error lacks `{word}`: {self:#?}");
        }
        self
    }
}

/// Returns the parts of `fix` between backticks: the commands, statements and settings that an
/// operator would copy.
pub fn code_spans(fix: &str) -> Vec<String> {
    fix.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
