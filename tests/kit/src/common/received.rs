//! Defines a message that a test has received through a webhook or a NATS stream, so that both
//! sinks can share tests.

use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    /// The NATS subject, or the path and query of the HTTP request.
    pub destination: String,
    /// The header values, keyed by their names in lowercase.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}
