//! Events that could not be delivered, kept in `pgoutbox.parked` until they can be.
//!
//! What is kept is the row, not the message: a route that was corrected helps it. Only the relay that holds the
//! slot writes here, except for `pgoutbox parked`, which asks it to.

mod text;
mod stored;
mod lookup;
mod holder;
mod own_row;
mod write;
mod read;
mod renamed_columns;
mod rerouting;
mod copy_filter;
mod copies;
mod keys;
mod inquiry;
mod operator;

pub use copy_filter::CopyFilter;
pub use holder::{OTHER_HOLDER, ParkingHolder};
pub use inquiry::{ahead_of, undelivered_before};
pub use keys::{StoredIdentity, stored_identities};
pub use operator::{check_unambiguous, find, revive, show, skip};
pub use own_row::{are_stored, needed_rows, parked_ids};
pub use read::{kept, kept_since, load, totals, units};
pub use rerouting::{rename_tables, reroute};
pub use write::{ParkedWrite, bury, park, refuse, remove};
