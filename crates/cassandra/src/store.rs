//! Reads and writes everything that a relay stores in Cassandra, for its sessions and for the
//! commands.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `table` | Access to `pgoutbox_state`, a table of JSON documents |
//! | `progress` | How far a relay has read each topic, searched it for late inserts, and resent it |
//! | `registry` | The consumer groups of an outbox table, and where each began to read |
//! | `lease` | The lease that lets only one instance change a relay's state |
//! | `unread` | The last audit's list of Cassandra partitions with rows that the relay does not read |
//! | `requests` | The resends and searches for late inserts that a relay is asked to run |
//! | `sent` | The IDs of the settled rows, in `pgoutbox_sent` |
//! | `locks` | The table in which the application's own consumers, and the relay that replaces them, lock partitions and commit offsets |
//! | `handover` | Which outbox table those offsets refer to and how far it was swept, so that a new relay can resume from them |
//! | `parked` | Parked events |
//! | `token` | The generated token of the HTTP endpoint |

pub mod table;
pub mod progress;
pub mod registry;
pub mod lease;
pub mod unread;
pub mod requests;
pub mod sent;
pub mod locks;
pub mod handover;
pub mod parked;
pub mod token;
