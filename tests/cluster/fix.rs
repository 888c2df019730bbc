//! Finds a fix in the output of `pgoutbox check`, and applies it as printed, to prove that it works
//! on a Patroni cluster.

use regex::Regex;
use serde_json::Value;

use crate::Result;
use crate::patroni::Patroni;
use crate::relay::Relay;
use crate::report::{ensure, print_progress};

/// The text of a fix, in which commands are enclosed in backticks.
pub struct Fix(pub String);

impl Fix {
    /// Returns the fix of the first warning or error whose subject, message or fix contains `text`.
    pub fn find(relay: &Relay, text: &str) -> Result<Self> {
        let problems = relay.problems()?;
        let problem = problems.iter().find(|problem| problem.to_string().contains(text));
        let fix = problem.and_then(|problem| problem["fix"].as_str());
        let fix = fix.ok_or_else(|| format!("`check` reports only {}", Value::from(&*problems)))?;
        Ok(Self(fix.to_owned()))
    }

    /// Runs the `patronictl` commands and the `ALTER ROLE` statements.
    pub fn apply(&self, cluster: &Patroni) -> Result {
        let is_command =
            |code: &&str| code.starts_with("patronictl ") || code.starts_with("ALTER ROLE ");
        let quoted_spans = self.0.split('`').skip(1).step_by(2);
        let commands: Vec<_> = quoted_spans.filter(is_command).collect();
        ensure(!commands.is_empty(), format!("the fix has no command: {}", self.0))?;
        for command in commands {
            print_progress(&format!("applying `{command}`"));
            if command.starts_with("patronictl") {
                cluster.shell(command)?;
            } else {
                cluster.sql(command)?;
            }
        }
        Ok(())
    }

    /// Writes the value that the fix gives for `setting` to the primary's `patroni.yml`, and runs
    /// the fix's reload command.
    pub fn apply_to_primary_config(&self, cluster: &Patroni, setting: &str) -> Result {
        let required_phrases = ["postgresql.parameters", "file", "`patronictl reload"];
        let has_instructions = required_phrases.iter().all(|text| self.0.contains(text));
        let captures = Regex::new(&format!("`{setting}: '([^']*)'`"))?.captures(&self.0);
        let assignment = match captures {
            Some(captures) if has_instructions => captures,
            _ => {
                let error =
                    format!("the fix lacks the value, the member's file or the reload: {}", self.0);
                return Err(error.into());
            }
        };

        // Group 0 is the whole assignment, and group 1 is its value.
        print_progress(&format!("setting {} in the primary's file", &assignment[0]));
        cluster.primary().write_config(Some((setting, &assignment[1])))?;
        self.apply(cluster)
    }
}
