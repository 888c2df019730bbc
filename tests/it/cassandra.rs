//! Tests the Cassandra backend (`source.cassandra`) against real nodes.
//!
//! Most submodules have the name of the feature that they test. These are the others:
//!
//! | Module | Tests |
//! |---|---|
//! | `groups` | Consumer groups, shards, and the handover from an application's own consumers |
//! | `replicas` | An active instance beside its standby |
//! | `existing_data` | Tables that were in use before the relay, with tombstones, old offsets and stray rows |
//! | `commands` | What an operator sees: errors, monitoring and the example configuration |
//! | `clusters` | Three replicas, two data centers, logins and TLS |
//! | `random_faults` | Two relays under load, with randomly injected faults |

mod fixture;
mod delivery;
mod groups;
mod replicas;
mod parking;
mod resend;
mod retention;
mod existing_data;
mod audit;
mod commands;
mod clusters;
mod random_faults;
