//! Defines the results of checks, commands and monitors. Every backend reports them with these
//! types, so that the command line and the status can show them without knowing the database.
//!
//! | Module | Describes |
//! |---|---|
//! | [`finding`] | The result of a check, with its fix |
//! | [`parked`] | Parked events, as commands list and show them |
//! | [`resend`] | The progress of a resend |
//! | [`cleaning`] | The rows that retention has deleted or had to keep |
//! | [`teardown`] | The steps with which `pgoutbox drop` removes a relay's database objects |
//! | [`lag`] | How far a relay is behind its source |

pub mod finding;
pub mod parked;
pub mod resend;
pub mod cleaning;
pub mod teardown;
pub mod lag;
