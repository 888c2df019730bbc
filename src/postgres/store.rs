//! The only module that reads or writes the tables in the schema `pgoutbox` (docs/internals/design.md).

pub mod format;
pub mod state;
mod access;
mod import;
mod stored;
pub mod parked;
mod process;
pub mod lease;
mod mirror;
pub mod incomplete;
mod write;
mod own_transactions;
mod owner;
mod view;
mod unsent;
mod skipped;
mod committed;
mod gaps;
mod decision;
mod inactive;
pub mod relays;
pub mod members;
pub mod resend_job;
pub mod receipts;
pub mod deployment;
mod durability;
pub mod worker;
mod schema;
pub mod gap;
pub mod shards;
pub mod budget;

pub use access::state_failure;
pub use committed::CommittedRows;
pub use decision::{Decision, judge};
pub use deployment::NamedRelay;
pub use format::StateFormat;
pub use inactive::LeftBehind;
pub use own_transactions::OwnTransactions;
pub use owner::Owner;
pub use skipped::{SkipNotice, SkippedRows};
pub use stored::Stored;
pub use unsent::{Unsent, count_rows, made_after_slot, tables_with_event};
pub use view::{View, no_relay};
pub use write::{Edit, amend, check_writable, create_relay, record_slot, set_timeline};

pub use schema::{TableState, table_states};
