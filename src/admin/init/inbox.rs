//! `pgoutbox init --inbox`: the inbox of a service that handles events, in that service's own database.

use std::io::Write;

use postgres_protocol::escape::escape_identifier;

use super::database::{APPLICATION_NAME, alone};
use crate::cli::init::{write};
use crate::config::SourceMode;
use crate::postgres::client::{self, Settings};
use crate::postgres::preflight::{Level, suitable_server};
use crate::primitives::failure::Failure;
use crate::primitives::shell;

const INBOX: &str = include_str!("../../../migrations/0008_inbox.sql");

/// What is created last.
const IS_THERE: &str = "SELECT to_regprocedure('pgoutbox.clean_inbox(interval)') IS NOT NULL";

/// The inbox as a migration of the service's own, which may run it twice.
pub fn script(role: Option<&str>) -> String {
    let grants = role.map(|role| format!("\n-- Privileges for `{role}`.\n{}", grants(role)));
    format!("{INBOX}{}", grants.unwrap_or_default())
}

pub async fn create(
    settings: &Settings,
    role: Option<&str>,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let session = client::connect(settings, APPLICATION_NAME).await?;
    let server = suitable_server(&session, settings, SourceMode::Table).await?;
    if server.severity == Level::Error {
        return Err(server.failure());
    }
    let explained = |failure: Failure| match failure.peer_code() {
        Some("42501") => {
            let role = role.unwrap_or(&settings.user);
            let init =
                shell::command(["pgoutbox", "init", "--inbox", "--url", "ADMIN", "--role", role]);
            failure.fix(format!("connect as an administrator: `{init}`"))
        }
        _ => failure,
    };
    let there = session.query_one("looking for an inbox", IS_THERE, &[]).await;
    let is_there = there.map_err(explained)?.get::<_, bool>(0);
    // Services start in several places at once, and IF NOT EXISTS does not keep them from each other.
    let mut steps = if is_there { Vec::new() } else { vec![alone(INBOX)] };
    steps.extend(role.map(grants));
    if !steps.is_empty() {
        session.batch("creating the inbox", &steps.concat()).await.map_err(explained)?;
    }
    let verb = if is_there { "exists" } else { "created" };
    let place = format!("table pgoutbox.inbox in database {}", settings.dbname);
    write(out, &format!("{verb:8} {place}\n"))?;
    match role {
        Some(role) => write(out, &format!("{:8} inbox access to {role}\n", "granted")),
        None => Ok(()),
    }
}

fn grants(role: &str) -> String {
    let role = escape_identifier(role);
    format!(
        "GRANT USAGE ON SCHEMA pgoutbox TO {role};\n\
         GRANT SELECT, INSERT, DELETE ON pgoutbox.inbox TO {role};\n\
         GRANT USAGE ON SEQUENCE pgoutbox.inbox_duplicates TO {role};\n"
    )
}
