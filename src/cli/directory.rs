//! Repeats `check`, `config validate` or `init` for each file of a directory of relays, and
//! continues after a failure.
//!
//! Each relay gets a process of its own, because the commands in a process's fixes all select one
//! relay. The processes run in turn, so that their output does not mix, and so that they do not
//! compete for a server's free slots.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus, Stdio};

use pgoutbox_config::{FleetDirectory, FleetEntry, FleetMember};
use pgoutbox_primitives::advice;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::finding::Finding;
use serde_json::{Value, json};

use super::output_failure;
use super::screen::{print, print_json, print_line};

/// How the command has ended for one relay. The variants are ordered from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RelayOutcome {
    Succeeded,
    Skipped,
    Failed,
    Invalid,
}

impl RelayOutcome {
    fn of_process(status: ExitStatus) -> Self {
        match status.code() {
            Some(0) => Self::Succeeded,
            Some(2) => Self::Invalid,
            _ => Self::Failed,
        }
    }

    fn exit_code(self) -> u8 {
        match self {
            Self::Succeeded => 0,
            Self::Skipped | Self::Failed => 1,
            Self::Invalid => 2,
        }
    }
}

/// What to do for one relay.
pub(super) enum RelayStep {
    Run(Box<Command>),
    /// The command does not apply to the relay, for this reason.
    Skip(Failure),
}

/// The output and the outcomes of a command for a whole directory.
pub(super) struct DirectoryReport {
    /// The findings so far, or `None` if the output is text, which is printed immediately.
    json_findings: Option<Vec<Value>>,
    /// The names of the relays with each outcome.
    outcomes: BTreeMap<RelayOutcome, Vec<String>>,
}

/// Reads the files in `directory`, and fails if none is a relay.
pub(super) fn read_relays(directory: &Path) -> Result<FleetDirectory, Failure> {
    advice::set_config_file(directory);
    let fleet = FleetDirectory::read(directory)?;
    if fleet.entries.is_empty() {
        return Err(Failure::configuration(format!("`{}` has no relay", directory.display()))
            .fix("add a file `NAME.yaml` for each relay, or specify a file with `-c`"));
    }
    Ok(fleet)
}

/// Builds `pgoutbox WORDS -c DIRECTORY --name NAME`.
pub(super) fn member_command(member: &FleetMember, words: &[&str]) -> Result<Command, Failure> {
    let program = env::current_exe()
        .map_err(|error| Failure::definite("cannot locate this program").cause(error))?;
    // The values are joined to their options, because they may begin with a hyphen.
    let mut config_option = OsString::from("--config=");
    config_option.push(&member.directory);
    let mut command = Command::new(program);
    command.args(words).arg(config_option).arg(format!("--name={}", member.name));
    Ok(command)
}

impl DirectoryReport {
    /// Creates an empty report. With `json`, each relay's command must print a JSON array of
    /// findings.
    pub(super) fn new(json: bool) -> Self {
        Self { json_findings: json.then(Vec::new), outcomes: BTreeMap::new() }
    }

    /// Takes the step that `plan` returns for each relay. A relay whose plan fails, or that
    /// conflicts with another, is reported instead.
    pub(super) fn run_each(
        &mut self,
        fleet: &FleetDirectory,
        plan: impl Fn(&FleetEntry) -> Result<RelayStep, Failure>,
    ) -> Result<(), Failure> {
        let conflicts = fleet.conflicts();
        for entry in &fleet.entries {
            let name = entry.member.name.as_str();
            self.print_text(&format!("relay    {name}"))?;
            let step = match conflicts.get(name) {
                Some(conflict) => Err(conflict.clone()),
                None => plan(entry),
            };
            let outcome = match step {
                Ok(RelayStep::Run(mut command)) => self.run_command(name, &mut command)?,
                Ok(RelayStep::Skip(reason)) => {
                    self.add_finding(Some(name), &Finding::from_failure("skipped", &reason))?;
                    RelayOutcome::Skipped
                }
                Err(failure) => {
                    let finding = Finding::from_failure("configuration", &failure);
                    self.add_finding(Some(name), &finding)?;
                    let is_invalid = failure.class() == FailureClass::Configuration;
                    if is_invalid { RelayOutcome::Invalid } else { RelayOutcome::Failed }
                }
            };
            self.outcomes.entry(outcome).or_default().push(name.to_owned());
            self.print_text("")?;
        }
        Ok(())
    }

    fn run_command(&mut self, name: &str, command: &mut Command) -> Result<RelayOutcome, Failure> {
        let cannot_run = |error| {
            Failure::definite(format!("cannot run the command for relay `{name}`")).cause(error)
        };
        let Some(findings) = &mut self.json_findings else {
            return command.status().map(RelayOutcome::of_process).map_err(cannot_run);
        };

        let output = command.arg("--json").stderr(Stdio::inherit()).output().map_err(cannot_run)?;
        let printed: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            let message = format!("ended with {}; standard error has the cause", output.status);
            vec![json!(Finding::error("command", message))]
        });
        findings.extend(printed.into_iter().map(|finding| with_relay(finding, Some(name))));
        Ok(RelayOutcome::of_process(output.status))
    }

    /// Reports a finding about the relay `name`, or else about the whole directory.
    pub(super) fn add_finding(
        &mut self,
        name: Option<&str>,
        finding: &Finding,
    ) -> Result<(), Failure> {
        let Some(findings) = &mut self.json_findings else {
            return print(&format!("{finding}\n")).map_err(output_failure);
        };
        findings.push(with_relay(json!(finding), name));
        Ok(())
    }

    /// Prints a line, unless the output is JSON.
    pub(super) fn print_text(&self, line: &str) -> Result<(), Failure> {
        if self.json_findings.is_some() {
            return Ok(());
        }
        print_line(line).map_err(output_failure)
    }

    /// Returns whether the command has run and failed for any relay.
    pub(super) fn has_failures(&self) -> bool {
        self.outcomes.contains_key(&RelayOutcome::Failed)
    }

    /// Prints the summary or the JSON array, and returns the exit code of the worst outcome.
    pub(super) fn finish(&self) -> Result<ExitCode, Failure> {
        if let Some(findings) = &self.json_findings {
            print_json(findings)?;
        }
        for (outcome, names) in &self.outcomes {
            self.print_text(&summary_line(*outcome, names))?;
        }
        let worst = self.outcomes.keys().next_back();
        Ok(ExitCode::from(worst.map_or(0, |outcome| outcome.exit_code())))
    }
}

/// Adds the field `relay` to the JSON object of a finding.
fn with_relay(mut finding: Value, name: Option<&str>) -> Value {
    if let Some(fields) = finding.as_object_mut() {
        fields.insert("relay".to_owned(), json!(name));
    }
    finding
}

/// Counts the relays with one outcome, and names them if they need attention.
fn summary_line(outcome: RelayOutcome, names: &[String]) -> String {
    let count = counted(names.len() as u64, "relay");
    let label = match outcome {
        RelayOutcome::Succeeded => return format!("{:8} {count}", "ok"),
        RelayOutcome::Skipped => "skipped",
        RelayOutcome::Failed => "failed",
        RelayOutcome::Invalid => "invalid",
    };
    format!("{label:8} {count}: {}", names.join(", "))
}
