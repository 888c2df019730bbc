//! Opens an SQL session on the first suitable server.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::login::log_in;
use super::parameters::Parameters;
use super::password;
use super::pooler::{MARK, NEED_MARK};
use super::servers::Servers;
use super::session::SqlSession;
use super::settings::Settings;
use crate::primitives::failure::Failure;

/// While a primary is wanted, a server that is silent for this long does not delay the next one any further.
const HEAD_START: Duration = Duration::from_secs(3);

/// Connects to the first server that will do, logs in and overrides inherited parameters, for each server within
/// `settings.connect_timeout`. A failure names the server, never the password.
pub async fn connect(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let renewed = &password::renewed(settings).await?;
    let mut servers = Servers::of(renewed);
    let mut attempts = FuturesUnordered::new();
    let mut refusal = None;
    loop {
        // A later server's refusal does not count while an earlier one may still answer.
        if let Some(failure) = refusal.take_if(|_| attempts.is_empty()) {
            return Err(failure);
        }
        if attempts.is_empty() || servers.has_next() {
            let server = servers.try_next()?;
            attempts.push(async move { (connect_to(&server, application_name).await, server) });
        }
        let ended = tokio::select! {
            ended = attempts.next() => ended,
            () = sleep(HEAD_START), if settings.follows_primary() && servers.has_next() => None,
        };
        match ended {
            Some((Ok(session), server)) => {
                servers.accept(&server);
                return Ok(session.following(settings, &server));
            }
            Some((Err(failure), server)) => {
                refusal = refusal.or(servers.pass_over(&server, failure).err());
            }
            None => {}
        }
    }
}

/// Looks for the primary. If that is another server now, the sessions on the previous one end.
pub(super) fn probe(settings: &Settings) -> BoxFuture<'_, ()> {
    Box::pin(async { drop(connect(settings, "pgoutbox probe").await) })
}

async fn connect_to(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let doing = format!("connecting to `{settings}`");
    let connected = async {
        let explained = |failure| settings.explained(failure);
        let options = if settings.may_be_pooled { "" } else { MARK };
        let logged_in = log_in(settings, application_name, options, &doing).await;
        let (client, connection) = logged_in.map_err(explained)?;
        let session = SqlSession::start(client, connection);
        session.check_role(&doing, settings).await?;
        let parameters = Parameters::of(&session, &doing).await.map_err(explained)?;
        if settings.may_be_pooled {
            return Ok(session.with_preamble(parameters.for_transaction()));
        }
        let pin = format!("{NEED_MARK}; {}", parameters.for_session());
        session.batch(&doing, &pin).await.map_err(explained)?;
        Ok(session)
    };
    let done = timeout(settings.connect_timeout, connected).await;
    done.unwrap_or_else(|_| Err(late(settings, &doing)))
}

/// The failure if it takes longer than it may.
pub(super) fn late(settings: &Settings, doing: &str) -> Failure {
    let seconds = settings.connect_timeout.as_secs();
    Failure::transient(format!("{doing}: no response within {seconds} s"))
}
