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
    match connect_and_listen(settings, application_name, channel, heard).await {
        Ok(session) => Ok(Some(session)),
        Err(failure) if pooler::is_behind(&failure) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Like [`listen`], but a pooler is a failure.
pub(super) async fn connect_and_listen(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    heard: Arc<Notify>,
) -> Result<SqlSession, Failure> {
    let settings = &password::renewed(settings).await?;
    let mut servers = Servers::of(settings);
    loop {
        let server = servers.try_next()?;
        match listen_on(&server, application_name, channel, Arc::clone(&heard)).await {
            Ok(session) => return Ok(session.following(settings, &server)),
            Err(failure) if pooler::is_behind(&failure) => return Err(failure),
            Err(failure) => servers.pass_over(&server, failure)?,
        }
    }
}

async fn listen_on(
    settings: &Settings,
    application_name: &str,
    channel: &str,
    heard: Arc<Notify>,
) -> Result<SqlSession, Failure> {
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
        Ok(session)
    };
    let done = timeout(settings.connect_timeout, listening).await;
    done.unwrap_or_else(|_| Err(late(settings, &doing)))
}
