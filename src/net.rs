//! Clients and credentials that sources and sinks share.

pub mod tls;
pub mod http_client;
pub mod command;
pub mod password;
pub mod registry;
