//! Detects connection poolers such as PgBouncer, and tells the user how to connect directly.
//!
//! A pooler shares server sessions among its clients, but replication and `LISTEN` need their own.
//! A connection that must be direct therefore logs in with [`DIRECT_OPTION`], and then runs
//! [`REQUIRE_DIRECT_SQL`]. Behind a pooler, one of them fails.
//!
//! A connection that may be pooled must not fail, and uses another test. A login announces the ID
//! of the process that can cancel the connection's statements. A pooler that changes server
//! sessions between transactions has to invent that ID, in order to route cancellations itself. So
//! the session is dedicated if the announced ID is that of the process which runs its statements.

use pgoutbox_primitives::failure::Failure;

use super::settings::{Host, Settings};

/// A startup option that sets a custom parameter without any effect. A pooler either rejects it or
/// does not forward it.
pub const DIRECT_OPTION: &str = "-c pgoutbox.direct=on";
/// Divides by zero unless [`DIRECT_OPTION`] has reached the server. That aborts the rest of the
/// batch, whose `SET` statements would otherwise affect the pooler's other clients.
pub const REQUIRE_DIRECT_SQL: &str = "\
SELECT 1 / (pg_catalog.current_setting('pgoutbox.direct', true) IS NOT NULL)::integer";

/// The SQLSTATE with which [`REQUIRE_DIRECT_SQL`] fails. Nothing else in a login can cause it.
const DIVISION_BY_ZERO: &str = "22012";
/// The SQLSTATEs with which poolers reject the login. PgBouncer uses `08P01` for all its errors,
/// and RDS Proxy uses `0A000` for startup options. PostgreSQL itself has no reason to answer the
/// relay's login with either.
const POOLER_REJECTION_CODES: [&str; 2] = ["08P01", "0A000"];

/// Returns whether a login with [`DIRECT_OPTION`], or [`REQUIRE_DIRECT_SQL`], failed because of a
/// pooler.
pub fn is_caused_by_pooler(failure: &Failure) -> bool {
    failure
        .error_code()
        .is_some_and(|code| code == DIVISION_BY_ZERO || POOLER_REJECTION_CODES.contains(&code))
}

impl Settings {
    /// Explains a `failure` to connect if a pooler has caused it and the connection must be direct.
    /// Otherwise returns it unchanged.
    pub fn explain_if_pooler(&self, failure: Failure) -> Failure {
        if self.may_be_pooled || !is_caused_by_pooler(&failure) {
            return failure;
        }
        // The division by zero would only confuse the user, so it is not shown as the cause.
        let is_division_by_zero = failure.error_code() == Some(DIVISION_BY_ZERO);
        if is_division_by_zero {
            self.pooler_failure()
        } else {
            self.pooler_failure().cause(failure)
        }
    }

    /// Builds the failure which says that these settings lead to a pooler.
    pub fn pooler_failure(&self) -> Failure {
        let message = format!(
            "replication requires a direct connection, but `{self}` is a connection pooler"
        );
        Failure::fixable(message).fix(self.direct_connection_fix())
    }

    /// Returns instructions for bypassing the pooler. They are specific if the host name belongs to
    /// a known cloud service.
    fn direct_connection_fix(&self) -> String {
        let Self { host: Host::Tcp(host), user, .. } = self else {
            return GENERIC_POOLER_FIX.to_owned();
        };
        let (name, domain) = host.split_once('.').unwrap_or((host, ""));
        // Neon appends this suffix to the name of the direct endpoint.
        if let Some(endpoint) = name.strip_suffix("-pooler") {
            return format!("connect to the host `{endpoint}.{domain}`");
        }
        if domain == "pooler.supabase.com"
            && let Some((role, project)) = user.split_once('.')
        {
            return format!(
                "connect to the host `db.{project}.supabase.co` and port 5432 as the user `{role}`"
            );
        }
        // These services run the pooler on another port of the database's host.
        let same_host_domains = ["supabase.co", "postgres.database.azure.com", "psdb.cloud"];
        if same_host_domains.iter().any(|known| domain.ends_with(known)) {
            return "connect to port 5432".to_owned();
        }
        if domain.starts_with("proxy-") && domain.ends_with("rds.amazonaws.com") {
            return "connect directly to the database endpoint; to find it: `aws rds \
                    describe-db-instances`, or on Aurora `aws rds describe-db-clusters`"
                .to_owned();
        }
        GENERIC_POOLER_FIX.to_owned()
    }
}

const GENERIC_POOLER_FIX: &str = "connect directly to the PostgreSQL host and port; a pooler supports only \
                         polling (`mode: table` or `run --poll`), and a relay that has a slot needs the \
                         direct connection until it has switched to polling";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_names_the_direct_endpoint_of_a_known_pooler() {
        for (url, fix) in [
            (
                "postgres://u@ep-dry-sea-1-pooler.eu-west-2.aws.neon.tech/d",
                "the host `ep-dry-sea-1.eu-west-2.aws.neon.tech`",
            ),
            (
                "postgres://relay.abcd@aws-0-eu-west-1.pooler.supabase.com:6543/postgres",
                "the host `db.abcd.supabase.co` and port 5432 as the user `relay`",
            ),
            ("postgres://relay@db.abcd.supabase.co:6543/postgres", "port 5432"),
            ("postgres://relay@shop.postgres.database.azure.com:6432/d", "port 5432"),
            ("postgres://relay.x1@eu-west-1.pg.psdb.cloud:6432/d", "port 5432"),
            ("postgres://u@shop.proxy-x1.eu-west-1.rds.amazonaws.com/d", "the database endpoint"),
            ("postgres://u@db:6432/d", "the PostgreSQL host and port"),
            ("postgres:///d?host=/run/pgbouncer&user=u", "the PostgreSQL host and port"),
        ] {
            let refused = Failure::transient("refused").code("08P01");
            let password = None;
            let failure = Settings::parse(url, password).unwrap().explain_if_pooler(refused);
            assert!(failure.known_fix().unwrap().contains(fix), "{failure:?}");
        }
    }

    #[test]
    fn an_error_from_postgres_itself_is_unchanged() {
        let password = None;
        let settings = Settings::parse("postgres://u@h/d", password).unwrap();
        let failure = settings.explain_if_pooler(Failure::fixable("wrong password").code("28P01"));
        assert_eq!(failure.to_string(), "wrong password (28P01)");
    }
}
