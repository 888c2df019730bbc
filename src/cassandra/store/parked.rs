//! Parked events, in the partition of the lease that fences them.

mod record;
mod index;
mod worker;

pub use self::index::ParkedIndex;
pub use self::record::Record;
pub use self::worker::{Abandoned, ParkedStore};
