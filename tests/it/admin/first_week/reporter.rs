//! Takes the fix for a mistake from the output of the command that reports it.

use serde_json::Value;

use super::{Deployment, Fix};
use crate::support::{Refusal, Relay};

/// A command that reports a mistake, with words that the reported problem must contain.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reporter {
    /// `check` has a finding.
    Check(&'static str),
    /// `init` fails, although the administrator runs it.
    Init(&'static str),
    /// `run` refuses to start.
    Run(&'static str),
    /// `run` starts, and logs a warning.
    Warning(&'static str),
    /// The status of the running relay lists a problem.
    Status(&'static str),
    /// `verify --migration` finds differences.
    VerifyMigration(&'static str),
}

impl Reporter {
    pub(super) async fn read_fix(self, deployment: &mut Deployment) -> Fix {
        match self {
            Self::Check(words) => only_fix(&findings_of_check(deployment), words),
            Self::Init(words) => {
                let arguments = ["--url", &deployment.database.admin_url()];
                fix_of_failed_command(deployment, "init", &arguments, words)
            }
            Self::Run(words) => {
                let refusal = Refusal::from_run(&deployment.settings, &[]).await;
                Fix::new(&refusal.assert_error(/* exit code */ 1, &[words]).fix)
            }
            Self::Warning(words) => {
                let line = deployment.running_relay().wait_for_log(&["WARN", words]).await;
                let warning: Value = serde_json::from_str(&line).unwrap();
                Fix::new(warning["fix"].as_str().unwrap())
            }
            Self::Status(words) => {
                let is_reported = |status: &Value| status["problems"].to_string().contains(words);
                let status = deployment.running_relay().wait_status(words, is_reported).await;
                only_fix(status["problems"].as_array().unwrap(), words)
            }
            Self::VerifyMigration(words) => {
                fix_of_failed_command(deployment, "verify", &["--migration"], words)
            }
        }
    }

    /// Asserts that `check` has no further command or setting for a problem that it has reported.
    /// Some problems are only warnings or notes, which do not make it fail.
    pub(super) fn assert_nothing_is_left_to_fix(self, deployment: &Deployment) {
        let Self::Check(words) = self else { return };
        for finding in findings_of_check(deployment) {
            let is_same_problem = finding.to_string().contains(words);
            let fix = Fix::new(finding["fix"].as_str().unwrap_or_default());
            assert!(!is_same_problem || fix.code_spans().is_empty(), "{finding:#}");
        }
    }
}

fn findings_of_check(deployment: &Deployment) -> Vec<Value> {
    let output = Relay::command(&deployment.settings, "check", &["--json"]);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

/// Returns the fix of the `problems` that contain `words`. One mistake must get only one fix.
fn only_fix(problems: &[Value], words: &str) -> Fix {
    let matching = problems.iter().filter(|problem| problem.to_string().contains(words));
    let mut fixes: Vec<_> = matching.map(|it| it["fix"].as_str().unwrap_or_default()).collect();
    fixes.dedup();
    let [fix] = fixes[..] else {
        panic!("expected one fix for \"{words}\", not {fixes:#?}, in {problems:#?}")
    };
    Fix::new(fix)
}

/// Runs a command that must fail and print `words`, and returns its output from the first fix on.
fn fix_of_failed_command(
    deployment: &Deployment,
    command: &str,
    arguments: &[&str],
    words: &str,
) -> Fix {
    let output = Relay::command(&deployment.settings, command, arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success(), "{text}");
    let (_, from_problem) = text.split_once(words).expect(&text);
    let (_, fix) = from_problem.split_once("fix: ").expect(&text);
    Fix::new(fix)
}
