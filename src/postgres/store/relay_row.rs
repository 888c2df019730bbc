//! Reads and writes a relay's two rows in `pgoutbox.relay`: its relay row and its state row.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `import`, `mirror` | Upgrades from older formats, and a copy in the older format for a downgrade |
//! | `salt` | The salt of the relay's deduplication IDs |
//! | `stored`, `write` | Reading and writing the state |
//! | `view` | Reading the state together with the tables and the slot |
//! | `created_slot` | Which slot an interrupted `init` has created |
//! | `relays` | Queries about all relays of a database |
//! | `slot_typo` | The advice for a `slot` that nearly names an existing relay |

mod import;
mod mirror;
pub mod salt;
pub(super) mod stored;
pub(super) mod write;
pub(super) mod view;
pub mod created_slot;
pub mod relays;
pub mod slot_typo;
