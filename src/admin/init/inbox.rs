//! `pgoutbox init --inbox`: the inbox of a service that handles events, in that service's own database.

use super::InitObserver;
use super::database::APPLICATION_NAME;
use crate::config::SourceMode;
use crate::postgres::client::{self, HasSqlState as _, Settings, SqlState};
use crate::postgres::preflight::suitable_server;
use crate::postgres::setup::inbox;
pub use crate::postgres::setup::inbox::script;
use crate::primitives::failure::Failure;
use crate::primitives::shell;
use crate::report::finding::Level;

pub async fn create(
    settings: &Settings,
    role: Option<&str>,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let session = client::connect(settings, APPLICATION_NAME).await?;
    let server = suitable_server(&session, settings, SourceMode::Table).await?;
    if server.severity == Level::Error {
        return Err(server.failure());
    }
    let explained = |failure: Failure| {
        if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
            return failure;
        }
        let role = role.unwrap_or(&settings.user);
        let init =
            shell::command(["pgoutbox", "init", "--inbox", "--url", "ADMIN", "--role", role]);
        failure.fix(format!("connect as an administrator: `{init}`"))
    };
    let is_new = inbox::create(&session, role).await.map_err(explained)?;
    let verb = if is_new { "created" } else { "exists" };
    let place = format!("table pgoutbox.inbox in database {}", settings.dbname);
    observer.report(verb, &place)?;
    match role {
        Some(role) => observer.report("granted", &format!("inbox access to {role}")),
        None => Ok(()),
    }
}
