//! The endpoint's certificate. Each connection reads the files, so a rotation needs no reload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsAcceptor;

use crate::config::HttpTls;
use crate::net::tls::server_config;
use crate::primitives::failure::Failure;

#[derive(Debug)]
pub struct ServerCertificate {
    files: HttpTls,
    /// Serves while the files are unusable, such as between the replacement of the certificate and of the key.
    last_valid: Mutex<Arc<ServerConfig>>,
    is_failing: AtomicBool,
}

impl ServerCertificate {
    pub fn load(files: Option<&HttpTls>) -> Result<Option<Arc<Self>>, Failure> {
        let Some(files) = files.cloned() else { return Ok(None) };
        let last_valid = Mutex::new(server_config(&files)?);
        Ok(Some(Arc::new(Self { files, last_valid, is_failing: AtomicBool::new(false) })))
    }

    pub(super) async fn acceptor(self: Arc<Self>) -> TlsAcceptor {
        let this = Arc::clone(&self);
        drop(spawn_blocking(move || this.reread()).await);
        Arc::clone(&self.last_valid.lock()).into()
    }

    fn reread(&self) {
        let read = server_config(&self.files);
        let was_failing = self.is_failing.swap(read.is_err(), Ordering::Relaxed);
        match read {
            Ok(config) => *self.last_valid.lock() = config,
            Err(_) if was_failing => {}
            Err(failure) => {
                tracing::warn!(%failure, fix = failure.known_fix(), "keeping the previous certificate");
            }
        }
    }
}
