//! Measures, for the slot monitor, the files to which logical decoding spills large transactions.
//!
//! There is one file for each subtransaction and WAL segment, so a listing can take seconds. Its
//! result is cached.

use pgoutbox_postgres_client::SqlSession;
use tokio::time::Instant;

use super::report::SlotStatistics;

const SPILL_BYTES_SQL: &str = "SELECT coalesce(sum(size), 0)::bigint FROM pg_ls_replslotdir($1::text) WHERE name LIKE '%.spill'";

/// The next listing starts only after this multiple of the time that the previous listing took.
const LISTING_INTERVAL_FACTOR: u32 = 20;

/// Caches the total size of a slot's spill files.
#[derive(Debug, Default)]
pub(super) struct SpillFiles {
    bytes: Option<u64>,
    /// When `bytes` expires. `None` before the first listing.
    next_listing: Option<Instant>,
    /// How many bytes the slot had ever spilled at the last listing.
    spilled_total: Option<u64>,
}

impl SpillFiles {
    /// Returns the total size of the spill files. A failed listing gives `None` instead of an
    /// error, because it must not hide the slot's other statistics.
    pub(super) async fn bytes(
        &mut self,
        session: &SqlSession,
        slot: &SlotStatistics,
    ) -> Option<u64> {
        let began = Instant::now();
        let spilled_total = slot.decoding.as_ref().and_then(|it| it.get("spilled_bytes")).copied();
        // The server counts every spill, so no file can appear while that count stands still.
        let is_still_empty = self.bytes == Some(0) && spilled_total == self.spilled_total;
        if !is_still_empty && self.next_listing.is_none_or(|at| at <= began) {
            self.spilled_total = spilled_total;
            let row =
                session.query_one("listing spill files", SPILL_BYTES_SQL, &[&slot.name]).await;
            self.bytes = row.ok().map(|row| row.get::<_, i64>(0).unsigned_abs());
            self.next_listing = Some(began + began.elapsed() * LISTING_INTERVAL_FACTOR);
        }
        self.bytes
    }
}
