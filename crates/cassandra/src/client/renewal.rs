//! Holds the Cassandra client's driver session, and replaces it when a TLS file changes. The driver
//! would otherwise reconnect with the old certificate forever. If connecting with the new files
//! fails, the old session stays in use.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::CassandraConfig;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use scylla::client::caching_session::CachingSession;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connect;

const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CACHED_STATEMENTS: usize = 64;

#[derive(Debug)]
pub(super) struct RenewingSession {
    current: watch::Receiver<Arc<CachingSession>>,
    /// The task that watches the TLS files, if there are any. Dropping the set stops it.
    _task: JoinSet<()>,
}

impl RenewingSession {
    pub(super) async fn open(config: &CassandraConfig) -> Result<Self, Failure> {
        let loaded_contents = read_tls_files(config);
        let mut task = JoinSet::new();
        let (sender, current) = watch::channel(open(config).await?);
        if !loaded_contents.is_empty() {
            task.spawn(reconnect_on_change(config.clone(), loaded_contents, sender));
        }
        Ok(Self { current, _task: task })
    }

    pub(super) fn current(&self) -> Arc<CachingSession> {
        Arc::clone(&self.current.borrow())
    }
}

/// Opens a new session and sends it to `current` whenever the TLS files differ from
/// `loaded_contents`.
async fn reconnect_on_change(
    config: CassandraConfig,
    mut loaded_contents: Vec<Vec<u8>>,
    current: watch::Sender<Arc<CachingSession>>,
) {
    loop {
        sleep(FILE_CHECK_INTERVAL).await;
        let contents = read_tls_files(&config);
        if contents == loaded_contents {
            continue;
        }
        match open(&config).await {
            Ok(session) => {
                debug!("reconnected with the changed TLS files");
                current.send_replace(session);
                loaded_contents = contents;
            }
            Err(failure) => {
                warn!(%failure, fix = failure.known_fix(), "cannot use the changed TLS files");
            }
        }
    }
}

async fn open(config: &CassandraConfig) -> Result<Arc<CachingSession>, Failure> {
    let session = Box::pin(connect::open_session(config)).await?;
    Ok(Arc::new(CachingSession::from(session, MAX_CACHED_STATEMENTS)))
}

/// Returns the contents of the configured TLS files. An unreadable file counts as empty, because
/// the attempt to connect will report that error.
fn read_tls_files(config: &CassandraConfig) -> Vec<Vec<u8>> {
    let Some(tls) = &config.tls else { return Vec::new() };
    let identity = tls.identity.iter().flat_map(|(certificate, key)| [certificate, key]);
    tls.ca_file.iter().chain(identity).map(|path| std::fs::read(path).unwrap_or_default()).collect()
}
