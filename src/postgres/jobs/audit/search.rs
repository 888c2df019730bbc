//! Looks up the receipts of many rows at once. The rows are in memory, and the receipts stream past them.

use foldhash::HashMap;
use smallvec::SmallVec;

use super::Expectation;
use crate::postgres::client::SqlSession;
use crate::postgres::store::parked::stored_identities;
use crate::postgres::store::receipts::{ReceiptFilter, ReceiptSource, may_be_table};
use crate::postgres::store::state::CLOCK_SKEW;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::receipt::ReceiptKey;

/// Keys that have no known receipt yet.
#[derive(Debug, Default)]
pub(super) struct WantedKeys {
    by_id: HashMap<u64, SmallVec<[ReceiptKey; 1]>>,
    /// The oldest and the newest creation time.
    created: Option<(Timestamp, Timestamp)>,
    lacks_time: bool,
}

#[derive(Debug, Default)]
pub(super) struct ReceiptSearch {
    /// Where the previous search had its first match. Neighboring rows usually have their receipts after that.
    hint: Option<Timestamp>,
    /// The creation time of the oldest wanted event that is still parked.
    pub(super) oldest_parked: Option<Timestamp>,
}

impl WantedKeys {
    pub(super) fn insert(&mut self, key: ReceiptKey, created: Option<Timestamp>) {
        self.by_id.entry(key.id).or_default().push(key);
        let Some(created) = created else { return self.lacks_time = true };
        let (oldest, newest) = self.created.unwrap_or((created, created));
        self.created = Some((oldest.min(created), newest.max(created)));
    }

    pub(super) fn contains(&self, key: ReceiptKey) -> bool {
        self.by_id.get(&key.id).is_some_and(|keys| keys.contains(&key))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns whether any key had the receipt's ID.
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
    /// Leaves in `wanted` only the events that have neither a receipt nor a row in `pgoutbox.parked`.
    pub(super) async fn run(
        &mut self,
        session: &SqlSession,
        expected: &Expectation,
        wanted: &mut WantedKeys,
    ) -> Result<(), Failure> {
        let Expectation { relay, table, state, slots, .. } = expected;
        let Some(column) = table.creation_time() else { return Ok(()) };
        let created = wanted.created.filter(|_| !wanted.lacks_time);
        let earliest = |(oldest, _): (Timestamp, _)| {
            Timestamp::from_micros(oldest.as_micros().saturating_sub(CLOCK_SKEW + column.lead))
        };
        let earliest = wanted.created.map(earliest);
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
        // A parked row is removed only after its receipt is stored, so this order misses no event.
        for event in stored_identities(session, slots, None, |_| Some(&table.config)).await? {
            if may_be_table(0, &event.table.to_string(), table, state)
                && wanted.remove_matches(event.key)
                && event.is_waiting
            {
                let created = event.created.or(earliest);
                self.oldest_parked = self.oldest_parked.into_iter().chain(created).min();
            }
        }
        for source in
            ReceiptSource::of_table(&ReceiptSource::all(session, relay).await?, table, state)
        {
            for written in [(earliest, None), (None, earliest)] {
                scan(session, &source, ReceiptFilter { written, created }, wanted).await?;
            }
        }
        Ok(())
    }
}

/// Stops once nothing is wanted. Returns the time of the first write that had a match.
async fn scan(
    session: &SqlSession,
    source: &ReceiptSource,
    filter: ReceiptFilter,
    wanted: &mut WantedKeys,
) -> Result<Option<Timestamp>, Failure> {
    let mut after = None;
    let mut first_match = None;
    while !wanted.is_empty() {
        let page = source.keys(session, filter, after).await?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for ((written_at, _), keys) in &page {
            let matches =
                ReceiptKey::unpack(keys).filter(|key| wanted.remove_matches(*key)).count();
            first_match = first_match.or((matches > 0).then_some(*written_at));
        }
    }
    Ok(first_match)
}
