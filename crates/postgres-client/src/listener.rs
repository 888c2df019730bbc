//! Opens an SQL session that runs `LISTEN`, so that a `NOTIFY` can wake the poller before its next
//! interval.

use std::future::poll_fn;
use std::sync::Arc;

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_postgres::AsyncMessage;

use super::connect::connect_timeout_failure;
use super::login::log_in;
use super::password;
use super::pooler::{self, DIRECT_OPTION, REQUIRE_DIRECT_SQL};
use super::servers::Servers;
use super::session::SqlSession;
use super::settings::Settings;

/// Listens on `channel` on the first suitable server, and signals `notified` for each notification
/// until the returned session is dropped. Returns `None` behind a connection pooler, where the
/// notifications could reach another client.
#[boxed]
pub async fn listen(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    notified: Arc<Notify>,
) -> Result<Option<SqlSession>, Failure> {
    let settings = &password::with_current_password(settings).await?;
    let mut servers = Servers::new(settings);
    loop {
        let server = servers.try_next()?;
        match listen_on(&server, application_name, channel, Arc::clone(&notified)).await {
            Ok(session) => {
                return Ok(session.map(|session| session.close_on_failover(settings, &server)));
            }
            Err(failure) => servers.record_failure(&server, failure)?,
        }
    }
}

/// Does the work of [`listen`] on the single server that `settings` name.
async fn listen_on(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    notified: Arc<Notify>,
) -> Result<Option<SqlSession>, Failure> {
    let doing = format!("listening on `{settings}`");
    let listening = async {
        let (client, mut connection, _process_id) =
            log_in(settings, application_name, DIRECT_OPTION, &doing).await?;
        let session = SqlSession::start(client, async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(_) = message? {
                    notified.notify_one();
                }
            }
            Ok(())
        });

        session.check_server_role(&doing, settings).await?;
        let channel = escape_identifier(channel);
        // `REQUIRE_DIRECT_SQL` fails unless the login's `DIRECT_OPTION` has reached the server,
        // which a pooler prevents. After `LISTEN`, the session only waits, so it must have no idle
        // timeout.
        let listen =
            format!("{REQUIRE_DIRECT_SQL}; SET idle_session_timeout = 0; LISTEN {channel}");
        session.batch(&doing, &listen).await?;
        Ok(Some(session))
    };

    let result = timeout(settings.connect_timeout, listening).await;
    match result.unwrap_or_else(|_| Err(connect_timeout_failure(settings, &doing))) {
        Err(failure) if pooler::is_caused_by_pooler(&failure) => Ok(None),
        result => result,
    }
}
