//! Builds `/metrics` from the supervisor's own metrics and a scrape of every relay. Each series of
//! a relay already has the label `relay`, so the series only need to be grouped by their family.

use std::collections::{BTreeMap, HashMap};

use pgoutbox_primitives::metrics::{new_registry, register};
use prometheus::{IntCounterVec, IntGauge, IntGaugeVec, Opts, TextEncoder};

use super::children::ChildEndpoints;
use crate::fleet_status::{FleetView, MemberView};

/// The lines of one metric family in Prometheus' text format.
#[derive(Default)]
struct FamilyLines<'a> {
    /// The `HELP` and `TYPE` lines, each of which may appear only once.
    comments: BTreeMap<&'a str, &'a str>,
    samples: Vec<&'a str>,
}

/// Returns the body of `/metrics`. It lacks the series of a relay that does not answer.
pub(super) async fn scrape(
    view: &FleetView,
    children: &ChildEndpoints,
) -> Result<String, prometheus::Error> {
    let answers = children.read_all(&view.members, "/metrics").await;

    let mut texts: Vec<&str> = Vec::new();
    let mut members = Vec::new();
    for (member, answer) in view.members.iter().zip(&answers) {
        let text = answer.as_deref().and_then(|bytes| str::from_utf8(bytes).ok());
        members.push((member, text.is_some()));
        texts.extend(text);
    }
    let own_text = supervisor_metrics(&members, view.problem.is_some())?;
    texts.push(&own_text);
    Ok(merge(&texts))
}

/// Renders the supervisor's metrics. Each of the `members` comes with whether it has answered.
fn supervisor_metrics(
    members: &[(&MemberView, bool)],
    has_directory_problem: bool,
) -> Result<String, prometheus::Error> {
    let registry = &new_registry(&HashMap::new())?;
    let gauge = |name: &str, help: &str, labels: &[&str]| {
        register(registry, IntGaugeVec::new(Opts::new(name, help), labels)?)
    };
    let state = gauge("fleet_relay_state", "1 for the state of the process", &["relay", "state"])?;
    let file_refused =
        gauge("fleet_relay_file_refused", "1 while the relay's file is refused", &["relay"])?;
    let up = gauge("fleet_relay_up", "1 if the relay has answered this scrape", &["relay"])?;
    let restarts = Opts::new("fleet_relay_restarts_total", "Restarts of the relay's process");
    let restarts = register(registry, IntCounterVec::new(restarts, &["relay"])?)?;
    let directory_problem =
        IntGauge::new("fleet_directory_problem", "1 while the directory cannot be applied")?;
    register(registry, directory_problem)?.set(i64::from(has_directory_problem));

    for &(member, has_answered) in members {
        let name = member.name.as_str();
        state.with_label_values(&[name, member.state.name()]).set(1);
        file_refused.with_label_values(&[name]).set(i64::from(member.is_file_refused));
        up.with_label_values(&[name]).set(i64::from(has_answered));
        restarts.with_label_values(&[name]).inc_by(member.restarts);
    }
    TextEncoder::new().encode_to_string(&registry.gather())
}

/// Returns the metrics of a supervisor without relays. That registers their families, for the tests
/// that compare them with the documentation.
#[cfg(feature = "internals")]
pub fn fleet_metrics_at_start() -> String {
    let has_directory_problem = false;
    supervisor_metrics(&[], has_directory_problem).unwrap_or_else(|error| error.to_string())
}

/// Joins several scrapes into one, in which the lines of each family are together.
fn merge(texts: &[&str]) -> String {
    let mut families: BTreeMap<&str, FamilyLines<'_>> = BTreeMap::new();
    for text in texts {
        // A sample belongs to the family of the comment before it. Its own name can differ, as in
        // a histogram.
        let mut family = "";
        for line in text.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                let mut words = comment.split(' ');
                let keyword = words.next().unwrap_or_default();
                family = words.next().unwrap_or_default();
                families.entry(family).or_default().comments.insert(keyword, line);
            } else {
                families.entry(family).or_default().samples.push(line);
            }
        }
    }

    let mut merged = String::new();
    for family in families.values() {
        for line in family.comments.values().chain(&family.samples) {
            merged.push_str(line);
            merged.push('\n');
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_samples_of_a_family_follow_its_only_comments() {
        let first = "# HELP a A\n# TYPE a histogram\na_sum{relay=\"x\"} 1\n\
                     # HELP b B\n# TYPE b gauge\nb{relay=\"x\"} 2\n";
        let second = "# HELP a A\n# TYPE a histogram\na_sum{relay=\"y\"} 3\n";
        let expected = "# HELP a A\n# TYPE a histogram\na_sum{relay=\"x\"} 1\na_sum{relay=\"y\"} 3\n\
                        # HELP b B\n# TYPE b gauge\nb{relay=\"x\"} 2\n";
        assert_eq!(merge(&[first, second]), expected);
    }
}
