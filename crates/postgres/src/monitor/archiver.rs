//! Determines how far the server has archived its WAL. The monitor needs that for its forecast,
//! because unarchived WAL cannot be recycled and can fill the volume.

use pgoutbox_primitives::lsn::Lsn;
use serde::Deserialize;

/// A healthy archiver has at most the current segment and the one before it left to archive.
const MAX_HEALTHY_LAG_SEGMENTS: u64 = 2;

/// A segment's file name has three fields of this many hexadecimal digits: the timeline, the upper
/// 32 bits of the LSN, and the number of the segment within those 4 GiB.
const NAME_FIELD_DIGITS: usize = 8;

/// The archiver's last attempt, according to `pg_stat_archiver`, which needs no privilege.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Archiver {
    /// The file of the last attempt.
    file: Option<String>,
    has_failed: bool,
    /// The size of a WAL segment in bytes.
    segment_size: u64,
}

impl Archiver {
    /// Returns the start of the unarchived WAL, or `None` if the last attempt was not for a
    /// segment.
    pub(super) fn position(&self) -> Option<Lsn> {
        let name = self.file.as_ref().filter(|name| name.len() == 3 * NAME_FIELD_DIGITS)?;
        let field = |index: usize| {
            let start = index * NAME_FIELD_DIGITS;
            u64::from_str_radix(name.get(start..start + NAME_FIELD_DIGITS)?, 16).ok()
        };
        let upper_bits = field(1)?;
        let attempted_segment = field(2)?;
        let unarchived_segment =
            if self.has_failed { attempted_segment } else { attempted_segment + 1 };
        Some(Lsn::new((upper_bits << 32).saturating_add(unarchived_segment * self.segment_size)))
    }

    /// Returns whether the archiver is failing, or lags too far behind the `end` of the WAL.
    pub(super) fn is_behind(&self, end: Lsn) -> bool {
        self.has_failed
            || self.position().is_some_and(|position| {
                end.bytes_since(position) > MAX_HEALTHY_LAG_SEGMENTS * self.segment_size
            })
    }
}
