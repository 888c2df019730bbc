//! Several servers behind one connection string: which is tried next, and which will do.

use super::history::LoginHistory;
use super::passfile;
use super::settings::{Host, Settings};
use super::target::SessionTarget;
use crate::config::PasswordSource;
use crate::primitives::failure::{Class, Failure};

/// SQLSTATE invalid_password.
const WRONG_PASSWORD: &str = "28P01";

impl Settings {
    /// Whether the server must first be asked for its role.
    pub fn is_choosy(&self) -> bool {
        self.target != SessionTarget::Any
    }

    /// Whether there are several servers, of which only the primary will do.
    pub fn follows_primary(&self) -> bool {
        !self.others.is_empty()
            && matches!(self.target, SessionTarget::Primary | SessionTarget::ReadWrite)
    }

    /// Each server but the one that was last connected to, on its own and in any role.
    pub fn other_servers(&self) -> Vec<Self> {
        let last = self.history.last_server();
        let others = self.servers().filter(|(host, port)| Some(((*host).clone(), *port)) != last);
        let alone = |(host, port)| Self {
            history: LoginHistory::default(),
            ..self.only(host, port, SessionTarget::Any)
        };
        others.filter(|_| self.follows_primary()).map(alone).collect()
    }

    fn only(&self, host: &Host, port: u16, target: SessionTarget) -> Self {
        let encryption = match host {
            Host::Tcp(_) => self.encryption.clone(),
            Host::Unix(_) => self.encryption.none(),
        };
        Self { host: host.clone(), port, others: Vec::new(), target, encryption, ..self.clone() }
    }

    /// Judges a server by its answer to `ROLE`. One that will not do now may do after a failover.
    pub fn accept(
        &self,
        is_standby: Option<&str>,
        only_reads: Option<&str>,
    ) -> Result<(), Failure> {
        let is_standby = is_standby == Some("true");
        if self.target.accepts(is_standby, only_reads == Some("on")) {
            return Ok(());
        }
        let role = if is_standby { "a standby" } else { "a primary" };
        let wanted = self.target.name();
        let message = format!("`{self}` is {role}, but `target_session_attrs` is `{wanted}`");
        Err(Failure::transient(message))
    }
}

/// The servers of one attempt to connect: the last known primary, and then the others in their order.
#[derive(Debug)]
pub struct Servers {
    /// Each alone, the next one last.
    left: Vec<Settings>,
    failures: Vec<(String, Failure)>,
    /// The name of the server of the last successful login.
    last_used: Option<String>,
}

impl Servers {
    pub fn of(settings: &Settings) -> Self {
        let each =
            |target| settings.servers().map(move |(host, port)| settings.only(host, port, target));
        let mut left: Vec<_> = match settings.target {
            SessionTarget::PreferStandby => {
                each(SessionTarget::Standby).chain(each(SessionTarget::Any)).collect()
            }
            target => each(target).collect(),
        };
        let last = settings.history.last_server().filter(|_| settings.follows_primary());
        left.sort_by_key(|server| Some((server.host.clone(), server.port)) != last);
        left.reverse();
        let name = |(host, port)| settings.only(&host, port, settings.target).to_string();
        let last_used = settings.history.last_server().map(name);
        Self { left, failures: Vec::new(), last_used }
    }

    pub fn has_next(&self) -> bool {
        !self.left.is_empty()
    }

    /// Records the login on `server`.
    pub fn accept(self, server: &Settings) {
        server.history.logged_in((server.host.clone(), server.port));
    }

    /// The next server to try; if there is none, why none would do.
    pub fn try_next(&mut self) -> Result<Settings, Failure> {
        let mut server = self.left.pop().ok_or_else(|| self.failure())?;
        server.password = server.iam_token().or(server.password);
        if server.password.is_none() {
            server.password = passfile::password(&server);
        }
        Ok(server)
    }

    /// Notes why `server` will not do. As with libpq, what an operator must fix, such as a wrong password,
    /// ends the attempt: it is not hidden by the next server.
    pub fn pass_over(&mut self, server: &Settings, failure: Failure) -> Result<(), Failure> {
        let can_change = server
            .password_source
            .as_ref()
            .is_some_and(|it| !matches!(it, PasswordSource::Fixed(_)));
        if failure.peer_code() == Some(WRONG_PASSWORD)
            && can_change
            && server.history.may_be_rotating()
        {
            return Err(Failure::transient("the password may be rotating").cause(failure));
        }
        if failure.class() != Class::Transient {
            return Err(failure);
        }
        self.failures.retain(|(name, _)| *name != server.to_string());
        self.failures.push((server.to_string(), failure));
        Ok(())
    }

    fn failure(&mut self) -> Failure {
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

    /// The SQLSTATE that stands for the whole attempt. Callers close their open connections if it reports a shutdown, so it must
    /// come from the server that has those connections, and not from a standby that is restarting.
    fn deciding_code(&self) -> Option<&str> {
        let of_last_used =
            self.failures.iter().find(|(name, _)| Some(name) == self.last_used.as_ref());
        if let Some((_, failure)) = of_last_used {
            return failure.peer_code();
        }
        // A standby is passed over without a code, so a single code is the primary's.
        let mut codes = self.failures.iter().filter_map(|(_, failure)| failure.peer_code());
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
        Servers::of(&Settings::parse(text, None).unwrap())
    }

    #[test]
    fn servers_are_tried_in_their_order_and_all_are_named() {
        let mut servers = servers("postgres://u@a:1,b:2/d");
        for name in ["a:1/d", "b:2/d"] {
            let server = servers.try_next().unwrap();
            assert_eq!(
                (server.to_string().as_str(), server.target),
                (name, SessionTarget::Primary)
            );
            servers.pass_over(&server, Failure::transient("away")).unwrap();
        }
        let failure = servers.try_next().unwrap_err().to_string();
        assert_eq!(failure, "no suitable server in the host list: `a:1/d`: away; `b:2/d`: away");
    }

    #[test]
    fn only_the_last_used_server_can_report_a_shutdown() {
        let settings = Settings::parse("postgres://u@a:1,b:2/d", None).unwrap();
        settings.history.logged_in((Host::Tcp("a".into()), 1));
        let stopping = Failure::transient("stopping").code("57P03");
        let full = Failure::transient("full").code("53300");
        let silent = Failure::transient("timed out");
        for (primary, standby) in [(&stopping, &stopping), (&stopping, &full), (&silent, &stopping)]
        {
            let mut servers = Servers::of(&settings);
            for failure in [primary, standby] {
                let server = servers.try_next().unwrap();
                servers.pass_over(&server, failure.clone()).unwrap();
            }
            assert_eq!(servers.try_next().unwrap_err().peer_code(), primary.peer_code());
        }
    }

    #[test]
    fn the_last_primary_is_tried_first() {
        let settings = Settings::parse("postgres://u@a:1,b:2,c:3/d", None).unwrap();
        settings.history.logged_in((Host::Tcp("b".into()), 2));
        let mut servers = Servers::of(&settings.clone());
        assert_eq!([(); 3].map(|()| servers.try_next().unwrap().port), [2, 1, 3]);
        assert_eq!(Vec::from_iter(settings.other_servers().iter().map(|it| it.port)), [1, 3]);
    }

    #[test]
    fn a_rejected_password_from_a_file_is_retried_once_it_has_worked() {
        let settings = Settings::parse("postgres://u@a/d", None).unwrap();
        let settings =
            Settings { password_source: Some(PasswordSource::File("f".into())), ..settings };
        let class = || {
            let rejected = Failure::fixable("wrong").code(WRONG_PASSWORD);
            Servers::of(&settings).pass_over(&settings, rejected).unwrap_err().class()
        };
        assert_eq!(class(), Class::Fixable);
        Servers::of(&settings).accept(&settings);
        assert_eq!(class(), Class::Transient);
    }

    #[test]
    fn any_server_will_do_where_no_standby_is_left() {
        let mut servers = servers("postgres://u@a:1,b:2/d?target_session_attrs=prefer-standby");
        let targets = [(); 4].map(|()| servers.try_next().unwrap().target);
        assert_eq!(
            targets,
            [
                SessionTarget::Standby,
                SessionTarget::Standby,
                SessionTarget::Any,
                SessionTarget::Any
            ]
        );
    }

    #[test]
    fn a_wrong_password_is_not_hidden_by_the_next_server() {
        let mut servers = servers("postgres://u@a,b/d");
        let server = servers.try_next().unwrap();
        servers.pass_over(&server, Failure::fixable("wrong password")).unwrap_err();
    }
}
