//! Logs a replication connection in: sends the startup message, and authenticates with SCRAM, MD5 or a cleartext password
//! (PostgreSQL manual, "Message Flow: Start-up"). A cleartext password is sent only over TLS or a Unix socket.

use std::time::Duration;

use fallible_iterator::FallibleIterator;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::backend::{AuthenticationSaslBody, Message};
use postgres_protocol::message::frontend;
use tokio::time::Instant;
use tokio_postgres::config::ChannelBinding as Binding;

use super::{Connection, lost, open, unexpected};
use crate::postgres::client::pooler::MARK;
use crate::postgres::client::tls::{self, Fallback};
use crate::postgres::client::{AuthMethod, Host, Settings};
use crate::primitives::failure::Failure;

const DOING: &str = "log in for replication";

/// Overrides the role's and the database's settings that could change pgoutput's text, hide its warnings or end the session.
const PINNED: [(&str, &str); 11] = [
    ("datestyle", "ISO"),
    ("intervalstyle", "postgres"),
    ("extra_float_digits", "1"),
    ("bytea_output", "hex"),
    ("timezone", "UTC"),
    ("search_path", ""),
    ("client_min_messages", "warning"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
];

impl Connection {
    /// Logs in with `parameters`, which are the `application_name` and an optional `wal_sender_timeout`.
    ///
    /// Under `sslmode=prefer` and `allow`, a failed login may get a *fallback*: one more attempt on a new transport, with
    /// TLS switched off or on.
    pub(super) fn log_in(
        &mut self,
        settings: &Settings,
        parameters: (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<(), Failure> {
        // After a failed TLS handshake, this transport is already the fallback.
        if let Some(fallback) = self.transport.fallback.take() {
            let second_attempt = self.start_up(&fallback.settings, parameters, deadline);
            return second_attempt.map_err(|failure| fallback.failure(failure));
        }

        let Err(failure) = self.start_up(settings, parameters, deadline) else { return Ok(()) };
        let fallback = Fallback::after_login(settings, self.transport.tls.is_some(), failure)?;
        let second_attempt = open::attempt(&fallback.settings, deadline).and_then(|transport| {
            self.transport = transport?;
            self.inbound.clear();
            self.start_up(&fallback.settings, parameters, deadline)
        });
        second_attempt.map_err(|failure| fallback.failure(failure))
    }

    /// Makes one attempt to log in, and waits until the server is ready for a command.
    fn start_up(
        &mut self,
        settings: &Settings,
        (application_name, wal_sender_timeout): (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<(), Failure> {
        // The settings go into `options`, because Neon's proxy forwards only the startup parameters listed below. They
        // follow the user's own options, because the last value of a setting wins.
        let mut options = settings.options.clone().unwrap_or_default();
        // A pooler rejects or drops this custom setting, which is how the relay detects one.
        options.push_str(&format!(" {MARK}"));
        for (name, value) in PINNED {
            options.push_str(&format!(" -c {name}={value}"));
        }
        if let Some(timeout) = wal_sender_timeout {
            options.push_str(&format!(" -c wal_sender_timeout={}ms", timeout.as_millis()));
        }

        let parameters = [
            ("user", settings.user.as_str()),
            ("database", settings.dbname.as_str()),
            ("replication", "database"),
            ("application_name", application_name),
            ("client_encoding", "UTF8"),
            ("options", &options),
        ];
        self.send(DOING, |out| frontend::startup_message(parameters, out))?;
        self.authenticate(settings, deadline)?;
        self.until_ready(DOING, deadline).map(drop)
    }

    fn authenticate(&mut self, settings: &Settings, deadline: Instant) -> Result<(), Failure> {
        let is_confidential =
            self.transport.tls.is_some() || matches!(settings.host, Host::Unix(_));
        let requires_channel_binding = settings.encryption.channel_binding == Binding::Require;
        let allowed = settings.require_auth;
        match self.answer(DOING, deadline)? {
            Message::AuthenticationSasl(body) => {
                allowed.check(AuthMethod::Scram)?;
                self.scram(&body, settings, deadline)?;
            }
            _ if requires_channel_binding => return Err(unbound()),
            Message::AuthenticationOk => return allowed.check(AuthMethod::None),
            Message::AuthenticationMd5Password(body) => {
                allowed.check(AuthMethod::Md5)?;
                let password = password(settings)?;
                let hash = md5_hash(settings.user.as_bytes(), password, body.salt());
                self.send_password(hash.as_bytes())?;
            }
            Message::AuthenticationCleartextPassword if is_confidential => {
                allowed.check(AuthMethod::Password)?;
                self.send_password(password(settings)?)?;
            }
            Message::AuthenticationCleartextPassword => {
                return Err(Failure::fixable("the server requests the password in clear text")
                    .fix("use `sslmode=require` or stricter, or SCRAM in pg_hba.conf"));
            }
            _ => {
                return Err(Failure::fixable(
                    "the server requests an unsupported authentication method",
                )
                .fix("use `scram-sha-256` for this role in pg_hba.conf"));
            }
        }

        match self.answer(DOING, deadline)? {
            Message::AuthenticationOk => Ok(()),
            _ => Err(unexpected(DOING)),
        }
    }

    fn scram(
        &mut self,
        body: &AuthenticationSaslBody,
        settings: &Settings,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let offered: Vec<&str> = body.mechanisms().collect().map_err(broken)?;
        let binding_mode = settings.encryption.channel_binding;
        // Channel binding ties the login to the hash of the server's certificate.
        let encrypted = self.transport.tls.as_ref();
        let certificate_hash = encrypted.and_then(|encrypted| tls::end_point(encrypted.session()));
        let binding_data = if binding_mode == Binding::Disable { None } else { certificate_hash };
        let (mechanism, binding) = match binding_data {
            Some(hash) if offered.contains(&SCRAM_SHA_256_PLUS) => {
                (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash))
            }
            _ if binding_mode == Binding::Require => return Err(unbound()),
            _ if !offered.contains(&SCRAM_SHA_256) => {
                return Err(Failure::fixable("the server does not offer SCRAM-SHA-256"));
            }
            // Declaring support for binding lets the server detect an attacker who removed its offer of SCRAM-SHA-256-PLUS.
            Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        };

        let mut scram = ScramSha256::new(password(settings)?, binding);
        self.send(DOING, |out| frontend::sasl_initial_response(mechanism, scram.message(), out))?;
        let Message::AuthenticationSaslContinue(body) = self.answer(DOING, deadline)? else {
            return Err(unexpected(DOING));
        };
        scram.update(body.data()).map_err(broken)?;
        self.send(DOING, |out| frontend::sasl_response(scram.message(), out))?;
        let Message::AuthenticationSaslFinal(body) = self.answer(DOING, deadline)? else {
            return Err(unexpected(DOING));
        };
        // This verifies the server's proof that it knows the password.
        scram.finish(body.data()).map_err(broken)
    }

    fn send_password(&mut self, password: &[u8]) -> Result<(), Failure> {
        self.send(DOING, |out| frontend::password_message(password, out))
    }
}

fn password(settings: &Settings) -> Result<&[u8], Failure> {
    let password = settings.password.as_ref().map(|password| password.expose().as_bytes());
    password.ok_or_else(|| settings.lacks_password())
}

fn unbound() -> Failure {
    let message = "the server does not offer channel binding, but `channel_binding` is `require`";
    Failure::fixable(message).fix("use TLS, and `scram-sha-256` for this role in pg_hba.conf")
}

fn broken(error: std::io::Error) -> Failure {
    lost(DOING, error)
}
