//! Checks the relay's database role, for `pgoutbox check`: its monitoring privileges, the
//! connection limits and password expiry that could keep it from logging in, and the timeouts that
//! apply to its replication connection.

use std::time::Duration;

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_replication::sender_timeout;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::{show_duration, show_seconds};
use pgoutbox_report::finding::Finding;
use postgres_protocol::escape::escape_identifier;

/// Returns five columns: whether the role can see other sessions, its connection limit, that of the
/// database, the seconds until its password expires, and `tcp_user_timeout` in milliseconds.
const ROLE_ATTRIBUTES_QUERY: &str = "\
SELECT pg_has_role(current_user, 'pg_read_all_stats', 'USAGE'),
       role.rolconnlimit,
       database.datconnlimit,
       CASE WHEN isfinite(role.rolvaliduntil)
            THEN extract(epoch FROM role.rolvaliduntil - clock_timestamp())::float8
       END,
       (SELECT setting::bigint FROM pg_settings WHERE name = 'tcp_user_timeout')
FROM pg_roles AS role, pg_database AS database
WHERE role.rolname = current_user AND database.datname = current_database()";

/// The connections that a relay needs: one each for replication, the queries that accompany it, the
/// monitor, the store and the audit, and a spare one while a connection is renewed.
const REQUIRED_CONNECTIONS: i32 = 6;

/// How long before a password expires the warning starts.
const EXPIRY_WARNING_SECONDS: f64 = 30.0 * 86_400.0;

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, settings, session, .. } = context;
    let row = session.query_one("reading role attributes", ROLE_ATTRIBUTES_QUERY, &[]).await?;
    let may_monitor = row.get(0);
    let connection_limits = [row.get(1), row.get(2)];
    let expires_in = row.get(3);
    let has_schedule = config.source.tables.iter().any(|it| it.schedule.is_some());
    let mut findings =
        role_warnings(settings, may_monitor, connection_limits, has_schedule, expires_in);
    if findings.is_empty() {
        let subject = format!("role `{}`", settings.user);
        findings.push(Finding::ok(subject, "has the privileges required for slot monitoring"));
    }

    let wal_sender = sender_timeout::effective(session, config.source.wal_sender_timeout).await?;
    findings.extend(wal_sender_timeout_warning(wal_sender));
    let tcp_user_timeout = Duration::from_millis(row.get::<_, i64>(4).unsigned_abs());
    findings.extend(tcp_user_timeout_warning(tcp_user_timeout, settings));
    Ok(findings)
}

/// Returns the warnings about the role's attributes.
///
/// `connection_limits` has the limits of the role and of the database, where -1 means none.
/// `has_schedule` says that the relay moves scheduled events, which takes another connection. The
/// password expires in `expires_in` seconds, if at all.
fn role_warnings(
    Settings { user, dbname, .. }: &Settings,
    may_monitor: bool,
    connection_limits: [i32; 2],
    has_schedule: bool,
    expires_in: Option<f64>,
) -> Vec<Finding> {
    let role = escape_identifier(user);
    let database = escape_identifier(dbname);
    let mut findings = Vec::new();
    let subject = format!("role `{user}`");
    if !may_monitor {
        let message = "lacks `pg_monitor`: the slot monitor cannot see other sessions, so it \
                       cannot report walsender wait events or transactions that hold the slot \
                       back";
        let fix = format!("`GRANT pg_monitor TO {role}`");
        findings.push(Finding::warning(&subject, message).fix(fix));
    }

    // Each pair has the subject of the finding, and the object that `ALTER` must name.
    let owners = [
        (subject.clone(), format!("ROLE {role}")),
        (format!("database `{dbname}`"), format!("DATABASE {database}")),
    ];
    let needed = if has_schedule { REQUIRED_CONNECTIONS + 1 } else { REQUIRED_CONNECTIONS };
    for ((subject, owner), limit) in owners.into_iter().zip(connection_limits) {
        if (0..needed).contains(&limit) {
            // The message does not count the spare connection.
            let message = format!(
                "is limited to {limit} connections; a relay uses {}, and more for retention, a resend or a handover",
                needed - 1
            );
            let fix = format!("`ALTER {owner} CONNECTION LIMIT -1`");
            findings.push(Finding::warning(subject, message).fix(fix));
        }
    }

    if let Some(seconds_left) =
        expires_in.filter(|seconds_left| *seconds_left < EXPIRY_WARNING_SECONDS)
    {
        let message = if seconds_left > 0.0 {
            format!(
                "password expires in {}, after which new connections fail",
                show_seconds(seconds_left)
            )
        } else {
            "password has expired; other authentication methods may still work".to_owned()
        };
        let fix = format!(
            "`ALTER ROLE {role} VALID UNTIL 'infinity'`, or rotate the password and \
                           extend its validity"
        );
        findings.push(Finding::warning(subject, message).fix(fix));
    }
    findings
}

/// Warns if `wal_sender_timeout` is disabled (zero), very short or very long.
fn wal_sender_timeout_warning(timeout: Duration) -> Option<Finding> {
    let consequence = match timeout.as_millis() {
        0 => {
            "the server does not detect a crashed or unreachable relay, so the slot stays active \
             until TCP times out"
        }
        // The relay adapts its status updates to a short timeout, so the only risk is a stall.
        1..5_000 => {
            "a host or network stall of that length ends the session, and all in-flight events \
             are redelivered"
        }
        5_000..=600_000 => return None,
        _ => "a relay that takes over after a crash waits that long for the slot",
    };
    let fix = format!(
        "set `wal_sender_timeout: {}` under `source.postgres`; it applies only to the relay's \
         session",
        show_duration(sender_timeout::DEFAULT)
    );
    let message = format!("is {}: {consequence}", show_duration(timeout));
    Some(Finding::warning("`wal_sender_timeout`", message).fix(fix))
}

/// Warns if `tcp_user_timeout` is set. The server's kernel treats a client that has stopped reading
/// like one that is unreachable, and closes the connection.
fn tcp_user_timeout_warning(timeout: Duration, settings: &Settings) -> Option<Finding> {
    let message = format!(
        "is {}: the relay stops reading under broker backpressure, and the server closes the \
         connection after this timeout",
        show_duration(timeout)
    );
    let role = escape_identifier(&settings.user);
    let database = escape_identifier(&settings.dbname);
    let fix = format!("`ALTER ROLE {role} IN DATABASE {database} SET tcp_user_timeout = 0`");
    let finding = Finding::warning("`tcp_user_timeout`", message).fix(fix);
    (!timeout.is_zero()).then_some(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PostgreSQL's value for a role or database without a connection limit.
    const UNLIMITED: i32 = -1;

    /// Asserts that a role with these attributes gets exactly these fixes.
    #[track_caller]
    fn assert_fixes(
        may_monitor: bool,
        connection_limits: [i32; 2],
        expires_in: Option<f64>,
        fixes: &[&str],
    ) {
        let password = None;
        let settings = Settings::parse("postgres://relay@db/shop", password).unwrap();
        let has_schedule = false;
        let found =
            role_warnings(&settings, may_monitor, connection_limits, has_schedule, expires_in);
        let found: Vec<_> = found.into_iter().filter_map(|finding| finding.fix).collect();
        assert_eq!(found, fixes);
    }

    #[test]
    fn each_limit_has_its_own_fix() {
        let with_pg_monitor = true;
        let without_pg_monitor = false;
        let never_expires = None;
        let expires_in_decades = Some(1e9);
        let just_enough = 6;
        let too_few = 3;

        // Each pair has the connection limits of the role and of the database.
        assert_fixes(with_pg_monitor, [UNLIMITED, UNLIMITED], never_expires, &[]);
        assert_fixes(with_pg_monitor, [just_enough, UNLIMITED], expires_in_decades, &[]);
        assert_fixes(
            without_pg_monitor,
            [UNLIMITED, UNLIMITED],
            never_expires,
            &["`GRANT pg_monitor TO \"relay\"`"],
        );
        assert_fixes(
            with_pg_monitor,
            [too_few, UNLIMITED],
            never_expires,
            &["`ALTER ROLE \"relay\" CONNECTION LIMIT -1`"],
        );
        assert_fixes(
            with_pg_monitor,
            [UNLIMITED, 0],
            never_expires,
            &["`ALTER DATABASE \"shop\" CONNECTION LIMIT -1`"],
        );
    }

    #[test]
    fn an_expiring_password_is_reported_30_days_ahead() {
        let password = None;
        let settings = Settings::parse("postgres://relay@db/shop", password).unwrap();
        let message = |seconds_left| {
            let may_monitor = true;
            let has_schedule = false;
            let found = role_warnings(
                &settings,
                may_monitor,
                [UNLIMITED, UNLIMITED],
                has_schedule,
                Some(seconds_left),
            )
            .pop();
            found.map(|finding| finding.message)
        };
        assert!(message(86_400.0 * 3.0).unwrap().contains("in 3d"));
        assert!(message(-1.0).unwrap().contains("has expired"));
        assert_eq!(message(86_400.0 * 40.0), None);
    }

    #[test]
    fn a_usual_wal_sender_timeout_gets_no_warning() {
        for seconds in [5, 60, 600] {
            assert_eq!(wal_sender_timeout_warning(Duration::from_secs(seconds)), None);
        }
    }

    #[test]
    fn the_warning_for_an_extreme_wal_sender_timeout_names_its_consequence() {
        let message = |timeout| wal_sender_timeout_warning(timeout).unwrap().message;
        assert!(message(Duration::ZERO).contains("stays active"));
        assert!(message(Duration::from_secs(1)).contains("redelivered"));
        assert!(message(Duration::from_secs(3_600)).contains("takes over"));
    }
}
