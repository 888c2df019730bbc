//! Connects to PostgreSQL for the rest of the backend. It covers connection settings, TLS, SQL sessions and the
//! classification of errors.
//!
//! Replication connections have their own protocol implementation, but use the same [`Settings`], TLS setup and SQLSTATE
//! classification. The two kinds of connection therefore always agree on the server and on the meaning of an error.

mod conninfo;
mod defaults;
mod target;
mod history;
mod settings;
mod passfile;
mod servers;
mod password;
mod dial;
pub mod pooler;
pub mod tls;
mod server_error;
mod error;
mod login;
mod limits;
mod deadline;
mod bind;
mod session;
mod parameters;
mod ddl;
mod connect;
mod listener;
mod platform;
mod remedy;
mod renewed;
pub mod functions;
#[cfg(feature = "internals")]
pub mod fuzz;

pub use connect::connect;
pub use dial::dial;
pub use error::{
    CANCELED, CANNOT_CONNECT_NOW, HasSqlState, INTERNAL_ERROR_CLASS, LIMIT_EXCEEDED,
    LOCK_NOT_AVAILABLE, from_server, is_persistent, sql_failure,
};
pub use limits::{Limits, QuerySetting};
pub use listener::listen;
pub use platform::{HostingPlatform, ManagedServer};
pub use renewed::{Connector, RenewedSession, renew_after};
pub use server_error::{ServerError, condition_name};
pub use servers::Servers;
pub use session::SqlSession;
pub use settings::{AuthMethod, Host, Settings, SslMode};
pub use target::SERVER_ROLE_SQL;
pub use tokio_postgres::error::SqlState;
