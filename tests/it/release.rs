//! What is shipped, and its compatibility with earlier releases.

pub(crate) mod connectors;
pub(crate) mod deploy;
pub(crate) mod installed;
pub(crate) mod upgrade;
pub(crate) mod surface;
