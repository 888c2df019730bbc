//! What is checked before anything is read: by `run`, which stops at the first error, and by `check`, which prints a
//! line for each finding and checks much more.
//!
//! | | `run` | `check` |
//! |---|---|---|
//! | [`preflight()`]: PostgreSQL, as far as a start needs it | ✓ | ✓ |
//! | [`doctor`]: what would cause trouble later | | ✓ |
//! | [`sinks`]: brokers, topics, bindings and queues, routes | | ✓ |
//!
//! A question that cannot be answered because an earlier one failed is left out: one line per cause.

mod finding;
mod server;
mod table;
mod slot;
mod polling;
mod doctor;
mod scatter;
mod rows;
mod kafka;
mod rabbitmq;
mod sinks;

pub use crate::failure::with_file;
pub use doctor::replication_connection;
pub use finding::{Finding, Level, command_by_line};
pub use kafka::compacted;
pub use polling::missing_index;
pub use rows::destinations_of;
pub use server::suitable_server;
pub use slot::{judge, passed_over, wrong_kind};
pub use table::{Reading, columns, coverage, endangered};

use std::collections::HashMap;
use std::time::Duration;

use crate::config::{Config, SourceMode};
use crate::failure::Failure;
use crate::postgres::{self, Managed, Settings, SqlSession, SslMode};
use crate::replication::marker::{Decision, Marker};
use crate::replication::publication::Coverage;
use crate::replication::quote::TableName;
use crate::replication::slot::SlotInfo;
use crate::routing::Router;

/// What every question to PostgreSQL may use.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub config: &'a Config,
    pub settings: &'a Settings,
    pub session: &'a SqlSession,
}

/// What `run` knows of PostgreSQL before it starts.
#[derive(Debug, Default)]
pub struct Preflight {
    /// One line each, in the order in which they were asked.
    pub findings: Vec<Finding>,
    /// Columns that each table must publish; tables are missing where an error keeps that from being known.
    pub needed: HashMap<TableName, Vec<String>>,
    /// What the publication gives; `None` where that could not be asked.
    pub coverage: Option<Coverage>,
    /// Those of the findings that say what is left out of a table on purpose.
    pub restricted: Vec<Finding>,
    /// The slot, where it is configured and exists.
    pub slot: Option<SlotInfo>,
    pub marker: Option<Marker>,
    /// What slot and marker mean together; `None` without a configured slot, or where they could
    /// not be read.
    pub decision: Option<Decision>,
}

impl Preflight {
    /// The first error, which keeps `run` from starting.
    pub fn first_error(&self) -> Option<Failure> {
        self.findings.iter().find(|it| it.severity == Level::Error).map(Finding::failure)
    }

    /// What `run` starts with all the same.
    pub fn warnings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity == Level::Warning)
    }

    async fn ask(
        &mut self,
        context: &Context<'_>,
        router: &Router,
        reading: Reading,
    ) -> Result<(), Failure> {
        let mode = context.config.source.mode;
        let server = suitable_server(context.session, context.settings, mode).await?;
        let is_suitable = server.severity != Level::Error;
        self.findings.push(server);
        // Nothing below makes sense on a server that cannot serve a relay at all.
        if !is_suitable {
            return Ok(());
        }
        if mode == SourceMode::Table {
            return polling::ask(context, router, self).await;
        }
        table::ask(context, router, reading, self).await?;
        if let Some(name) = &context.config.source.slot {
            slot::ask(context, name, self).await?;
        }
        self.findings.extend(server::settings(context, self.slot.as_ref()).await?);
        Ok(())
    }
}

/// Everything there is to check. Fails only where the configuration cannot be used.
pub async fn everything(config: &Config) -> Result<Vec<Finding>, Failure> {
    let settings = Settings::of(config)?;
    let (preflight, session) = preflight(config, &settings, Reading::New).await?;
    let Preflight { mut findings, slot, .. } = preflight;
    findings.extend(unverified(&settings));
    // Where the ordinary connection fails, the replication connection only fails again.
    if let Some(session) = session.as_ref().filter(|_| config.source.mode == SourceMode::Wal) {
        let context = Context { config, settings: &settings, session };
        findings.extend(doctor::ask(&context, slot.as_ref()).await);
    }
    if let Some(session) = session.as_ref().filter(|_| config.source.mode == SourceMode::Table) {
        let context = Context { config, settings: &settings, session };
        findings.extend(polling::wakeup(&context).await);
        findings.extend(doctor::other_slots(&context).await);
    }
    if let Some(session) = &session {
        findings.extend(doctor::cleaning(&Context { config, settings: &settings, session }).await);
        reword(&mut findings, session).await;
    }
    findings.extend(sinks::ask(config, session.as_ref()).await?);
    Ok(findings)
}

/// The answer to `question`, or that there was none in time.
async fn within<T>(
    limit: Duration,
    question: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let answer = tokio::time::timeout(limit, question).await;
    let late = |_| Err(Failure::transient(format!("no response within {} s", limit.as_secs())));
    answer.unwrap_or_else(late)
}

/// Everything that `run` needs of PostgreSQL, asked over one ordinary session, which is given back for more
/// questions. Fails only where a route cannot be compiled.
pub async fn preflight(
    config: &Config,
    settings: &Settings,
    reading: Reading,
) -> Result<(Preflight, Option<SqlSession>), Failure> {
    let (router, mut preflight) = (Router::new(config), Preflight::default());
    // The name must not look like a relay's, which is how the holder of a slot is recognized.
    let session = match postgres::connect(settings, "pgoutbox check").await {
        Ok(session) => {
            let context = Context { config, settings, session: &session };
            if let Err(failure) = preflight.ask(&context, &router, reading).await {
                preflight.findings.push(Finding::from_failure("server", &failure));
            }
            Some(session)
        }
        Err(failure) => {
            preflight.findings.push(connection_failed(settings, &failure));
            None
        }
    };
    if let Some(session) = &session {
        reword(&mut preflight.findings, session).await;
    }
    for finding in &mut preflight.findings {
        finding.fix = finding.fix.take().map(|fix| with_file(&fix, config.file.as_deref()));
    }
    Ok((preflight, session))
}

/// Says each fix in the words of whoever manages the server.
pub async fn reword(findings: &mut [Finding], session: &SqlSession) {
    if findings.iter().all(|it| it.remedy.is_none()) {
        return;
    }
    // Without an answer, the usual words have to do.
    let Ok(Some(managed)) = Managed::find(session).await else { return };
    for finding in findings {
        if let Some(remedy) = finding.remedy.take() {
            finding.fix = Some(remedy.render(Some(&managed)));
        }
    }
}

/// Whoever is on the way to the server can pose as it, and so read and change what the relay reads.
fn unverified(settings: &Settings) -> Option<Finding> {
    let (host, _) = settings.servers().find(|(host, _)| !host.is_local())?;
    let mode = settings.encryption.mode.name();
    let message = format!("`sslmode={mode}` does not verify that the server is `{host}`");
    let warning = Finding::warning("connection", message).fix(
        "add `sslmode=verify-full` to `source.postgres.url`, and `sslrootcert=/path/to/ca.pem` if \
         the CA is not in the system trust store",
    );
    (settings.encryption.mode != SslMode::VerifyFull).then_some(warning)
}

fn connection_failed(settings: &Settings, failure: &Failure) -> Finding {
    let Settings { user, dbname, .. } = settings;
    let finding = Finding::from_failure("connection", failure);
    let fix = match failure.peer_code() {
        _ if finding.fix.is_some() => return finding,
        // No line of pg_hba.conf lets this role in; a replication connection to a database counts as
        // one to the database.
        Some("28000") => format!(
            "add a line for database `{dbname}` and role `{user}` to `pg_hba.conf`, then `SELECT \
             pg_reload_conf()`"
        ),
        Some("28P01") => format!("check the password of role `{user}`"),
        Some("3D000") => format!("check the database name `{dbname}`"),
        _ => return finding,
    };
    finding.fix(fix)
}
