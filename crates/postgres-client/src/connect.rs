//! Opens an SQL session on the first server of a connection string that matches
//! `target_session_attrs`.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use tokio::time::{sleep, timeout};

use super::login::log_in;
use super::parameters::Parameters;
use super::password;
use super::pooler::{DIRECT_OPTION, REQUIRE_DIRECT_SQL};
use super::servers::Servers;
use super::session::SqlSession;
use super::settings::Settings;

/// During the search for the primary, how long a server may take before the next one is tried in
/// parallel.
const PARALLEL_ATTEMPT_DELAY: Duration = Duration::from_secs(3);

/// Connects and logs in to the first suitable server. Each server gets `settings.connect_timeout`.
/// A failure names the server, but never the password.
#[boxed]
pub async fn connect(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let with_password = &password::with_current_password(settings).await?;
    let mut servers = Servers::new(with_password);
    let mut attempts = FuturesUnordered::new();
    // A failure that ends the search, such as a wrong password. It is held back while another
    // attempt may still succeed.
    let mut fatal_failure: Option<Failure> = None;
    loop {
        if attempts.is_empty()
            && let Some(failure) = fatal_failure.take()
        {
            return Err(failure);
        }
        // Start an attempt on the next server. If all servers have been tried and some attempts are
        // still running, only wait for those. Once all have failed, `try_next` returns their
        // combined failure.
        if attempts.is_empty() || servers.has_next() {
            let server = servers.try_next()?;
            attempts.push(async move { (connect_to(&server, application_name).await, server) });
        }

        let finished_attempt = tokio::select! {
            finished_attempt = attempts.next() => finished_attempt,
            () = sleep(PARALLEL_ATTEMPT_DELAY), if settings.follows_primary() && servers.has_next() => None,
        };
        match finished_attempt {
            Some((Ok(session), server)) => {
                servers.record_success(&server);
                return Ok(session.close_on_failover(settings, &server));
            }
            Some((Err(failure), server)) => {
                if let Err(fatal) = servers.record_failure(&server, failure) {
                    fatal_failure.get_or_insert(fatal);
                }
            }
            // The running attempts are slow, so the next iteration starts another.
            None => {}
        }
    }
}

/// Logs in once to find the current primary. If that is a different server now, the login closes
/// all SQL sessions that these settings have opened on the previous one.
pub(super) fn find_primary(settings: &Settings) -> BoxFuture<'_, ()> {
    Box::pin(async { drop(connect(settings, "pgoutbox probe").await) })
}

/// Opens a session on the single server that `settings` name.
async fn connect_to(settings: &Settings, application_name: &str) -> Result<SqlSession, Failure> {
    let doing = format!("connecting to `{settings}`");
    let connected = async {
        let explain_pooler = |failure| settings.explain_if_pooler(failure);
        // Where a pooler is not allowed, the login passes `DIRECT_OPTION`, which a pooler rejects
        // or does not forward. `REQUIRE_DIRECT_SQL` below fails unless it has reached the server.
        let options = if settings.may_be_pooled { "" } else { DIRECT_OPTION };
        let logged_in = log_in(settings, application_name, options, &doing).await;
        let (client, connection, announced_process_id) = logged_in.map_err(explain_pooler)?;
        let session = SqlSession::start(client, connection);
        session.check_server_role(&doing, settings).await?;

        let parameters = Parameters::detect(&session, &doing).await.map_err(explain_pooler)?;
        if !settings.may_be_pooled {
            let setup_sql = format!("{REQUIRE_DIRECT_SQL}; {}", parameters.session_sql());
            session.batch(&doing, &setup_sql).await.map_err(explain_pooler)?;
            return Ok(session.into_dedicated());
        }
        if !parameters.is_from_process(announced_process_id) {
            // A pooler does not preserve session parameters, so each transaction begins by setting
            // them.
            return Ok(session.with_preamble(parameters.transaction_sql()));
        }
        session.batch(&doing, &parameters.session_sql()).await?;
        // Pgpool-II gives each client its own server sessions, but could send a lone `SELECT` to a
        // standby. A short preamble keeps every transaction on the primary.
        Ok(session.into_dedicated().with_preamble(parameters.transaction_mode_sql()))
    };

    let done = timeout(settings.connect_timeout, connected).await;
    done.unwrap_or_else(|_| Err(connect_timeout_failure(settings, &doing)))
}

pub(super) fn connect_timeout_failure(settings: &Settings, doing: &str) -> Failure {
    let seconds = settings.connect_timeout.as_secs();
    Failure::transient(format!("{doing}: no response within {seconds} s"))
}
