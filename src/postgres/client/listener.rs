//! A session that hears NOTIFY.

use std::future::poll_fn;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_postgres::AsyncMessage;

use super::connect::late;
use super::login::log_in;
use super::password;
use super::pooler::{self, MARK, NEED_MARK};
use super::servers::Servers;
use super::session::SqlSession;
use super::settings::Settings;
use crate::primitives::failure::Failure;

/// A session that tells `heard` of each notification on `channel`. There is `None` behind a pooler, where the notifications
/// of one session may reach another client.
pub async fn listen(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    heard: Arc<Notify>,
) -> Result<Option<SqlSession>, Failure> {
    let settings = &password::renewed(settings).await?;
    let mut servers = Servers::of(settings);
    loop {
        let server = servers.try_next()?;
        match listen_on(&server, application_name, channel, Arc::clone(&heard)).await {
            Ok(session) => return Ok(session.map(|it| it.following(settings, &server))),
            Err(failure) => servers.pass_over(&server, failure)?,
        }
    }
}

async fn listen_on(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    heard: Arc<Notify>,
) -> Result<Option<SqlSession>, Failure> {
    let doing = format!("listening on `{settings}`");
    let listening = async {
        let (client, mut connection) = log_in(settings, application_name, MARK, &doing).await?;
        let session = SqlSession::start(client, async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(_) = message? {
                    heard.notify_one();
                }
            }
            Ok(())
        });
        session.check_role(&doing, settings).await?;
        let channel = escape_identifier(channel);
        let listen = format!("{NEED_MARK}; SET idle_session_timeout = 0; LISTEN {channel}");
        session.batch(&doing, &listen).await?;
        Ok(Some(session))
    };
    let done = timeout(settings.connect_timeout, listening).await;
    match done.unwrap_or_else(|_| Err(late(settings, &doing))) {
        Err(failure) if pooler::is_behind(&failure) => Ok(None),
        done => done,
    }
}
