//! Several servers behind one connection string: which is tried next, and which will do.

use super::passfile;
use super::settings::{Host, Settings};
use super::target::SessionTarget;
use crate::failure::{Class, Failure};

impl Settings {
    /// Whether the server must first be asked for its role.
    pub fn is_choosy(&self) -> bool {
        self.target != SessionTarget::Any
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

/// The servers of one attempt to connect, always from the front.
#[derive(Debug)]
pub struct Servers {
    /// Each alone, the next one last.
    left: Vec<Settings>,
    failures: Vec<(String, Failure)>,
}

impl Servers {
    pub fn of(settings: &Settings) -> Self {
        let each = |target| {
            settings.servers().map(move |(host, port)| Settings {
                host: host.clone(),
                port,
                others: Vec::new(),
                target,
                encryption: match host {
                    Host::Tcp(_) => settings.encryption.clone(),
                    Host::Unix(_) => settings.encryption.none(),
                },
                ..settings.clone()
            })
        };
        let mut left: Vec<_> = match settings.target {
            SessionTarget::PreferStandby => {
                each(SessionTarget::Standby).chain(each(SessionTarget::Any)).collect()
            }
            target => each(target).collect(),
        };
        left.reverse();
        Self { left, failures: Vec::new() }
    }

    /// The next server to try; if there is none, why none would do.
    pub fn try_next(&mut self) -> Result<Settings, Failure> {
        let mut server = self.left.pop().ok_or_else(|| self.failure())?;
        if server.password.is_none() {
            server.password = passfile::password(&server);
        }
        Ok(server)
    }

    /// Notes why `server` will not do. As with libpq, what an operator must fix, such as a wrong password,
    /// ends the attempt: it is not hidden by the next server.
    pub fn pass_over(&mut self, server: &Settings, failure: Failure) -> Result<(), Failure> {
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
        // A standby is passed over without a code, so the primary's says what is the matter.
        let mut codes = self.failures.iter().filter_map(|(_, failure)| failure.peer_code());
        match (codes.next(), codes.next()) {
            (Some(code), None) => failure.code(code),
            _ => failure,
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
