//! The results of commands and monitors, in a form that every backend provides.

pub mod finding;
pub mod parked;
pub mod resend;
pub mod cleaning;
pub mod teardown;
pub mod lag;
