//! Replaces the driver's session when a TLS file changes. The driver would reconnect with the old certificate forever.

use std::sync::Arc;
use std::time::Duration;

use scylla::client::caching_session::CachingSession;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, warn};

use super::connect;
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct RenewingSession {
    current: watch::Receiver<Arc<CachingSession>>,
    _task: JoinSet<()>,
}

impl RenewingSession {
    pub(super) async fn open(config: &CassandraConfig) -> Result<Self, Failure> {
        let loaded = tls_files(config);
        let mut task = JoinSet::new();
        let (sender, current) = watch::channel(open(config).await?);
        if !loaded.is_empty() {
            task.spawn(renew(config.clone(), loaded, sender));
        }
        Ok(Self { current, _task: task })
    }

    pub(super) fn current(&self) -> Arc<CachingSession> {
        Arc::clone(&self.current.borrow())
    }
}

async fn renew(
    config: CassandraConfig,
    mut loaded: Vec<Vec<u8>>,
    current: watch::Sender<Arc<CachingSession>>,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let files = tls_files(&config);
        if files == loaded {
            continue;
        }
        match open(&config).await {
            Ok(session) => {
                debug!("reconnected with the changed TLS files");
                current.send_replace(session);
                loaded = files;
            }
            Err(failure) => {
                warn!(%failure, fix = failure.known_fix(), "cannot use the changed TLS files");
            }
        }
    }
}

async fn open(config: &CassandraConfig) -> Result<Arc<CachingSession>, Failure> {
    Ok(Arc::new(CachingSession::from(Box::pin(connect::session(config)).await?, 64)))
}

/// Their contents. Connecting reports a file that cannot be read.
fn tls_files(config: &CassandraConfig) -> Vec<Vec<u8>> {
    let Some(tls) = &config.tls else { return Vec::new() };
    let identity = tls.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
    tls.ca_file.iter().chain(identity).map(|path| std::fs::read(path).unwrap_or_default()).collect()
}
