//! Bar charts of the medians, as one SVG image.

use super::contender::Contender;
use super::debezium::Tuning;
use super::results::{Results, Row};

const WIDTH: f64 = 860.0;
const LABELS: f64 = 400.0;
const BAR: f64 = 400.0;
const LINE: f64 = 17.0;
const COLORS: [&str; 3] = ["#0969da", "#d4802a", "#8c959f"];

/// Each with its title, the prefix of its scenarios, and the figures that are stacked.
const CHARTS: [(&str, &str, &[&str]); 4] = [
    ("Worst delay beside a bulk job, in seconds", "bulk/unrelated", &["delay"]),
    ("Latency from commit to consumer, p99 in ms", "steady", &["p99"]),
    ("Backlog throughput, thousand rows per second", "backlog", &["rate"]),
    ("CPU at a constant rate, % of a core", "steady", &["relay", "broker", "server"]),
];

pub(super) fn svg(results: &Results) -> String {
    let mut body = String::new();
    let mut y = 8.0;
    for (title, prefix, figures) in CHARTS {
        let total = |row: &Row| figures.iter().filter_map(|it| row.median(it)).sum::<f64>();
        let groups = || results.scenarios().filter(|rows| rows[0].scenario.0.starts_with(prefix));
        let shown = |row: &&Row| {
            matches!(
                row.contender,
                Contender::Pgoutbox | Contender::Streaming | Contender::Debezium(Tuning::Tuned)
            )
        };
        let scale = BAR / groups().flatten().filter(shown).map(total).fold(1.0, f64::max);
        y += LINE;
        body += &format!("<text x=\"10\" y=\"{y}\" font-weight=\"bold\">{title}</text>\n");
        for (index, name) in figures.iter().enumerate().filter(|_| figures.len() > 1) {
            let x = LABELS + 70.0 * index as f64;
            body +=
                &format!("<text x=\"{x}\" y=\"{y}\" fill=\"{}\">■ {name}</text>\n", COLORS[index]);
        }
        for rows in groups() {
            y += LINE / 2.0;
            body += &format!("<text x=\"10\" y=\"{}\">{}</text>\n", y + LINE, rows[0].scenario.1);
            for row in rows.iter().filter(shown) {
                y += LINE;
                body += &bar(row, figures, scale, y);
            }
        }
        y += LINE;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {y}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}</svg>\n"
    )
}

fn bar(row: &Row, figures: &[&str], scale: f64, y: f64) -> String {
    let name = row.contender.names().1;
    let mut x = LABELS;
    let mut bar = format!("<text x=\"{}\" y=\"{y}\" text-anchor=\"end\">{name}</text>", x - 6.0);
    for (figure, color) in figures.iter().zip(COLORS) {
        let width = row.median(figure).unwrap_or_default() * scale;
        let top = y - 11.0;
        bar += &format!(
            "<rect x=\"{x:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"13\" fill=\"{color}\"/>"
        );
        x += width;
    }
    bar + &format!("<text x=\"{:.1}\" y=\"{y}\">{:.0}</text>\n", x + 4.0, (x - LABELS) / scale)
}
