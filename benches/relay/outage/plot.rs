//! The retained WAL over time, as an SVG image.

const LEFT: f64 = 60.0;
const BOTTOM: f64 = 320.0;
const WIDTH: f64 = 660.0;
const HEIGHT: f64 = 280.0;

/// Each series has one sample per second, in MiB.
pub(super) fn svg(series: &[(&str, Vec<f64>)]) -> String {
    let seconds = series[0].1.len();
    let most = series.iter().flat_map(|it| &it.1).copied().fold(1.0, f64::max);
    let x = |second: usize| LEFT + WIDTH * second as f64 / seconds as f64;
    let y = |mib: f64| BOTTOM - HEIGHT * mib / most;
    let mut body = String::new();
    for mib in (0..=most as u32).step_by(200) {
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
            62 + 20 * index
        );
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 750 355\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"10\" y=\"20\" font-weight=\"bold\">WAL retained during a broker outage, in MiB (pgoutbox is killed midway)</text>\n{body}</svg>\n"
    )
}
