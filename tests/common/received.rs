//! A message as a webhook or a NATS stream has it.

use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub(crate) struct Received {
    /// The subject, or the path and query.
    pub destination: String,
    /// By lower-case name.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}
