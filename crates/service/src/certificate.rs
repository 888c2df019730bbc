//! Provides the TLS certificate of the HTTP endpoint. The certificate and key files are read again
//! for each connection, so a rotation needs no reload. While the files are unusable, the last valid
//! certificate stays in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pgoutbox_config::HttpTls;
use pgoutbox_net::tls::server_config;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use rustls::ServerConfig;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsAcceptor;

#[derive(Debug)]
pub struct ServerCertificate {
    files: HttpTls,
    /// The last TLS configuration that could be loaded. It bridges the time in which the files are
    /// unusable, such as between the replacement of the certificate and that of the key.
    last_valid: Mutex<Arc<ServerConfig>>,
    /// Whether the last read failed, so that a series of failures is logged only once.
    is_failing: AtomicBool,
}

impl ServerCertificate {
    /// Reads the certificate and its key. Returns `None` if there are no `files`, which means plain
    /// HTTP.
    pub fn load(files: Option<&HttpTls>) -> Result<Option<Arc<Self>>, Failure> {
        let Some(files) = files.cloned() else { return Ok(None) };
        let last_valid = Mutex::new(server_config(&files)?);
        Ok(Some(Arc::new(Self { files, last_valid, is_failing: AtomicBool::new(false) })))
    }

    /// Reads the files again, and returns an acceptor with the newest valid certificate.
    pub(super) async fn acceptor(self: Arc<Self>) -> TlsAcceptor {
        let this = Arc::clone(&self);
        // `reread` updates `last_valid`. If its task fails, the previous certificate is still
        // there, so the error is ignored.
        drop(spawn_blocking(move || this.reread()).await);
        Arc::clone(&self.last_valid.lock()).into()
    }

    fn reread(&self) {
        let loaded = server_config(&self.files);
        let was_failing = self.is_failing.swap(loaded.is_err(), Ordering::Relaxed);
        match loaded {
            Ok(config) => *self.last_valid.lock() = config,
            Err(_) if was_failing => {}
            Err(failure) => {
                log::warn!(%failure, fix = failure.known_fix(), "keeping the previous certificate");
            }
        }
    }
}
