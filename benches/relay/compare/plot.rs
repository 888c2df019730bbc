//! Draws the medians of `make compare` as horizontal bar charts in one SVG image. A chart has a
//! group of bars for each scenario, and a bar shows one [`Row`]: the results of one program in that
//! scenario. All lengths are in pixels.

use super::contender::Contender;
use super::debezium::Tuning;
use super::results::{Results, Row};

const IMAGE_WIDTH: f64 = 860.0;
const LABEL_COLUMN_WIDTH: f64 = 400.0;
const MAX_BAR_WIDTH: f64 = 400.0;
const LINE_HEIGHT: f64 = 17.0;
const TOP_MARGIN: f64 = 8.0;
const LEGEND_ENTRY_WIDTH: f64 = 70.0;
/// The gaps between a bar and the program's name on its left, and the value on its right.
const NAME_GAP: f64 = 6.0;
const VALUE_GAP: f64 = 4.0;
/// How far a bar extends above the baseline of its text.
const BAR_ASCENT: f64 = 11.0;
/// The colors of a stacked bar's segments, from left to right.
const COLORS: [&str; 3] = ["#0969da", "#d4802a", "#8c959f"];

/// Each chart has a title, the name prefix of its scenarios, and the names of the measurements that
/// a bar stacks.
const CHARTS: [(&str, &str, &[&str]); 4] = [
    ("Worst delay beside a bulk job, in seconds", "bulk/unrelated", &["delay"]),
    ("Latency from commit to consumer, p99 in ms", "steady", &["p99"]),
    ("Backlog throughput, thousand rows per second", "backlog", &["rate"]),
    // The three segments are the CPU usage of the compared program, of Kafka and of PostgreSQL.
    ("CPU at a constant rate, % of a core", "steady", &["relay", "broker", "server"]),
];

pub(super) fn svg(results: &Results) -> String {
    let mut body = String::new();
    let mut y = TOP_MARGIN;
    for (title, prefix, measurements) in CHARTS {
        let total = |row: &Row| measurements.iter().filter_map(|it| row.median(it)).sum::<f64>();
        // Each group has the rows of one scenario, so its first row supplies the scenario's name
        // and title.
        let groups =
            || results.scenarios().filter(|rows| rows[0].scenario_name.starts_with(prefix));
        if groups().next().is_none() {
            continue;
        }
        // The charts show pgoutbox with its defaults and with `large_transactions: stream`, and a
        // tuned Debezium.
        let is_shown = |row: &&Row| {
            matches!(
                row.contender,
                Contender::Pgoutbox
                    | Contender::StreamsLargeTransactions
                    | Contender::Debezium(Tuning::Tuned)
            )
        };
        // The longest bar sets the scale. The minimum of 1 avoids a division by zero.
        let largest_total = groups().flatten().filter(is_shown).map(total).fold(1.0, f64::max);
        let pixels_per_unit = MAX_BAR_WIDTH / largest_total;

        y += LINE_HEIGHT;
        body += &format!("<text x=\"10\" y=\"{y}\" font-weight=\"bold\">{title}</text>\n");
        // Only stacked bars need a legend.
        if measurements.len() > 1 {
            for (index, name) in measurements.iter().enumerate() {
                let x = LABEL_COLUMN_WIDTH + LEGEND_ENTRY_WIDTH * index as f64;
                body += &format!(
                    "<text x=\"{x}\" y=\"{y}\" fill=\"{}\">■ {name}</text>\n",
                    COLORS[index]
                );
            }
        }

        for rows in groups() {
            y += LINE_HEIGHT / 2.0;
            body += &format!(
                "<text x=\"10\" y=\"{}\">{}</text>\n",
                y + LINE_HEIGHT,
                rows[0].scenario_title
            );
            for row in rows.iter().filter(is_shown) {
                y += LINE_HEIGHT;
                body += &bar(row, measurements, pixels_per_unit, y);
            }
        }
        y += LINE_HEIGHT;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {IMAGE_WIDTH} {y}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{body}</svg>\n"
    )
}

/// Returns the SVG of the line with baseline `y`: the program's name, a segment for each
/// measurement, and their total.
fn bar(row: &Row, measurements: &[&str], pixels_per_unit: f64, y: f64) -> String {
    let name = row.contender.title();
    let mut x = LABEL_COLUMN_WIDTH;
    let mut bar =
        format!("<text x=\"{}\" y=\"{y}\" text-anchor=\"end\">{name}</text>", x - NAME_GAP);
    for (measurement, color) in measurements.iter().zip(COLORS) {
        let width = row.median(measurement).unwrap_or_default() * pixels_per_unit;
        let top = y - BAR_ASCENT;
        bar += &format!(
            "<rect x=\"{x:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"13\" fill=\"{color}\"/>"
        );
        x += width;
    }
    let total = (x - LABEL_COLUMN_WIDTH) / pixels_per_unit;
    bar + &format!("<text x=\"{:.1}\" y=\"{y}\">{total:.0}</text>\n", x + VALUE_GAP)
}
