//! Defines the results of checks, commands and monitors. Every backend reports them with these types, so that the command
//! line and the status can show them without knowing the database.

pub mod finding;
pub mod parked;
pub mod resend;
pub mod cleaning;
pub mod teardown;
pub mod lag;
