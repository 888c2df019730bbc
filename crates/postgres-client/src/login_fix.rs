//! Words the fix for a login that the server has refused, for SQL and replication connections.

use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

use super::settings::{Host, Settings, SslMode};
use super::{HasSqlState as _, SqlState};

/// Adds a fix to a common login error that has none. `server` has the settings of the failed
/// attempt, including the password that it used.
pub(super) fn with_login_fix(failure: Failure, server: &Settings) -> Failure {
    if failure.known_fix().is_some() {
        failure
    } else if failure.is(SqlState::INVALID_AUTHORIZATION_SPECIFICATION) {
        // The file has the same name in every language of the server.
        let is_rejected_by_hba = failure.to_string().contains("pg_hba.conf");
        failure.fix(authorization_fix(server, is_rejected_by_hba))
    } else if failure.is(SqlState::INVALID_PASSWORD) {
        failure.fix(password_fix(server))
    } else if failure.is(SqlState::INVALID_CATALOG_NAME) {
        failure.fix(format!("check the database name `{}`", server.dbname))
    } else if lacks_connect_privilege(&failure) {
        let database = escape_identifier(&server.dbname);
        let role = escape_identifier(&server.user);
        failure.fix(format!("`GRANT CONNECT ON DATABASE {database} TO {role}`"))
    } else {
        failure
    }
}

/// A role without `REPLICATION` gets the same SQLSTATE. The server's detail tells them apart, and
/// names the privilege in every language.
fn lacks_connect_privilege(failure: &Failure) -> bool {
    failure.is(SqlState::INSUFFICIENT_PRIVILEGE) && failure.to_string().contains("CONNECT")
}

/// One SQLSTATE covers a missing role, `NOLOGIN`, and a rejection by `pg_hba.conf`, which is also
/// how a server demands TLS. The fix therefore lists them all.
fn authorization_fix(server: &Settings, is_rejected_by_hba: bool) -> String {
    let Settings { user, dbname, .. } = server;
    let role_fix = format!(
        "check that role `{user}` exists and has LOGIN; if it does, add a line for it and database \
         `{dbname}` to `pg_hba.conf`, then `SELECT pg_reload_conf()`"
    );
    // A Unix socket has no TLS, whatever the mode.
    let is_tcp = matches!(server.host, Host::Tcp(_));
    if is_rejected_by_hba && is_tcp && server.encryption.mode == SslMode::Disable {
        return format!(
            "the server may require TLS: change `sslmode=disable` to `sslmode=require` in the URL; \
             otherwise, {role_fix}"
        );
    }
    role_fix
}

fn password_fix(server: &Settings) -> String {
    let check_fix = format!("check the password of role `{}`", server.user);
    let password = server.password.as_ref();
    if password.is_some_and(|password| password.expose().ends_with(char::is_whitespace)) {
        return format!(
            "remove the whitespace at the end of the password, such as a space or a second line in \
             its file; otherwise, {check_fix}"
        );
    }
    check_fix
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Secret;

    use super::*;

    fn fix(url: &str, password: &str, code: &str) -> String {
        let server = Settings::parse(url, Some(&Secret::new(password))).unwrap();
        let failure = with_login_fix(Failure::fixable("no pg_hba.conf entry").code(code), &server);
        failure.known_fix().unwrap().to_owned()
    }

    #[test]
    fn disabled_tls_is_suspected_first_but_only_over_tcp() {
        let suspects_tls =
            |url| fix(url, "hush", "28000").starts_with("the server may require TLS");
        assert!(suspects_tls("host=a user=u sslmode=disable"));
        assert!(!suspects_tls("host=a user=u sslmode=prefer"));
        assert!(!suspects_tls("host=/tmp user=u sslmode=disable"));
    }

    #[test]
    fn a_role_without_login_is_not_blamed_on_tls() {
        let server = Settings::parse("host=a user=u sslmode=disable", None).unwrap();
        let failure = Failure::fixable("role \"u\" is not permitted to log in").code("28000");
        assert!(
            with_login_fix(failure, &server).known_fix().unwrap().starts_with("check that role")
        );
    }

    #[test]
    fn whitespace_at_the_end_of_a_rejected_password_is_pointed_out() {
        for password in ["hush ", "hush\n", "hush\r"] {
            let fix = fix("host=a user=u", password, "28P01");
            assert!(fix.starts_with("remove the whitespace") && !fix.contains("hush"), "{fix}");
        }
        assert_eq!(fix("host=a user=u", "hu sh", "28P01"), "check the password of role `u`");
    }
}
