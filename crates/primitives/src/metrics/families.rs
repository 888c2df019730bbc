//! Lists all registered metric families, for the tests of alert rules, dashboards and
//! documentation. Those tests cannot get the list from a scrape, because a scrape omits the
//! families that have no samples yet.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus::core::Collector;

/// Every family that was ever registered in this process, by its name.
static REGISTERED_FAMILIES: Mutex<BTreeMap<String, Family>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Family {
    /// The name, including the prefix `pgoutbox_`. A histogram's samples add the suffix `_bucket`,
    /// `_sum` or `_count`.
    pub name: String,
    /// `counter`, `gauge` or `histogram`, as in Prometheus' text format.
    pub kind: String,
    /// The names of the labels, except those that every metric has, such as `relay`.
    pub labels: Vec<String>,
}

/// Returns all families that were registered so far, sorted by name.
pub fn families() -> Vec<Family> {
    REGISTERED_FAMILIES.lock().values().cloned().collect()
}

/// Adds the families of `collector` to the list.
pub(super) fn record(collector: &impl Collector) {
    let mut known = REGISTERED_FAMILIES.lock();
    // A collector has one description for each of its families, in the same order.
    for (description, family) in collector.desc().into_iter().zip(collector.collect()) {
        let name = format!("{}_{}", super::PREFIX, description.fq_name);
        let kind = format!("{:?}", family.get_field_type()).to_lowercase();
        let mut labels = description.variable_labels.clone();
        labels.retain(|label| label != "relay");
        known.insert(name.clone(), Family { name, kind, labels });
    }
}
