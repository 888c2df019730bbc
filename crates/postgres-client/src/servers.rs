//! Chooses among the servers of a connection string, for both SQL and replication connections.
//!
//! [`Servers`] yields them in the order in which to try them, and combines their failures. A server
//! is suitable if its role, primary or standby, matches `target_session_attrs`.

use pgoutbox_config::PasswordSource;
use pgoutbox_primitives::failure::{Failure, FailureClass};

use super::history::LoginHistory;
use super::login_fix::with_login_fix;
use super::passfile;
use super::required_role::RequiredRole;
use super::settings::{Host, Settings};

/// SQLSTATE invalid_password.
const WRONG_PASSWORD: &str = "28P01";

impl Settings {
    /// Returns whether `target_session_attrs` restricts the server's role, so that it must be
    /// queried after the login.
    pub fn needs_role_check(&self) -> bool {
        self.required_role != RequiredRole::Any
    }

    /// Returns whether there are several servers, of which only the primary is suitable.
    pub fn follows_primary(&self) -> bool {
        !self.other_hosts.is_empty()
            && matches!(self.required_role, RequiredRole::Primary | RequiredRole::ReadWrite)
    }

    /// Returns settings for connecting to each server except that of the last login, which is the
    /// last known primary. The result is empty unless [`Self::follows_primary`] holds.
    ///
    /// Each result accepts a server in any role. It has its own login history, so that a login to a
    /// standby is not mistaken for a failover.
    pub fn other_servers(&self) -> Vec<Self> {
        if !self.follows_primary() {
            return Vec::new();
        }
        let last = self.history.last_server();
        let others = self.servers().filter(|(host, port)| Some(((*host).clone(), *port)) != last);
        let separate_settings = |(host, port)| Self {
            history: LoginHistory::default(),
            ..self.for_single_server(host, port, RequiredRole::Any)
        };
        others.map(separate_settings).collect()
    }

    /// Returns a copy of the settings that names only this server. TLS is disabled for a Unix
    /// socket.
    fn for_single_server(&self, host: &Host, port: u16, required_role: RequiredRole) -> Self {
        let encryption = match host {
            Host::Tcp(_) => self.encryption.clone(),
            Host::Unix(_) => self.encryption.without_tls(),
        };
        Self {
            host: host.clone(),
            port,
            other_hosts: Vec::new(),
            required_role,
            encryption,
            ..self.clone()
        }
    }

    /// Fails unless the server matches `target_session_attrs`. The failure is transient, because a
    /// failover can change the role.
    ///
    /// The arguments are the server's `pg_is_in_recovery()` and `default_transaction_read_only`, as
    /// text.
    pub fn check_server_role(
        &self,
        is_standby: Option<&str>,
        is_read_only: Option<&str>,
    ) -> Result<(), Failure> {
        let is_standby = is_standby == Some("true");
        if self.required_role.accepts(is_standby, is_read_only == Some("on")) {
            return Ok(());
        }
        let role = if is_standby { "a standby" } else { "a primary" };
        let wanted = self.required_role.name();
        let message = format!("`{self}` is {role}, but `target_session_attrs` is `{wanted}`");
        Err(Failure::transient(message))
    }
}

/// The servers of one attempt to connect: the last known primary, and then the others in their
/// order.
#[derive(Debug)]
pub struct Servers {
    /// The settings of each untried server, in reverse order, so that `pop` yields the next one.
    untried: Vec<Settings>,
    /// The name and the latest failure of each server that was tried.
    failures: Vec<(String, Failure)>,
    /// The name of the server of the last successful login.
    last_used: Option<String>,
}

impl Servers {
    pub fn new(settings: &Settings) -> Self {
        let servers_with_role = |required_role| {
            settings
                .servers()
                .map(move |(host, port)| settings.for_single_server(host, port, required_role))
        };
        let mut untried: Vec<_> = match settings.required_role {
            RequiredRole::PreferStandby => servers_with_role(RequiredRole::Standby)
                .chain(servers_with_role(RequiredRole::Any))
                .collect(),
            required_role => servers_with_role(required_role).collect(),
        };

        if settings.follows_primary()
            && let Some(last_primary) = settings.history.last_server()
        {
            // The sort is stable and `false` comes first, so this only moves the last primary to
            // the front.
            untried.sort_by_key(|server| (server.host.clone(), server.port) != last_primary);
        }
        untried.reverse();

        let name = |(host, port)| {
            settings.for_single_server(&host, port, settings.required_role).to_string()
        };
        let last_used = settings.history.last_server().map(name);
        Self { untried, failures: Vec::new(), last_used }
    }

    pub fn has_next(&self) -> bool {
        !self.untried.is_empty()
    }

    /// Ends the search, and records in the shared history that the login on `server` has succeeded.
    pub fn record_success(self, server: &Settings) {
        server.history.record_login((server.host.clone(), server.port));
    }

    /// Returns the settings of the next server, with its password. If none is left, returns the
    /// combined failure of all servers.
    pub fn try_next(&mut self) -> Result<Settings, Failure> {
        let mut server = self.untried.pop().ok_or_else(|| self.combined_failure())?;
        server.password = server.iam_token().or(server.password);
        if server.password.is_none() {
            server.password = passfile::password(&server);
        }
        Ok(server)
    }

    /// Records that `server` has failed. Returns an error if the search must end: as in libpq, a
    /// failure that an operator must fix, such as a wrong password, is not hidden by trying the
    /// next server.
    pub fn record_failure(&mut self, server: &Settings, failure: Failure) -> Result<(), Failure> {
        // A password may be rejected briefly while it is rotated, so that failure is retried.
        let can_password_change = server
            .password_source
            .as_ref()
            .is_some_and(|source| !matches!(source, PasswordSource::Fixed(_)));
        if failure.error_code() == Some(WRONG_PASSWORD)
            && can_password_change
            && server.history.record_rejection_and_check_rotation()
        {
            return Err(Failure::transient("the password may be rotating").cause(failure));
        }

        if failure.class() != FailureClass::Transient {
            return Err(with_login_fix(failure, server));
        }
        self.failures.retain(|(name, _)| *name != server.to_string());
        self.failures.push((server.to_string(), failure));
        Ok(())
    }

    fn combined_failure(&mut self) -> Failure {
        if let [(_, failure)] = self.failures.as_slice() {
            return failure.clone();
        }
        let texts = self.failures.iter().map(|(name, failure)| format!("`{name}`: {failure}"));
        let texts = texts.collect::<Vec<_>>().join("; ");
        let failure = Failure::transient(format!("no suitable server in the host list: {texts}"));
        match self.deciding_code() {
            Some(code) => failure.code(code),
            None => failure,
        }
    }

    /// Chooses the SQLSTATE of the combined failure.
    ///
    /// Callers close their existing connections if that code reports a shutdown. It must therefore
    /// come from the server of the last login, which has those connections, and not from a
    /// standby that happens to be restarting.
    fn deciding_code(&self) -> Option<&str> {
        let of_last_used =
            self.failures.iter().find(|(name, _)| Some(name) == self.last_used.as_ref());
        if let Some((_, failure)) = of_last_used {
            return failure.error_code();
        }
        // Rejecting a standby for its role produces no SQLSTATE, so if there is just one code, it
        // is the primary's.
        let mut codes = self.failures.iter().filter_map(|(_, failure)| failure.error_code());
        match (codes.next(), codes.next()) {
            (Some(code), None) => Some(code),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(text: &str) -> Servers {
        Servers::new(&Settings::parse(text, /* password */ None).unwrap())
    }

    #[test]
    fn servers_are_tried_in_order_and_the_failure_names_them_all() {
        let mut servers = servers("postgres://u@a:1,b:2/d");
        // With several hosts, `target_session_attrs` defaults to `primary`.
        for name in ["a:1/d", "b:2/d"] {
            let server = servers.try_next().unwrap();
            assert_eq!(
                (server.to_string().as_str(), server.required_role),
                (name, RequiredRole::Primary)
            );
            servers.record_failure(&server, Failure::transient("away")).unwrap();
        }
        let failure = servers.try_next().unwrap_err().to_string();
        assert_eq!(failure, "no suitable server in the host list: `a:1/d`: away; `b:2/d`: away");
    }

    #[test]
    fn only_the_last_used_server_can_report_a_shutdown() {
        let settings = Settings::parse("postgres://u@a:1,b:2/d", /* password */ None).unwrap();
        settings.history.record_login((Host::Tcp("a".into()), 1));
        // 57P03 is the SQLSTATE of a shutdown, and 53300 that of too many connections. The server
        // `a` is the primary, and is tried first.
        let stopping = Failure::transient("stopping").code("57P03");
        let full = Failure::transient("full").code("53300");
        let silent = Failure::transient("timed out");
        for (primary, standby) in [(&stopping, &stopping), (&stopping, &full), (&silent, &stopping)]
        {
            let mut servers = Servers::new(&settings);
            for failure in [primary, standby] {
                let server = servers.try_next().unwrap();
                servers.record_failure(&server, failure.clone()).unwrap();
            }
            assert_eq!(servers.try_next().unwrap_err().error_code(), primary.error_code());
        }
    }

    #[test]
    fn the_last_primary_is_tried_first() {
        let settings = Settings::parse("postgres://u@a:1,b:2,c:3/d", /* password */ None).unwrap();
        settings.history.record_login((Host::Tcp("b".into()), 2));
        let mut servers = Servers::new(&settings.clone());
        let ports: [u16; 3] = std::array::from_fn(|_| servers.try_next().unwrap().port);
        assert_eq!(ports, [2, 1, 3]);
        assert_eq!(Vec::from_iter(settings.other_servers().iter().map(|it| it.port)), [1, 3]);
    }

    #[test]
    fn a_rejected_password_from_a_file_is_retried_once_it_has_worked() {
        let settings = Settings::parse("postgres://u@a/d", /* password */ None).unwrap();
        let settings =
            Settings { password_source: Some(PasswordSource::File("f".into())), ..settings };
        let class_of_rejection = || {
            let rejected = Failure::fixable("wrong").code(WRONG_PASSWORD);
            Servers::new(&settings).record_failure(&settings, rejected).unwrap_err().class()
        };
        assert_eq!(class_of_rejection(), FailureClass::Fixable);
        Servers::new(&settings).record_success(&settings);
        assert_eq!(class_of_rejection(), FailureClass::Transient);
    }

    #[test]
    fn prefer_standby_tries_all_servers_as_standbys_and_then_in_any_role() {
        let mut servers = servers("postgres://u@a:1,b:2/d?target_session_attrs=prefer-standby");
        let roles: [RequiredRole; 4] =
            std::array::from_fn(|_| servers.try_next().unwrap().required_role);
        assert_eq!(
            roles,
            [RequiredRole::Standby, RequiredRole::Standby, RequiredRole::Any, RequiredRole::Any]
        );
    }

    #[test]
    fn a_wrong_password_is_not_hidden_by_the_next_server() {
        let mut servers = servers("postgres://u@a,b/d");
        let server = servers.try_next().unwrap();
        servers.record_failure(&server, Failure::fixable("wrong password")).unwrap_err();
    }
}
