//! Logs a replication connection in: sends the startup message, and authenticates with SCRAM, MD5
//! or a cleartext password (PostgreSQL manual, "Message Flow: Start-up"). A cleartext password is
//! sent only over TLS or a Unix socket.

use std::time::Duration;

use fallible_iterator::FallibleIterator;
use pgoutbox_postgres_client::pooler::DIRECT_OPTION;
use pgoutbox_postgres_client::tls::{self, Fallback};
use pgoutbox_postgres_client::{AuthMethod, Host, Settings};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::backend::{AuthenticationSaslBody, Message};
use postgres_protocol::message::frontend;
use tokio::time::Instant;
use tokio_postgres::config::ChannelBinding as Binding;

use super::{Connection, connection_failure, open, protocol_violation};

const ERROR_CONTEXT: &str = "log in for replication";

/// Overrides the role's and the database's settings that could change pgoutput's text, hide its
/// warnings or end the session.
const FIXED_SESSION_SETTINGS: [(&str, &str); 11] = [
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
    /// Logs in with `parameters`, which are the `application_name` and an optional
    /// `wal_sender_timeout`.
    ///
    /// A failed login may get one more attempt; see [`Fallback`].
    pub(super) fn log_in(
        &mut self,
        settings: &Settings,
        parameters: (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<(), Failure> {
        // `transport.fallback` is set if the TLS handshake has failed, and the transport was
        // reopened without TLS. This login is then the second and last attempt. If it fails
        // too, `failure_to_report` decides what to report of the two failures.
        if let Some(fallback) = self.transport.fallback.take() {
            let second_attempt = self.start_up(&fallback.settings, parameters, deadline);
            return second_attempt.map_err(|failure| fallback.failure_to_report(failure));
        }

        let Err(failure) = self.start_up(settings, parameters, deadline) else { return Ok(()) };
        let used_tls = self.transport.tls.is_some();
        let fallback = Fallback::after_login(settings, used_tls, failure)?;
        let second_attempt =
            open::open_without_fallback(&fallback.settings, deadline).and_then(|transport| {
                // `transport` is itself a `Result`, whose error is a failed TLS handshake.
                self.transport = transport?;
                self.inbound.clear();
                self.start_up(&fallback.settings, parameters, deadline)
            });
        second_attempt.map_err(|failure| fallback.failure_to_report(failure))
    }

    /// Makes one attempt to log in, and waits until the server is ready for a command.
    fn start_up(
        &mut self,
        settings: &Settings,
        (application_name, wal_sender_timeout): (&str, Option<Duration>),
        deadline: Instant,
    ) -> Result<(), Failure> {
        // The settings go into `options`, because Neon's proxy forwards only the startup parameters
        // listed below. The relay's settings come after the user's own options, because the
        // last value of a setting wins.
        let mut options = settings.options.clone().unwrap_or_default();
        // A pooler rejects or drops this custom setting, which is how the relay detects one.
        options.push_str(&format!(" {DIRECT_OPTION}"));
        for (name, value) in FIXED_SESSION_SETTINGS {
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
        self.send(ERROR_CONTEXT, |out| frontend::startup_message(parameters, out))?;
        self.authenticate(settings, deadline)?;
        self.read_until_ready(ERROR_CONTEXT, deadline).map(drop)
    }

    fn authenticate(&mut self, settings: &Settings, deadline: Instant) -> Result<(), Failure> {
        let is_confidential =
            self.transport.tls.is_some() || matches!(settings.host, Host::Unix(_));
        let requires_channel_binding = settings.encryption.channel_binding == Binding::Require;
        let allowed = settings.require_auth;
        match self.read_message(ERROR_CONTEXT, deadline)? {
            Message::AuthenticationSasl(body) => {
                allowed.check(AuthMethod::Scram)?;
                self.authenticate_with_scram(&body, settings, deadline)?;
            }
            _ if requires_channel_binding => return Err(channel_binding_unavailable()),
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

        match self.read_message(ERROR_CONTEXT, deadline)? {
            Message::AuthenticationOk => Ok(()),
            _ => Err(protocol_violation(ERROR_CONTEXT)),
        }
    }

    fn authenticate_with_scram(
        &mut self,
        body: &AuthenticationSaslBody,
        settings: &Settings,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let offered: Vec<&str> = body.mechanisms().collect().map_err(login_io_failure)?;
        let binding_mode = settings.encryption.channel_binding;
        // Channel binding ties the login to the hash of the server's certificate.
        let encrypted = self.transport.tls.as_ref();
        let certificate_hash =
            encrypted.and_then(|encrypted| tls::channel_binding_hash(encrypted.session()));
        let binding_data = if binding_mode == Binding::Disable { None } else { certificate_hash };
        let (mechanism, binding) = match binding_data {
            Some(hash) if offered.contains(&SCRAM_SHA_256_PLUS) => {
                (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash))
            }
            _ if binding_mode == Binding::Require => return Err(channel_binding_unavailable()),
            _ if !offered.contains(&SCRAM_SHA_256) => {
                return Err(Failure::fixable("the server does not offer SCRAM-SHA-256"));
            }
            // Declaring support for binding lets the server detect an attacker who removed its
            // offer of SCRAM-SHA-256-PLUS.
            Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        };

        let mut scram = ScramSha256::new(password(settings)?, binding);
        self.send(ERROR_CONTEXT, |out| {
            frontend::sasl_initial_response(mechanism, scram.message(), out)
        })?;
        let Message::AuthenticationSaslContinue(body) =
            self.read_message(ERROR_CONTEXT, deadline)?
        else {
            return Err(protocol_violation(ERROR_CONTEXT));
        };
        scram.update(body.data()).map_err(login_io_failure)?;
        self.send(ERROR_CONTEXT, |out| frontend::sasl_response(scram.message(), out))?;
        let Message::AuthenticationSaslFinal(body) = self.read_message(ERROR_CONTEXT, deadline)?
        else {
            return Err(protocol_violation(ERROR_CONTEXT));
        };
        // This verifies the server's proof that it knows the password.
        scram.finish(body.data()).map_err(login_io_failure)
    }

    fn send_password(&mut self, password: &[u8]) -> Result<(), Failure> {
        self.send(ERROR_CONTEXT, |out| frontend::password_message(password, out))
    }
}

fn password(settings: &Settings) -> Result<&[u8], Failure> {
    let password = settings.password.as_ref().map(|password| password.expose().as_bytes());
    password.ok_or_else(|| settings.missing_password_failure())
}

fn channel_binding_unavailable() -> Failure {
    let message = "the server does not offer channel binding, but `channel_binding` is `require`";
    Failure::fixable(message).fix("use TLS, and `scram-sha-256` for this role in pg_hba.conf")
}

fn login_io_failure(error: std::io::Error) -> Failure {
    connection_failure(ERROR_CONTEXT, error)
}
