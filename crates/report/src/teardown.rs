//! Describes the plan of `pgoutbox drop`, which removes a relay's objects from the database. A
//! backend lists the steps, and the command prints and executes them.

/// One step of the plan. In every variant, the first field describes the object for the operator.
/// The second field is the SQL or CQL statement to execute, except in `Keep`.
#[derive(Clone, Debug)]
pub enum DropStep {
    /// Drops an object, or deletes the relay's stored rows.
    Drop(String, String),
    /// Drops an object, such as a trigger, whose removal locks one of the application's tables.
    DropLocking(String, String),
    /// Drops a replication slot, which needs the REPLICATION privilege.
    DropSlot(String, String),
    /// Terminates the connection that holds the slot.
    TerminateConnection(String, String),
    /// Leaves an object in place. The second field is the reason.
    Keep(String, String),
}
