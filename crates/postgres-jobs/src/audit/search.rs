//! Looks up the receipts of many rows at once.
//!
//! The rows' receipt keys are held in memory. Receipts are read page by page, and each one removes
//! the keys that it matches. The likeliest receipts are read first.

use std::collections::BTreeSet;

use foldhash::HashMap;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::MAX_CLOCK_SKEW_MICROS;
use pgoutbox_postgres_store::parked::stored_identities;
use pgoutbox_postgres_store::receipts::{
    ReceiptFilter, ReceiptSource, SourceIndex, UnaccountedRow,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptKey;
use smallvec::SmallVec;

use super::Expectation;

/// Stands in for the table OID of a parked event, which stores only the table's name.
const UNKNOWN_OID: u32 = 0;

/// Keys that have no known receipt yet.
#[derive(Debug, Default)]
pub(super) struct WantedKeys {
    /// The keys by the hash of their event ID, which several rows can share.
    by_id: HashMap<u64, SmallVec<ReceiptKey, 1>>,
    /// The oldest and the newest creation time.
    created: Option<(Timestamp, Timestamp)>,
    /// Whether any row lacks a creation time, so that receipts cannot be filtered by it.
    lacks_time: bool,
}

/// The state that is carried from the search for one batch of rows to the next.
#[derive(Debug, Default)]
pub(super) struct ReceiptSearch {
    /// The write time of the receipt that the previous search matched first. The next batch has
    /// the following rows of the table, whose receipts were usually written after this time,
    /// so the next search starts here.
    hint: Option<Timestamp>,
    /// The creation time of the oldest wanted event that is still parked.
    pub(super) oldest_parked: Option<Timestamp>,
}

impl WantedKeys {
    pub(super) fn insert(&mut self, key: ReceiptKey, created: Option<Timestamp>) {
        self.by_id.entry(key.id).or_default().push(key);
        let Some(created) = created else {
            self.lacks_time = true;
            return;
        };
        let (oldest, newest) = self.created.unwrap_or((created, created));
        self.created = Some((oldest.min(created), newest.max(created)));
    }

    pub(super) fn contains(&self, key: ReceiptKey) -> bool {
        self.by_id.get(&key.id).is_some_and(|keys| keys.contains(&key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Removes the keys that match a receipt. Returns whether any key had the receipt's ID.
    pub(super) fn remove_matches(&mut self, receipt: ReceiptKey) -> bool {
        let Some(keys) = self.by_id.get_mut(&receipt.id) else { return false };
        keys.retain(|key| !key.matches(receipt));
        if keys.is_empty() {
            self.by_id.remove(&receipt.id);
        }
        true
    }
}

impl ReceiptSearch {
    /// Leaves in `wanted` only the events that have neither a receipt nor a row in
    /// `pgoutbox.parked`.
    pub(super) async fn run(
        &mut self,
        session: &SqlSession,
        expected: &Expectation,
        wanted: &mut WantedKeys,
    ) -> Result<(), Failure> {
        let Expectation { relay, table, known, slots, .. } = expected;
        // The audit omits a table without a creation time (see `scope::omission_reason`).
        let Some(column) = table.creation_time() else { return Ok(()) };
        let created = if wanted.lacks_time { None } else { wanted.created };
        // `earliest` is the time from which the wanted receipts can have been written. A receipt is
        // normally written after its row was created. But the creation time can be ahead,
        // because of a skewed clock, or by up to `max_lead_micros` if the column has no time
        // zone and holds local time.
        let earliest = wanted.created.map(|(oldest, _)| {
            Timestamp::from_micros(
                oldest.as_micros().saturating_sub(MAX_CLOCK_SKEW_MICROS + column.max_lead_micros),
            )
        });

        // Search the receipts that are stored under the table's current OID and name: first those
        // written from `start` on, and then those before it. `written` is a range of write times,
        // in which `None` is an open end.
        let current = ReceiptSource::current(relay, table);
        let start = self.hint.take().max(earliest);
        for written in [(start, None), (earliest, start)] {
            let first_match =
                scan(session, &current, ReceiptFilter { written, created }, wanted).await?;
            self.hint = self.hint.or(first_match);
        }
        if wanted.is_empty() {
            return Ok(());
        }

        // Search the parked events. A parked event is removed only after its receipt is stored. An
        // event that is delivered meanwhile is therefore found either here, or by the final
        // search of the receipts below.
        let any_place = None;
        // Every event is decoded as a row of the audited table. That is harmless for the events of
        // other tables, which are skipped below.
        for event in
            stored_identities(session, slots, any_place, |_| Some(&table.config), |_| Some(table))
                .await?
        {
            // Skip the relay's other tables. An unknown name is accepted, because it may be this
            // table's former name.
            if !known.may_be_table(UNKNOWN_OID, &event.table.to_string(), table) {
                continue;
            }
            let was_wanted = wanted.remove_matches(event.key);
            if was_wanted
                && event.is_waiting
                && let Some(created) = event.created.or(earliest)
            {
                self.oldest_parked =
                    Some(self.oldest_parked.map_or(created, |oldest| oldest.min(created)));
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }

        // Search all write times of every receipt source that the table may have had before a
        // rename or restore.
        for source in receipt_sources(session, expected).await? {
            for written in [(earliest, None), (None, earliest)] {
                scan(session, &source, ReceiptFilter { written, created }, wanted).await?;
            }
        }
        Ok(())
    }
}

/// Returns the sources that can have receipts of the table of `expected`.
pub(super) async fn receipt_sources(
    session: &SqlSession,
    expected: &Expectation,
) -> Result<Vec<ReceiptSource>, Failure> {
    let all_sources = ReceiptSource::all(session, &expected.relay).await?;
    Ok(SourceIndex::new(&all_sources, &expected.known).of_table(&expected.table))
}

/// Returns those of the ID digests `ids` that have a receipt in `sources`, with any creation time.
pub(super) async fn ids_with_receipts(
    session: &SqlSession,
    sources: &[ReceiptSource],
    mut ids: BTreeSet<u64>,
) -> Result<BTreeSet<u64>, Failure> {
    let mut wanted = WantedKeys::default();
    for id in &ids {
        wanted.insert(ReceiptKey::with_any_time(*id), /* created */ None);
    }
    for source in sources {
        scan(session, source, ReceiptFilter::default(), &mut wanted).await?;
    }
    ids.retain(|id| !wanted.by_id.contains_key(id));
    Ok(ids)
}

/// Counts the receipts and the waiting parked events of each of `rows`, which are in the table of
/// `expected`. An event that leaves parking meanwhile can be counted twice, but is never missed.
pub(super) async fn count_deliveries(
    session: &SqlSession,
    expected: &Expectation,
    rows: &[UnaccountedRow],
) -> Result<HashMap<ReceiptKey, usize>, Failure> {
    let Expectation { table, known, slots, .. } = expected;
    let mut counts: HashMap<ReceiptKey, usize> = rows.iter().map(|row| (row.key, 0)).collect();
    if rows.is_empty() {
        return Ok(counts);
    }

    let any_place = None;
    for event in
        stored_identities(session, slots, any_place, |_| Some(&table.config), |_| Some(table))
            .await?
    {
        if event.is_waiting && known.may_be_table(UNKNOWN_OID, &event.table.to_string(), table) {
            counts.entry(event.key).and_modify(|count| *count += 1);
        }
    }

    let oldest = rows.iter().filter_map(|row| row.created_at).min();
    let newest = rows.iter().filter_map(|row| row.created_at).max();
    let filter = ReceiptFilter { created: oldest.zip(newest), ..ReceiptFilter::default() };
    for source in receipt_sources(session, expected).await? {
        let mut after = None;
        loop {
            let page = source.read_keys(session, filter, after).await?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for key in page.iter().flat_map(|(_, keys)| ReceiptKey::unpack(keys)) {
                counts.entry(key).and_modify(|count| *count += 1);
            }
        }
    }
    Ok(counts)
}

/// Reads the source's receipts that pass `filter`, and removes their keys from `wanted` until that
/// is empty. Returns the write time of the first match.
async fn scan(
    session: &SqlSession,
    source: &ReceiptSource,
    filter: ReceiptFilter,
    wanted: &mut WantedKeys,
) -> Result<Option<Timestamp>, Failure> {
    if sabotage::active(Fault::AuditIgnoresReceipts) {
        return Ok(None);
    }
    let mut after = None;
    let mut first_match = None;
    while !wanted.is_empty() {
        // Each entry is one stored batch: its position, which starts with its write time, and its
        // packed receipt keys.
        let page = source.read_keys(session, filter, after).await?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for ((written_at, _), keys) in &page {
            for key in ReceiptKey::unpack(keys) {
                let was_wanted = wanted.remove_matches(key);
                if was_wanted && first_match.is_none() {
                    first_match = Some(*written_at);
                }
            }
        }
    }
    Ok(first_match)
}
