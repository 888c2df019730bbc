//! Reads and writes a relay's two rows in `pgoutbox.relay`: its relay row and its state row.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `import` | The conversion of formats 0 and 1 |
//! | `salt` | The salt of the relay's deduplication IDs |
//! | `stored`, `write` | Reading and writing the state |
//! | `missing` | The failure for a `slot` that names no relay |
//! | `view` | Reading the state together with the tables and the slot |
//! | `created_slot` | Which slot an interrupted `init` has created |
//! | `relays` | Queries about all relays of a database |

mod import;
pub mod salt;
pub(super) mod stored;
pub(super) mod write;
pub mod missing;
pub(super) mod view;
pub mod created_slot;
pub mod relays;
