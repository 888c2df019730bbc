//! Tests the replication login for `pgoutbox check` and for a reload. A starting relay needs no
//! such test, because it logs in anyway.
//!
//! A relay needs that login in WAL mode. After a switch to polling, it still needs it to finish its
//! slot.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::WithRemedy as _;
use pgoutbox_postgres_client::{self as client, HasSqlState as _, Limits, Settings, SqlState};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::{Connection, Identity};
use pgoutbox_postgres_table::CatalogCache;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::{Finding, Level, Remedy};

use super::{Context, adapt_fixes_to_provider};

const SUBJECT: &str = "replication connection";

/// Selects the fields of [`Walsenders`]. `$1` is the relay's `application_name`, which the cast
/// truncates as the server does.
const WALSENDERS_SQL: &str = "\
SELECT EXISTS (SELECT FROM pg_stat_replication WHERE application_name::name = $1::text::name),
       (SELECT count(*) FROM pg_stat_replication) >= current_setting('max_wal_senders')::bigint,
       EXISTS (SELECT FROM pg_stat_replication WHERE usename = session_user)
       OR EXISTS (SELECT FROM pg_roles
                  WHERE (rolname = session_user AND (rolreplication OR rolsuper))
                     OR (rolname = 'rds_replication' AND pg_has_role(session_user, oid, 'MEMBER')))";

/// What an ordinary SQL session can tell about the relay's chances of getting a walsender.
pub struct Walsenders {
    /// Whether a running instance of this relay has a walsender, which it frees for its successor.
    pub is_one_held_by_relay: bool,
    are_all_in_use: bool,
    /// Whether the role already has a walsender, or has a privilege that is known to permit one.
    may_role_replicate: bool,
}

impl Walsenders {
    pub async fn read(context: &Context<'_>) -> Result<Self, Failure> {
        let application_name = format!("pgoutbox:{}", context.config.name);
        let row = context
            .session
            .query_one("reading the walsenders", WALSENDERS_SQL, &[&application_name])
            .await?;
        Ok(Self {
            is_one_held_by_relay: row.get(0),
            are_all_in_use: row.get(1),
            may_role_replicate: row.get(2),
        })
    }
}

/// Checks that the role may replicate by opening a replication connection. Reading `rolreplication`
/// would not suffice, because it is not the only way to have that privilege.
#[boxed]
pub async fn check_replication_connection(context: &Context<'_>) -> Finding {
    login_finding(context, log_in(context).await)
}

/// Checks that the relay could stream once its running instance, if any, has stopped. If that
/// instance leaves no room for another replication connection, the role's privileges decide.
#[boxed]
pub async fn check_for_stream(context: &Context<'_>) -> Finding {
    let outcome = log_in(context).await;
    if let Err(failure) = &outcome
        && failure.class() == FailureClass::Transient
        && let Ok(walsenders) = Walsenders::read(context).await
        && walsenders.is_one_held_by_relay
        && (walsenders.are_all_in_use || failure.is(SqlState::TOO_MANY_CONNECTIONS))
    {
        if walsenders.may_role_replicate {
            return Finding::ok(SUBJECT, "the running relay holds the last one available");
        }
        let role = &context.settings.user;
        return Finding::error(SUBJECT, format!("role `{role}` lacks `REPLICATION`"))
            .remedy(Remedy::GrantReplication(role.clone()));
    }
    login_finding(context, outcome)
}

/// Checks that a relay that is configured to poll can log in to finish its slot. Unlike polling,
/// that does not work through a pooler.
pub async fn check_for_finishing_slot(
    config: &Config<PostgresConfig>,
    settings: &Settings,
) -> Finding {
    let direct = Settings { may_be_pooled: false, ..settings.clone() };
    let mut finding = match client::connect(&direct, "pgoutbox check").await {
        Ok(session) => {
            let context = Context {
                config,
                settings: &direct,
                session: &session,
                catalog_cache: &CatalogCache::default(),
            };
            let mut finding = check_for_stream(&context).await;
            adapt_fixes_to_provider(std::slice::from_mut(&mut finding), &session).await;
            finding
        }
        Err(failure) => Finding::from_failure(SUBJECT, &failure),
    };
    if finding.severity != Level::Error {
        return finding;
    }

    let slot = config.source.slot.as_deref().unwrap_or_default();
    finding.message =
        format!("slot `{slot}` must be drained before the switch to polling: {}", finding.message);
    if let Some(fix) = &mut finding.fix {
        *fix = format!(
            "{fix}; or, to give up the slot's logical messages and deleted rows, stop the relay and run \
             `SELECT pg_drop_replication_slot({})` as an administrator",
            literal(slot)
        );
    }
    finding
}

/// Opens a replication connection, and runs `IDENTIFY_SYSTEM`. The connection's own timeout limits
/// each step.
async fn log_in(context: &Context<'_>) -> Result<Identity, Failure> {
    let settings = context.settings.clone();
    let timeout = context.config.source.wal_sender_timeout;

    // A replication connection through Pgpool-II would open, but could not carry the stream. So
    // detect Pgpool-II first, with a command that PostgreSQL itself rejects.
    let is_pgpool = context
        .session
        .query_text_rows("checking for Pgpool-II", Limits::INHERITED, "SHOW pool_version")
        .await
        .is_ok();
    if is_pgpool {
        return Err(settings.pooler_failure());
    }

    let connecting = tokio::task::spawn_blocking(move || {
        Connection::connect(&settings, "pgoutbox check", timeout)?.identify()
    });
    connecting.await.map_err(|error| Failure::fixable("check was aborted").cause(error))?
}

fn login_finding(context: &Context<'_>, outcome: Result<Identity, Failure>) -> Finding {
    match outcome {
        Ok(Identity { system_identifier, timeline, .. }) => {
            Finding::ok(SUBJECT, format!("system {system_identifier}, timeline {timeline}"))
        }
        Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => {
            let remedy = Remedy::GrantReplication(context.settings.user.clone());
            Finding::from_failure(SUBJECT, &failure).remedy(remedy)
        }
        Err(failure) => Finding::from_failure(SUBJECT, &failure),
    }
}
