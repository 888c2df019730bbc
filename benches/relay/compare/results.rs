//! The figures of all runs, as Markdown tables of medians and ranges.

use super::contender::Contender;
use crate::report::{Report, median};

/// The name, column title and value of each figure of one run.
pub(super) type Figures = Vec<(&'static str, &'static str, Option<f64>)>;

/// A name and a title.
pub(super) type Label = (&'static str, &'static str);

#[derive(Default)]
pub(super) struct Results {
    /// In the order of their first run.
    rows: Vec<Row>,
}

pub(super) struct Row {
    pub(super) scenario: Label,
    pub(super) contender: Contender,
    runs: Vec<Figures>,
}

impl Results {
    pub(super) fn add(&mut self, scenario: Label, contender: Contender, figures: Figures) {
        let shown =
            figures.iter().filter_map(|(name, _, value)| Some(format!("{name} {:.1}", (*value)?)));
        println!(
            "# {} {}: {}",
            scenario.0,
            contender.names().0,
            shown.collect::<Vec<_>>().join(", ")
        );
        match self.rows.iter_mut().find(|it| (it.scenario, it.contender) == (scenario, contender)) {
            Some(row) => row.runs.push(figures),
            None => self.rows.push(Row { scenario, contender, runs: vec![figures] }),
        }
    }

    pub(super) fn scenarios(&self) -> impl Iterator<Item = &[Row]> {
        self.rows.chunk_by(|a, b| a.scenario == b.scenario)
    }

    /// One table for each set of figures.
    pub(super) fn tables(&self) -> String {
        let mut text = String::new();
        for table in self.rows.chunk_by(|a, b| a.labels().eq(b.labels())) {
            let titles: Vec<_> = table[0].labels().map(|(_, title)| title).collect();
            let rule = "---|".repeat(titles.len() + 2);
            text += &format!("\n| Scenario | Program | {} |\n|{rule}\n", titles.join(" | "));
            for rows in table.chunk_by(|a, b| a.scenario == b.scenario) {
                for (index, row) in rows.iter().enumerate() {
                    let scenario = if index == 0 { row.scenario.1 } else { "" };
                    let cells: Vec<_> = row.labels().map(|(name, _)| row.cell(name)).collect();
                    text += &format!(
                        "| {scenario} | {} | {} |\n",
                        row.contender.names().1,
                        cells.join(" | ")
                    );
                }
            }
        }
        text
    }

    /// Writes every median, with pgoutbox's as the reference.
    pub(super) fn report(&self, report: &mut Report) {
        for rows in self.scenarios() {
            let ours = rows.iter().find(|row| row.contender == Contender::Pgoutbox);
            for (row, (name, unit)) in
                rows.iter().flat_map(|row| row.labels().map(move |it| (row, it)))
            {
                let Some(value) = row.median(name) else { continue };
                let full = format!("compare/{}/{}/{name}", row.scenario.0, row.contender.names().0);
                report.figure(&full, value, unit, ours.and_then(|it| it.median(name)));
            }
        }
    }
}

impl Row {
    pub(super) fn median(&self, name: &str) -> Option<f64> {
        Some(self.values(name)).filter(|it| !it.is_empty()).map(median)
    }

    fn labels(&self) -> impl Iterator<Item = Label> {
        self.runs[0].iter().map(|(name, title, _)| (*name, *title))
    }

    fn values(&self, name: &str) -> Vec<f64> {
        self.runs.iter().flatten().filter(|it| it.0 == name).filter_map(|it| it.2).collect()
    }

    /// `median (minimum–maximum)`.
    fn cell(&self, name: &str) -> String {
        let Some(middle) = self.median(name) else { return String::new() };
        let end = |pick: fn(f64, f64) -> f64| self.values(name).into_iter().reduce(pick).unwrap();
        let digits = usize::from(middle < 20.0 && name != "duplicates");
        format!("{middle:.digits$} ({:.digits$}–{:.digits$})", end(f64::min), end(f64::max))
    }
}
