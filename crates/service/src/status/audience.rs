//! Decides who is an operator, by the token that a client presents.
//!
//! If `http.token` is configured, it is the only valid token. Otherwise there are two. The
//! [stored one](pgoutbox_relay::instances::StoredToken) is for commands, which read it from the
//! database. The process also keeps one in memory, which a trial prints, because it may have no
//! database to store it in.

use pgoutbox_primitives::advice::STATUS;

use super::Status;

/// Who receives a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// A client with the relay's token, who may see and do everything.
    Operator,
    /// Any other client, who changes nothing and sees no text from a row.
    Public,
}

impl Status {
    pub fn audience_with(&self, presented_token: Option<&str>) -> Audience {
        let Some(presented) = presented_token else { return Audience::Public };
        let is_valid = match &self.config.http_token {
            Some(configured) => configured.constant_time_eq(presented),
            None => {
                let stored = self.instances.stored_token();
                self.process_token.constant_time_eq(presented)
                    || stored.is_some_and(|it| it.secret.constant_time_eq(presented))
            }
        };
        if is_valid { Audience::Operator } else { Audience::Public }
    }

    /// Tells a client how to get the token.
    pub fn token_fix(&self) -> String {
        let config = &self.config;
        if config.file.is_none() {
            "use the link that the trial has printed, which has the token".to_owned()
        } else if config.http_token.is_some() || config.source.has_stored_state() {
            format!("use the link that `{STATUS} --link` prints, which has the token")
        } else {
            "set `http.token`, because a relay without `slot` cannot store a token".to_owned()
        }
    }
}
