//! Implements `pgoutbox init --inbox`, which creates the table `pgoutbox.inbox` in a consumer's
//! database. In that table, the consumer records the events that it has handled, to detect
//! duplicates. [`script`] returns the SQL instead of running it.

use pgoutbox_config::SourceMode;
use pgoutbox_postgres::preflight::check_server;
use pgoutbox_postgres::setup::inbox;
pub use pgoutbox_postgres::setup::inbox::script;
use pgoutbox_postgres_client::{self as client, HasSqlState as _, Settings, SqlState};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;
use pgoutbox_report::finding::Level;

use super::InitObserver;
use super::database::APPLICATION_NAME;

/// Creates the inbox unless it exists, and grants access to the database role `role`, if one is
/// given.
#[boxed(?Send)]
pub async fn create(
    settings: &Settings,
    role: Option<&str>,
    observer: &mut dyn InitObserver,
) -> Result<(), Failure> {
    let session = client::connect(settings, APPLICATION_NAME).await?;
    // The inbox needs no logical replication, so the server only has to meet the requirements of
    // polling.
    let server_finding = check_server(&session, settings, SourceMode::Table).await?;
    if server_finding.severity == Level::Error {
        return Err(server_finding.to_failure());
    }

    let with_privilege_fix = |failure: Failure| {
        if !failure.is(SqlState::INSUFFICIENT_PRIVILEGE) {
            return failure;
        }
        let role = role.unwrap_or(&settings.user);
        let init =
            shell::command(["pgoutbox", "init", "--inbox", "--url", "ADMIN", "--role", role]);
        failure.fix(format!("connect as an administrator: `{init}`"))
    };
    let is_new = inbox::create(&session, role).await.map_err(with_privilege_fix)?;

    let verb = if is_new { "created" } else { "exists" };
    let description = format!("table pgoutbox.inbox in database {}", settings.dbname);
    observer.report(verb, &description)?;
    match role {
        Some(role) => observer.report("granted", &format!("inbox access to {role}")),
        None => Ok(()),
    }
}
