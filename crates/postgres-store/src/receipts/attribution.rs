//! Decides which receipts, unaccounted rows and parked events can belong to an outbox table.
//!
//! Each of them records the OID or the name that its table had then. A relay can have thousands of
//! tables, so a decision looks those up, and never scans the tables or the sources.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::Table;

use super::ReceiptSource;

/// The present and retired tables in a relay's state. Clones share the index of their names.
#[derive(Clone, Debug)]
pub struct KnownTables {
    state: State,
    /// It is built on first use, because the OID decides most cases.
    names: Arc<OnceLock<NameIndex>>,
}

#[derive(Debug, Default)]
struct NameIndex {
    /// The OIDs of the present tables. Two have the same name while one replaces the other.
    present: HashMap<String, Vec<u32>>,
    /// The names of the retired tables, and the prefixes that the receipts of logical messages
    /// have in place of a table name.
    retired_or_message: HashSet<String>,
}

/// A relay's receipt sources, indexed by the tables to which they can belong.
#[derive(Debug)]
pub struct SourceIndex<'a> {
    sources: &'a [ReceiptSource],
    known: &'a KnownTables,
    /// These three have positions in `sources`.
    by_oid: HashMap<u32, Vec<usize>>,
    by_name: HashMap<&'a str, Vec<usize>>,
    /// The sources that match no known table, and so can belong to any.
    unknown: Vec<usize>,
}

impl KnownTables {
    pub fn new(state: &State) -> Self {
        Self { state: state.clone(), names: Arc::default() }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether a table that had this OID and name can be `table` or one of its partitions.
    ///
    /// A rename changes the name, and a restore the OID. After both, neither matches, so an unknown
    /// table is accepted too. Only the relay's other tables, present or past, are ruled out. Their
    /// receipts must not count for `table`, because different tables can have the same serial IDs.
    pub fn may_be_table(&self, oid: u32, name: &str, table: &Table) -> bool {
        let state = &self.state;
        // `member_oids` are those of `table` and its partitions or children.
        let has_own_oid = table.member_oids.contains(&oid);
        // A table without an entry of its own is a partition or child that is read through its
        // parent. Its receipts are stored under that parent, so no other table can be ruled out.
        let is_read_through_parent = || state.entry(table.oid).is_none();
        // If `table` is a detached partition, the receipts of its earlier rows are stored under its
        // former parent, and must be accepted.
        //
        // The audit also calls this for parked events, with OID 0, because retention may delete a
        // row whose event is parked. An event of the former parent must not allow that deletion. It
        // reads its oversized values from the row through the parent, which no longer has the row.
        let is_former_parent = || oid != 0 && state.was_partition_of(table, oid, name);
        // A matching name is not enough if the OID is that of a retired table, whose name `table`
        // has merely reused.
        let has_own_name =
            || name == table.name.to_string() && !state.registry.retired.contains_key(&oid);

        has_own_oid
            || is_read_through_parent()
            || is_former_parent()
            || has_own_name()
            || !self.is_known_outside(oid, name, &table.member_oids)
    }

    /// Whether this OID or name is that of a retired table or of logical messages.
    pub fn is_retired_or_message(&self, oid: u32, name: &str) -> bool {
        self.state.registry.retired.contains_key(&oid)
            || self.names().retired_or_message.contains(name)
    }

    /// Whether this OID or name is that of logical messages, or of a known table that is not among
    /// `members`.
    fn is_known_outside(&self, oid: u32, name: &str, members: &[u32]) -> bool {
        let is_outside = |oid: &u32| !members.contains(oid);
        (self.state.entry(oid).is_some() && is_outside(&oid))
            || self.is_retired_or_message(oid, name)
            || self.names().present.get(name).is_some_and(|oids| oids.iter().any(is_outside))
    }

    fn names(&self) -> &NameIndex {
        self.names.get_or_init(|| {
            let registry = &self.state.registry;
            let mut names = NameIndex::default();
            for (oid, entry) in &registry.tables {
                names.present.entry(entry.name.to_string()).or_default().push(*oid);
            }
            let others = registry.retired.values().chain(&registry.prefixes);
            names.retired_or_message.extend(others.cloned());
            names
        })
    }
}

impl<'a> SourceIndex<'a> {
    pub fn new(sources: &'a [ReceiptSource], known: &'a KnownTables) -> Self {
        let mut by_oid: HashMap<u32, Vec<usize>> = HashMap::new();
        let mut by_name: HashMap<&str, Vec<usize>> = HashMap::new();
        let mut unknown = Vec::new();
        for (position, source) in sources.iter().enumerate() {
            by_oid.entry(source.oid).or_default().push(position);
            by_name.entry(&source.name).or_default().push(position);
            if !known.is_known_outside(source.oid, &source.name, /* members */ &[]) {
                unknown.push(position);
            }
        }
        Self { sources, known, by_oid, by_name, unknown }
    }

    /// Returns the sources that can have receipts of `table`. Those with its OID come first, and
    /// then those with its name.
    pub fn of_table(&self, table: &Table) -> Vec<ReceiptSource> {
        let candidates = self.candidates(table).into_iter().filter_map(|it| self.sources.get(it));
        let accepted = candidates.filter(|it| self.known.may_be_table(it.oid, &it.name, table));
        let mut sources: Vec<_> = accepted.cloned().collect();
        let name = table.name.to_string();
        sources.sort_by_key(|it| (it.oid != table.oid, it.name != name));
        sources
    }

    /// Returns the positions of the sources that [`KnownTables::may_be_table`] might accept.
    fn candidates(&self, table: &Table) -> BTreeSet<usize> {
        let state = self.known.state();
        let Some(entry) = state.entry(table.oid) else { return (0..self.sources.len()).collect() };
        let (parent_oid, parent_name) =
            entry.detached_from.as_ref().map(|(oid, name)| (oid, name)).unzip();
        let members = table.member_oids.iter().filter_map(|oid| state.entry(*oid));

        let mut positions = BTreeSet::from_iter(self.unknown.iter().copied());
        for oid in table.member_oids.iter().chain(parent_oid) {
            positions.extend(self.by_oid.get(oid).into_iter().flatten());
        }
        for name in members.map(|it| &it.name).chain([&table.name]).chain(parent_name) {
            positions.extend(self.by_name.get(name.to_string().as_str()).into_iter().flatten());
        }
        positions
    }
}
