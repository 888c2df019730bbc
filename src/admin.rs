//! What the administrative commands do, apart from parsing and printing.

pub mod check;
pub mod verify;
pub mod import;
pub mod init;
