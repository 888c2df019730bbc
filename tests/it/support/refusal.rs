//! A relay that does not start, and what its operator reads and types.

use super::{Relay, Settings};

/// The end of a `pgoutbox run` that refused to start.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) code: i32,
    /// The one line that says what is wrong.
    pub(crate) error: String,
    /// The way out; empty where there is none.
    pub(crate) fix: String,
}

impl Refusal {
    /// Runs the relay, which must end by itself with one error.
    pub(crate) async fn of(settings: &Settings, arguments: &[&str]) -> Self {
        let mut relay = Relay::start_with(settings, arguments, &[]);
        let status = relay.wait_exit().await;
        let log = relay.whole_log();
        let errors = log.lines().filter_map(|line| line.strip_prefix("error: "));
        let [error] = errors.collect::<Vec<_>>()[..] else { panic!("one error line in:\n{log}") };
        let fix = log.lines().skip_while(|line| !line.starts_with("  fix: "));
        let fix: Vec<&str> = fix.take_while(|line| line.starts_with("  ")).collect();
        let code = status.code().expect("an exit code");
        let fix = fix.join("\n");
        Self { code, error: error.to_owned(), fix }
    }

    /// Checks the exit code and that the error names all of this.
    #[track_caller]
    pub(crate) fn says(self, code: i32, words: &[&str]) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        for word in words {
            assert!(self.error.contains(word), "`{word}` in {self:#?}");
        }
        self
    }
}

/// What stands between backticks: what an operator copies.
pub(crate) fn typed(fix: &str) -> Vec<String> {
    fix.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
