//! Which metrics there are, for the tests of rules, dashboards and documentation: what is scraped does
//! not show them all, because one without samples is left out.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus::core::Collector;

/// Everything that was ever registered in this process, by name.
static KNOWN: Mutex<BTreeMap<String, Family>> = Mutex::new(BTreeMap::new());

/// One metric family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Family {
    /// `pgoutbox_` included. A histogram's samples have `_bucket`, `_sum` or `_count` behind it.
    pub name: String,
    /// `counter`, `gauge` or `histogram`, as in Prometheus' text format.
    pub kind: String,
    /// All but `relay`, which every metric has.
    pub labels: Vec<String>,
}

/// All of them, sorted by name.
pub fn families() -> Vec<Family> {
    KNOWN.lock().values().cloned().collect()
}

/// A collector has a description for each of its families, in the same order.
pub(super) fn note(collector: &impl Collector) {
    let mut known = KNOWN.lock();
    for (description, family) in collector.desc().into_iter().zip(collector.collect()) {
        let name = format!("{}_{}", super::PREFIX, description.fq_name);
        let kind = format!("{:?}", family.get_field_type()).to_lowercase();
        let labels = description.variable_labels.clone();
        known.insert(name.clone(), Family { name, kind, labels });
    }
}
