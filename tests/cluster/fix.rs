//! Finds a fix in the output of `check`, and applies it as printed.

use regex::Regex;
use serde_json::Value;

use crate::Result;
use crate::patroni::Patroni;
use crate::relay::Relay;
use crate::report::{ensure, note};

pub struct Fix(pub String);

impl Fix {
    /// The fix of the first warning or error whose subject, message or fix contains `text`.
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
        let commands: Vec<_> = self.0.split('`').skip(1).step_by(2).filter(is_command).collect();
        ensure(!commands.is_empty(), format!("the fix has no command: {}", self.0))?;
        for command in commands {
            note(&format!("applying `{command}`"));
            if command.starts_with("patronictl") {
                cluster.shell(command)?;
            } else {
                cluster.sql(command)?;
            }
        }
        Ok(())
    }

    /// Writes the printed value of `setting` to the primary's own file, and runs the printed reload.
    pub fn apply_to_own_file(&self, cluster: &Patroni, setting: &str) -> Result {
        let names_file = ["postgresql.parameters", "file", "`patronictl reload"];
        let names_file = names_file.iter().all(|text| self.0.contains(text));
        let value = Regex::new(&format!("`{setting}: '([^']*)'`"))?.captures(&self.0);
        let value = value.filter(|_| names_file).ok_or_else(|| {
            format!("the fix lacks the value, the member's file or the reload: {}", self.0)
        })?;
        note(&format!("setting {} in the primary's file", &value[0]));
        cluster.primary().write_file(Some((setting, &value[1])))?;
        self.apply(cluster)
    }
}
