//! Connects to PostgreSQL for the rest of the backend. It covers connection settings, TLS, SQL
//! sessions and the classification of errors.
//!
//! Replication connections have their own protocol implementation, but use the same [`Settings`],
//! TLS setup and SQLSTATE classification. The two kinds of connection therefore always agree on the
//! server and on the meaning of an error.
//!
//! Throughout this folder, the parameter `doing` describes the operation, such as "reading the
//! timeline", and begins the message of a failure.
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `settings` | Validates a connection string as [`Settings`] |
//! | `defaults` | Fills in omitted parameters from libpq's environment variables and files |
//! | `passfile`, `password` | Read `~/.pgpass`, and fetch the current password before each connection |
//! | `servers`, `required_role` | Choose among the listed servers, by the role that `target_session_attrs` requires |
//! | `history` | Remembers earlier logins, to try the last primary first and to notice a failover |
//! | `dial`, `tls`, `login` | Open the socket, set up TLS, and log in |
//! | `login_fix` | Words the fix for a refused login |
//! | `connect`, `session` | Open an [`SqlSession`] on the first suitable server, and run its statements |
//! | `recurring` | Prepares frequent statements, if no pooler shares the session |
//! | `renewed` | Replaces a long-lived connection when it reaches the age that [`renew_after`] returns |
//! | `listener` | Runs `LISTEN`, so that a `NOTIFY` can wake the poller |
//! | `parameters` | Overrides the server parameters that the relay's SQL depends on |
//! | `limits`, `deadline` | Define a statement's timeouts and planner settings, and how long the client waits for its response |
//! | `bind` | Infers the types of query parameters from their Rust values |
//! | `ddl` | Runs DDL that needs a lock on an application's table |
//! | `functions` | Wraps calls of built-in PostgreSQL functions |
//! | `server_error` | Removes row data from the server's errors |
//! | `error` | Converts errors to failures by their SQLSTATE. [`is_persistent`] says whether a retry would fail in the same way |
//! | `pooler`, `platform` | Detect a connection pooler, and the cloud service or cluster manager that runs the server |
//! | `remedy` | Words a finding's fix for that platform |
//! | `fuzz` | Provides the fuzz targets for connection strings and libpq's files |

mod defaults;
mod required_role;
mod history;
mod settings;
mod passfile;
mod login_fix;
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
mod recurring;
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
#[cfg(test)]
mod tests;

pub use connect::connect;
pub use dial::dial;
pub use error::{
    CANCELED, CANNOT_CONNECT_NOW, HasSqlState, INTERNAL_ERROR_CLASS, LIMIT_EXCEEDED,
    LOCK_NOT_AVAILABLE, from_server, is_persistent, sql_failure,
};
pub use limits::{Limits, QuerySetting};
pub use listener::listen;
pub use platform::{HostingPlatform, ManagedServer};
pub use recurring::{RESULT_TYPE_CHANGED, Recurring};
pub use remedy::{RenderRemedy, WithRemedy};
pub use renewed::{Connector, RenewedSession, renew_after};
pub use required_role::SERVER_ROLE_SQL;
pub use server_error::{ServerError, condition_name};
pub use servers::Servers;
pub use session::SqlSession;
pub use settings::{AuthMethod, Host, Settings, SslMode};
pub use tokio_postgres::error::SqlState;
