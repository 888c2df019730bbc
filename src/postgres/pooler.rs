//! Poolers, which lend one session to several clients: replication needs a session of its own.

use super::settings::{Host, Settings};
use crate::failure::Failure;

/// A setting of nobody's, with which a direct session begins. A pooler refuses it or leaves it out.
pub const MARK: &str = "-c pgoutbox.direct=on";
/// Fails where the mark did not arrive, so that nothing after it in the same batch is run: a pooler would leave to other
/// clients what a session sets.
pub const NEED_MARK: &str = "\
SELECT 1 / (pg_catalog.current_setting('pgoutbox.direct', true) IS NOT NULL)::integer";

/// The code with which that fails, a division by zero: no login fails so.
const NO_MARK: &str = "22012";
/// PgBouncer refuses everything with the first, and RDS Proxy options with the second. A server itself has no reason to
/// answer our login so.
const REFUSALS: [&str; 2] = ["08P01", "0A000"];

/// Whether a login with the mark, or [`NEED_MARK`], failed because of a pooler.
pub fn is_behind(failure: &Failure) -> bool {
    failure.peer_code().is_some_and(|code| code == NO_MARK || REFUSALS.contains(&code))
}

impl Settings {
    /// A `failure` to connect for replication, explained if it comes from a pooler.
    pub fn explained(&self, failure: Failure) -> Failure {
        if self.may_be_pooled || !is_behind(&failure) {
            return failure;
        }
        // A division by zero tells nobody anything.
        let is_plain = failure.peer_code() == Some(NO_MARK);
        if is_plain { self.is_pooler() } else { self.is_pooler().cause(failure) }
    }

    pub fn is_pooler(&self) -> Failure {
        let message = format!(
            "replication requires a direct connection, but `{self}` is a connection pooler"
        );
        Failure::fixable(message).fix(self.way_around())
    }

    /// The server behind a pooler whose names are known.
    fn way_around(&self) -> String {
        let Self { host: Host::Tcp(host), user, .. } = self else { return ELSEWHERE.to_owned() };
        let (name, domain) = host.split_once('.').unwrap_or((host, ""));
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
        let has_both = ["supabase.co", "postgres.database.azure.com"];
        if has_both.iter().any(|known| domain.ends_with(known)) {
            return "connect to port 5432".to_owned();
        }
        if domain.starts_with("proxy-") && domain.ends_with("rds.amazonaws.com") {
            return "connect directly to the database endpoint; to find it: `aws rds \
                    describe-db-instances`, or on Aurora `aws rds describe-db-clusters`"
                .to_owned();
        }
        ELSEWHERE.to_owned()
    }
}

const ELSEWHERE: &str = "connect directly to the PostgreSQL host and port; a pooler supports only \
                         polling (`mode: table` or `run --poll`)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_poolers_have_a_known_way_around() {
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
            ("postgres://u@shop.proxy-x1.eu-west-1.rds.amazonaws.com/d", "the database endpoint"),
            ("postgres://u@db:6432/d", "the PostgreSQL host and port"),
            ("postgres:///d?host=/run/pgbouncer&user=u", "the PostgreSQL host and port"),
        ] {
            let refused = Failure::transient("refused").code("08P01");
            let failure = Settings::parse(url, None).unwrap().explained(refused);
            assert!(failure.known_fix().unwrap().contains(fix), "{failure:?}");
        }
    }

    #[test]
    fn what_a_server_says_stays() {
        let settings = Settings::parse("postgres://u@h/d", None).unwrap();
        let failure = settings.explained(Failure::fixable("wrong password").code("28P01"));
        assert_eq!(failure.to_string(), "wrong password (28P01)");
    }
}
