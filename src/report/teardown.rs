//! The steps of `pgoutbox drop`.

/// One line of what is done.
#[derive(Debug)]
pub enum DropStep {
    /// What, and its statement.
    Drop(String, String),
    /// The same for an object whose removal locks one of the application's tables.
    DropLocking(String, String),
    /// The same for a slot, which needs the REPLICATION privilege.
    DropSlot(String, String),
    /// A connection that holds the slot.
    End(String, String),
    /// What, and why.
    Keep(String, String),
}
