//! How far the server has archived its WAL.

use serde::Deserialize;

use crate::primitives::lsn::Lsn;

/// A healthy archiver needs the current segment and the one before it.
const ARCHIVER_SEGMENTS: u64 = 2;

/// From `pg_stat_archiver`, which needs no privilege.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Archiver {
    /// The file of the last attempt.
    file: Option<String>,
    has_failed: bool,
    segment_size: u64,
}

impl Archiver {
    /// The first WAL that is not archived. `None` unless the last attempt was for a segment.
    pub(super) fn position(&self) -> Option<Lsn> {
        let name = self.file.as_ref().filter(|it| it.len() == 24)?;
        let part = |at: usize| u64::from_str_radix(name.get(at..at + 8)?, 16).ok();
        let segment = part(16)? + u64::from(!self.has_failed);
        Some(Lsn::new((part(8)? << 32).saturating_add(segment * self.segment_size)))
    }

    pub(super) fn is_behind(&self, end: Lsn) -> bool {
        self.has_failed
            || self
                .position()
                .is_some_and(|it| end.bytes_since(it) > ARCHIVER_SEGMENTS * self.segment_size)
    }
}
