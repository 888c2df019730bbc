//! Draws the results of `make bench-outage` as an SVG line chart of the retained WAL over time.

// These are the edges and the size of the plot area, in pixels.
const LEFT: f64 = 60.0;
const BOTTOM: f64 = 320.0;
const WIDTH: f64 = 660.0;
const HEIGHT: f64 = 280.0;

const MIB_PER_GRID_LINE: usize = 200;
const LEGEND_TOP: usize = 62;
const LEGEND_LINE_HEIGHT: usize = 20;

/// Returns the image. Each series is a scenario's name and its samples: the retained MiB for each
/// second of the outage.
pub(super) fn svg(series: &[(&str, Vec<f64>)]) -> String {
    let (_, first_samples) = &series[0];
    let seconds = first_samples.len();
    let max_mib = series.iter().flat_map(|(_, samples)| samples).copied().fold(1.0, f64::max);
    let x = |second: usize| LEFT + WIDTH * second as f64 / seconds as f64;
    let y = |mib: f64| BOTTOM - HEIGHT * mib / max_mib;

    // Draw the horizontal grid lines, and label both axes.
    let mut body = String::new();
    for mib in (0..=max_mib as u32).step_by(MIB_PER_GRID_LINE) {
        let y = y(mib.into());
        body += &format!(
            "<path d=\"M{LEFT} {y:.0}h{WIDTH}\" stroke=\"#d0d7de\"/><text x=\"52\" y=\"{y:.0}\" text-anchor=\"end\">{mib}</text>\n"
        );
    }
    for second in (0..=seconds).step_by(60) {
        body += &format!(
            "<text x=\"{:.0}\" y=\"340\" text-anchor=\"middle\">{} min</text>\n",
            x(second),
            second / 60
        );
    }

    // Draw each series, and its entry in the legend.
    for (index, (name, samples)) in series.iter().enumerate() {
        let (title, color) = match *name {
            "debezium" => ("Debezium, Kafka", "#57606a"),
            "kafka" => ("pgoutbox, Kafka", "#0969da"),
            "rabbitmq" => ("pgoutbox, RabbitMQ", "#d4802a"),
            _ => ("pgoutbox, webhook", "#1a7f37"),
        };
        let points = Vec::from_iter(
            samples
                .iter()
                .enumerate()
                .map(|(second, mib)| format!("{:.0},{:.0}", x(second), y(*mib))),
        );
        body += &format!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"1.5\"/>\n",
            points.join(" ")
        );
        body += &format!(
            "<text x=\"75\" y=\"{}\" fill=\"{color}\">■ {title}</text>\n",
            LEGEND_TOP + LEGEND_LINE_HEIGHT * index
        );
    }

    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 750 355\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"10\" y=\"20\" font-weight=\"bold\">WAL retained during a broker outage, in MiB (pgoutbox is killed midway)</text>\n{body}</svg>\n"
    )
}
