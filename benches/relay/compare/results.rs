//! Collects the measurements of `make compare`, and renders them as Markdown tables of medians and
//! ranges.

use super::contender::Contender;
use crate::report::{Report, median};

/// The name, column title and value of each measurement of one run. A value is `None` if it does
/// not apply to the contender.
pub(super) type Measurements = Vec<(&'static str, &'static str, Option<f64>)>;

/// The short name of a scenario or measurement, and its title in the tables.
pub(super) type Label = (&'static str, &'static str);

/// Values below this are printed with one decimal place, unless they are counts.
const DECIMAL_PLACE_THRESHOLD: f64 = 20.0;

#[derive(Default)]
pub(super) struct Results {
    /// The rows are in the order of their first run, so those of one scenario are adjacent.
    rows: Vec<Row>,
}

/// All runs of one contender in one scenario.
pub(super) struct Row {
    pub(super) scenario_name: &'static str,
    pub(super) scenario_title: &'static str,
    pub(super) contender: Contender,
    runs: Vec<Measurements>,
}

impl Results {
    /// Prints and stores the measurements of one run.
    pub(super) fn add(
        &mut self,
        scenario: Label,
        contender: Contender,
        measurements: Measurements,
    ) {
        let (scenario_name, scenario_title) = scenario;
        let mut shown = Vec::new();
        for (name, _, value) in &measurements {
            if let Some(value) = value {
                shown.push(format!("{name} {value:.1}"));
            }
        }
        println!("# {scenario_name} {}: {}", contender.name(), shown.join(", "));

        let existing_row = self
            .rows
            .iter_mut()
            .find(|row| row.scenario_name == scenario_name && row.contender == contender);
        match existing_row {
            Some(row) => row.runs.push(measurements),
            None => self.rows.push(Row {
                scenario_name,
                scenario_title,
                contender,
                runs: vec![measurements],
            }),
        }
    }

    /// Returns the rows, grouped by scenario.
    pub(super) fn scenarios(&self) -> impl Iterator<Item = &[Row]> {
        self.rows.chunk_by(|a, b| a.scenario_name == b.scenario_name)
    }

    /// Renders the results as Markdown. Consecutive rows with the same columns share a table.
    pub(super) fn tables(&self) -> String {
        let mut text = String::new();
        for table in self.rows.chunk_by(|a, b| a.column_labels().eq(b.column_labels())) {
            let titles: Vec<_> = table[0].column_labels().map(|(_, title)| title).collect();
            // The two additional columns name the scenario and the program.
            let rule = "---|".repeat(titles.len() + 2);
            text += &format!("\n| Scenario | Program | {} |\n|{rule}\n", titles.join(" | "));
            for rows in table.chunk_by(|a, b| a.scenario_name == b.scenario_name) {
                for (index, row) in rows.iter().enumerate() {
                    let scenario = if index == 0 { row.scenario_title } else { "" };
                    let cells: Vec<_> =
                        row.column_labels().map(|(name, _)| row.cell(name)).collect();
                    text += &format!(
                        "| {scenario} | {} | {} |\n",
                        row.contender.title(),
                        cells.join(" | ")
                    );
                }
            }
        }
        text
    }

    /// Adds every median to `report`, the output that all benchmarks share. Each is compared with
    /// pgoutbox's median for the same scenario and measurement.
    pub(super) fn report(&self, report: &mut Report) {
        for rows in self.scenarios() {
            let pgoutbox_row = rows.iter().find(|row| row.contender == Contender::Pgoutbox);
            for row in rows {
                // The column's title, such as "Peak memory, MiB", is reported as the unit, because
                // it includes the unit.
                for (name, unit) in row.column_labels() {
                    let Some(value) = row.median(name) else { continue };
                    let full_name =
                        format!("compare/{}/{}/{name}", row.scenario_name, row.contender.name());
                    report.record(
                        &full_name,
                        value,
                        unit,
                        pgoutbox_row.and_then(|it| it.median(name)),
                    );
                }
            }
        }
    }
}

impl Row {
    /// Returns the median of the measurement `name`, or `None` if no run has a value for it.
    pub(super) fn median(&self, name: &str) -> Option<f64> {
        let values = self.values(name);
        if values.is_empty() { None } else { Some(median(values)) }
    }

    fn column_labels(&self) -> impl Iterator<Item = Label> {
        self.runs[0].iter().map(|(name, title, _)| (*name, *title))
    }

    fn values(&self, name: &str) -> Vec<f64> {
        self.runs
            .iter()
            .flatten()
            .filter(|(measured, ..)| *measured == name)
            .filter_map(|(.., value)| *value)
            .collect()
    }

    /// Formats the measurement `name` as `median (minimum–maximum)`, or as an empty cell if it has
    /// no value.
    fn cell(&self, name: &str) -> String {
        let Some(median) = self.median(name) else { return String::new() };
        let minimum = self.values(name).into_iter().reduce(f64::min).unwrap();
        let maximum = self.values(name).into_iter().reduce(f64::max).unwrap();
        let is_count = name.starts_with("duplicates");
        let digits = if median < DECIMAL_PLACE_THRESHOLD && !is_count { 1 } else { 0 };
        format!("{median:.digits$} ({minimum:.digits$}–{maximum:.digits$})")
    }
}
