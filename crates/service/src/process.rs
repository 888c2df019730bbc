//! Runs the relay for `pgoutbox run`, and replaces it with a new one whenever the configuration is
//! reloaded.
//!
//! An operator requests a reload with SIGHUP or `POST /reload`. A reload is automatic after a
//! change of a file that the configuration references, or, on a standby instance, after a new
//! version in a schema registry. Only a requested reload applies edits of the configuration file.
//!
//! A reload is prepared in another task while the current relay runs: the configuration is read,
//! and the startup checks are run. Only then is the current relay drained and the next one started,
//! so an invalid configuration changes nothing. [`Reloads`] records the outcome.
//!
//! A *member* of a fleet is a child process of the fleet's supervisor. Its `http.listen` and
//! `http.tls` describe that parent's endpoint, which forwards requests to the member's own.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_admin::validate;
use pgoutbox_config::{
    Config, ConfigFile, FLEET_FILE, Secret, SourceMode, WatchedFile, require_free_stream,
};
use pgoutbox_net::otlp::SpanExport;
use pgoutbox_primitives::advice::{INIT, WAIT};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, info, warn};
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::instances::StoredToken;
use pgoutbox_relay::status::journal::Tone;
use pgoutbox_relay::{LastingState, Options, Relay, StopRequest, StopSignal};
use pgoutbox_sinks::start_sink;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::alert::Alerts;
use super::backend::AnyBackend;
use super::certificate::ServerCertificate;
use super::child_link::{self, ChildReport};
use super::http::{self, HttpServer};
use super::monitor::Monitor;
use super::signals::{ControlReceiver, ControlRequest};
use super::status::{FailingReceivers, ProblemTracker, ReloadCause, Reloads, Status};
use super::{instance_entry, standby_schemas};

/// How often to check the files that the configuration references, such as secrets, for changes.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long to wait before the next check if a changed file has led to a failed reload. The new
/// content may work later, as with a password that is rotated in the file before it is in the
/// database.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The parts of the process that report on the relay, and continue across reloads. What the relay
/// itself keeps is in the [`LastingState`].
pub struct Service {
    monitor: Monitor,
    alerts: Alerts,
    /// The task that describes this instance for the others.
    _instance_entry: JoinSet<()>,
    server: Option<HttpServer>,
    reloads: Reloads,
    /// The token of the HTTP endpoint that this process keeps in memory.
    pub process_token: Secret,
}

/// The relay of a reloaded configuration, which has passed its checks and is ready to take over.
struct PreparedRelay {
    relay: Relay<AnyBackend>,
    /// The listener for its HTTP endpoint. It is `None` if no endpoint is configured, or if the
    /// running relay's endpoint occupies the address.
    listener: Option<TcpListener>,
    /// The certificate of its HTTP endpoint, or `None` for plain HTTP.
    certificate: Option<Arc<ServerCertificate>>,
    file_digest: String,
}

/// Why a reload was refused.
struct Refusal {
    failure: Failure,
    /// The line of the configuration file that is at fault, if the parser named one.
    line: Option<u32>,
    file_digest: Option<String>,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self { failure, line: None, file_digest: None }
    }
}

/// The task that runs [`prepare_reload`].
type ReloadTask = JoinHandle<Result<PreparedRelay, Refusal>>;

impl Service {
    /// Starts the monitor, the alerts and the HTTP endpoint before `relay` runs, so that a halt at
    /// startup is reported too. `listener` is the endpoint's socket, if the caller has already
    /// bound one.
    #[boxed]
    pub async fn start(
        relay: &Relay<AnyBackend>,
        listener: Option<TcpListener>,
    ) -> Result<Self, Failure> {
        let config = &relay.config;
        let certificate = load_certificate(config)?;
        relay.begin_status(relay.lasting.started_at);
        let monitor = Monitor::start(relay);
        let reloads = Reloads::default();
        let process_token =
            sabotage::process_token().map_or_else(StoredToken::random_secret, Secret::new);
        let status = start_reporting(relay, &monitor, &reloads, certificate, &process_token);
        let mut alerts = Alerts::default();
        alerts.follow(&status).await;
        let instance_entry = instance_entry::spawn(status.clone());
        let listener =
            if config.member.is_some() { Some(listen_for_parent().await?) } else { listener };
        let server = start_endpoint(listener, config.http_listen, status, &alerts).await?;
        Ok(Self {
            monitor,
            alerts,
            _instance_entry: instance_entry,
            server,
            reloads,
            process_token,
        })
    }

    /// Runs `relay`, and its successor after each reload, until a stop is requested or a relay ends
    /// by itself. The monitor and the alerts keep their state from one relay to the next.
    pub async fn run(
        mut self,
        relay: Relay<AnyBackend>,
        control_requests: ControlReceiver,
    ) -> Result<(), Failure> {
        let outcome = self.run_relays(relay, control_requests).await;
        // Tell the other instances that this process is about to exit.
        self.monitor.leave_instances().await;
        outcome
    }

    #[boxed(?Send)]
    async fn run_relays(
        &mut self,
        mut relay: Relay<AnyBackend>,
        mut control_requests: ControlReceiver,
    ) -> Result<(), Failure> {
        loop {
            let config = relay.config.clone();
            let current_address = if self.server.is_some() { config.http_listen } else { None };
            let export = export_spans(&mut relay);
            let successor = Box::pin(run_until_stop_or_reload(
                relay,
                &config,
                current_address,
                &mut control_requests,
                &self.reloads,
            ))
            .await?;
            let Some(PreparedRelay { relay: next, listener, certificate, file_digest }) = successor
            else {
                // The process is exiting, so wait until the remaining OpenTelemetry spans are sent.
                // A reload does not wait for them, because a hanging collector
                // would delay the next relay.
                if let Some(export) = export {
                    export.wait_for_flush().await;
                }
                return Ok(());
            };

            relay = next;
            relay.begin_status(Timestamp::now());

            let config = &relay.config;
            self.monitor.switch_to(&relay);
            let status = start_reporting(
                &relay,
                &self.monitor,
                &self.reloads,
                certificate,
                &self.process_token,
            );
            self.alerts.follow(&status).await;
            self._instance_entry = instance_entry::spawn(status.clone());
            info!("configuration reloaded");

            match &self.server {
                Some(server) if config.http_listen == current_address => {
                    server.replace_status(status);
                }
                _ => {
                    if let Some(server) = self.server.take() {
                        server.stop().await;
                    }
                    let started =
                        start_endpoint(listener, config.http_listen, status, &self.alerts).await;
                    self.server = started.unwrap_or_else(|failure| {
                        error!(%failure, "continuing without the HTTP endpoint");
                        None
                    });
                }
            }
            // This comes last, so that the endpoint never shows an applied reload together with the
            // previous relay's state.
            relay.metrics.reloads_applied.inc();
            if reports_to_parent(config, &self.reloads) {
                child_link::report(&ChildReport::Applied(Box::new(ConfigFile::as_applied(config))));
            }
            self.reloads.record_applied(file_digest);
        }
    }
}

/// Loads the certificate of this process's endpoint. A member has none, because its parent
/// terminates TLS.
fn load_certificate(config: &Config) -> Result<Option<Arc<ServerCertificate>>, Failure> {
    ServerCertificate::load(config.http_tls.as_ref().filter(|_| config.member.is_none()))
}

/// Binds a member's endpoint to any free local port, and tells the parent which that is.
async fn listen_for_parent() -> Result<TcpListener, Failure> {
    let failure = |error| Failure::transient("cannot listen on a local port").cause(error);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(failure)?;
    child_link::report(&ChildReport::Listening(listener.local_addr().map_err(failure)?));
    Ok(listener)
}

/// Whether a parent must learn the outcome of the latest reload. An automatic one does not concern
/// it, because that keeps the text.
fn reports_to_parent(config: &Config, reloads: &Reloads) -> bool {
    config.member.is_some() && reloads.cause() == ReloadCause::Requested
}

/// Refuses a reload that would move a fleet's endpoint.
pub(super) fn endpoint_change_failure() -> Failure {
    Failure::configuration(format!(
        "a reload cannot change `http.listen` or `http.tls` in `{FLEET_FILE}`"
    ))
    .fix("restart pgoutbox, or undo that change")
}

/// Starts the export of the relay's OpenTelemetry spans, or returns `None` if it is not configured
/// or cannot start. A failure is only a warning, because a hosting platform may set unusable
/// `OTEL_*` variables without the user's knowledge.
fn export_spans(relay: &mut Relay<AnyBackend>) -> Option<SpanExport> {
    let (queue, export) = match SpanExport::start(&relay.config, &relay.metrics.spans) {
        Ok(Some(started)) => started,
        Ok(None) => return None,
        Err(failure) => {
            warn!(%failure, fix = failure.known_fix(), "spans are not exported");
            return None;
        }
    };
    info!("exporting spans over OTLP/HTTP");
    relay.spans = Some(queue);
    Some(export)
}

/// Logs the configuration's warnings, and assembles the status of `relay`.
fn start_reporting(
    relay: &Relay<AnyBackend>,
    monitor: &Monitor,
    reloads: &Reloads,
    certificate: Option<Arc<ServerCertificate>>,
    process_token: &Secret,
) -> Status {
    // Some warnings depend on the outbox tables' columns. No table has been read at this point, so
    // the list is empty.
    let known_columns = [];
    for finding in validate::warnings(&relay.config, &known_columns) {
        warn!(fix = finding.fix, "{}: {}", finding.subject, finding.message);
    }

    relay.lasting.journal.allow_payloads(relay.config.http_shows_payloads);
    Status {
        config: Arc::new(relay.config.clone()),
        process_started_at: relay.lasting.started_at,
        relay: relay.status(),
        monitor: monitor.reports(),
        metrics: Arc::clone(&relay.metrics),
        liveness: relay.liveness.clone(),
        alerts: Arc::default(),
        failing_receivers: FailingReceivers::default(),
        requests: relay.request_sender(),
        forwarder: relay.backend.request_forwarder(),
        instances: relay.lasting.instances.clone(),
        journal: relay.lasting.journal.clone(),
        problems: ProblemTracker::default(),
        reloads: reloads.clone(),
        certificate,
        process_token: process_token.clone(),
    }
}

/// Starts the HTTP endpoint on `listener`, or else binds the address `listen`. Returns `None` if
/// there is neither.
async fn start_endpoint(
    listener: Option<TcpListener>,
    listen: Option<SocketAddr>,
    status: Status,
    alerts: &Alerts,
) -> Result<Option<HttpServer>, Failure> {
    let listener = match (listener, listen) {
        (Some(listener), _) => listener,
        (None, Some(listen)) => http::bind(listen).await?,
        (None, None) => return Ok(None),
    };
    Ok(Some(HttpServer::start(listener, status, alerts.evaluations())))
}

/// Runs one relay, which was created from `config`, until it ends. Returns its successor if it was
/// drained for a reload. `current_address` is where the HTTP endpoint listens, if there is one.
async fn run_until_stop_or_reload(
    relay: Relay<AnyBackend>,
    config: &Config,
    current_address: Option<SocketAddr>,
    control_requests: &mut ControlReceiver,
    reloads: &Reloads,
) -> Result<Option<PreparedRelay>, Failure> {
    let metrics = Arc::clone(&relay.metrics);
    let lasting = Arc::clone(&relay.lasting);
    let _background_jobs =
        relay.backend.start_background_jobs(config, Arc::clone(&metrics), relay.status());
    let start_reload = || {
        let cause = reloads.begin_attempt();
        tokio::spawn(prepare_reload(cause, config.clone(), current_address, Arc::clone(&lasting)))
    };

    let status = relay.status();
    let schemas = Arc::clone(&relay.schemas);
    let (stop_requested, stop) = StopSignal::new();
    let mut relay = pin!(relay.run(stop));
    let mut pending_reload = None;
    let mut successor = None;
    let mut file_check_delay = FILE_CHECK_INTERVAL;
    let mut is_schema_poll_due = false;

    loop {
        let is_draining = stop_requested.borrow().is_some();
        let may_reload = pending_reload.is_none() && !is_draining;
        tokio::select! {
            biased;
            ended = &mut relay => return ended.map(|()| successor),
            Some(request) = control_requests.recv() => match request {
                ControlRequest::Stop => {
                    pending_reload = None;
                    successor = None;
                    stop_requested.send_replace(Some(StopRequest::ReleaseStream));
                }
                ControlRequest::Reload => {
                    reloads.request();
                }
            },
            // While this relay drains, a reload request stays pending for the next relay. It is
            // still needed, because the file may have been edited after it was read for that relay.
            () = reloads.wait_for_request(), if !is_draining => {
                discard_reload(&mut pending_reload);
                pending_reload = Some(start_reload());
            }
            () = wait_for_file_change(&config.watched_files, file_check_delay), if may_reload && !config.watched_files.is_empty() => {
                // The longer delay takes effect only if this reload fails, since a successful one
                // ends the loop.
                file_check_delay = RELOAD_RETRY_INTERVAL;
                pending_reload = Some(start_reload());
            }
            () = standby_schemas::wait_until_outdated(config, &status, &schemas, &mut is_schema_poll_due), if may_reload => {
                pending_reload = Some(start_reload());
            }
            outcome = wait_until_prepared(&mut pending_reload) => {
                pending_reload = None;
                match outcome {
                    Ok(ready) => {
                        info!("new configuration validated; draining in-flight events before \
                             applying it");
                        lasting.journal.log_activity(Tone::Plain, "new configuration validated");
                        stop_requested.send_replace(Some(stop_for_reload(config, &ready.relay.config)));
                        successor = Some(ready);
                    }
                    Err(Refusal { failure, line, file_digest }) => {
                        if reports_to_parent(config, reloads) {
                            child_link::report(&ChildReport::ReloadRefused);
                        }
                        reloads.record_refused(failure.clone(), line, file_digest);
                        metrics.reloads_refused.inc();
                        let fix = failure.known_fix().unwrap_or("");
                        warn!(%failure, fix, "the configuration was not reloaded; keeping the current one");
                        let text = format!("the configuration was not reloaded: {failure}");
                        lasting.journal.log_activity(Tone::Warning, text);
                    }
                }
            }
        }
    }
}

/// Decides whether a relay that stops for a reload keeps other instances from taking its stream. It
/// does so only if the `next` configuration uses the same slot or lease as the `running` one.
fn stop_for_reload(running: &Config, next: &Config) -> StopRequest {
    if running.source.shares_lease_with(&next.source) {
        StopRequest::KeepStream
    } else {
        StopRequest::ReleaseStream
    }
}

/// Parses the configuration again, which reads the files that it references, and prepares its
/// relay.
async fn prepare_reload(
    cause: ReloadCause,
    running: Config,
    current_address: Option<SocketAddr>,
    lasting: Arc<LastingState>,
) -> Result<PreparedRelay, Refusal> {
    let path = running.file.clone().unwrap_or_default();
    info!(file = %path.display(), "reloading the configuration");
    let file = match cause {
        ReloadCause::Requested => ConfigFile::reread(&running).map_err(Failure::from)?,
        // The file may have an unfinished edit, which nobody has asked to apply.
        ReloadCause::Automatic => ConfigFile::as_applied(&running),
    };

    // The command line's `--shard` still applies.
    let config = file.parse(running.shard_flag).map_err(|error| {
        // Line 0 means that the mistake is not at one position in the file.
        let line = (error.location.line > 0 && error.location.is_in_own_file())
            .then_some(error.location.line);
        Refusal { failure: error.into(), line, file_digest: Some(file.digest()) }
    })?;
    Box::pin(prepare_relay(config, file.digest(), &running, current_address, lasting))
        .await
        .map_err(|failure| Refusal { failure, line: None, file_digest: Some(file.digest()) })
}

/// Creates the relay for `config`, and runs the startup checks. It also binds the new HTTP address,
/// unless that overlaps `current_address`.
async fn prepare_relay(
    config: Config,
    file_digest: String,
    running: &Config,
    current_address: Option<SocketAddr>,
    lasting: Arc<LastingState>,
) -> Result<PreparedRelay, Failure> {
    // A file with several shards is refused unless one of them is selected.
    config.require_shard_index()?;
    config.require_sinks()?;
    let name = &running.name;
    if config.name != *name {
        let message = format!("a reload cannot change `name` from `{name}` to `{}`", config.name);
        let fix = "restart the relay; its name is used in metrics and database connections";
        return Err(Failure::configuration(message).fix(fix));
    }
    let moves_endpoint =
        config.http_listen != running.http_listen || config.http_tls != running.http_tls;
    if running.member.is_some() && moves_endpoint {
        return Err(endpoint_change_failure());
    }
    require_same_publication(running, &config)?;
    require_free_stream(running, &config)?;

    let certificate = load_certificate(&config)?;
    let backend = AnyBackend::new(&config, &lasting)?;
    let options = Options { is_reload: true, ..Options::default() };
    let mut next = Relay::new(config, backend, start_sink, lasting, options)?;
    next.check_reload(running).await?;

    let listener = match next.config.http_listen {
        Some(new) if current_address.is_none_or(|current| !addresses_overlap(new, current)) => {
            Some(http::bind(new).await?)
        }
        _ => None,
    };
    // Start the sinks while the current relay still delivers, because an unreachable one would
    // otherwise delay the switch.
    next.connect_early().await?;
    Ok(PreparedRelay { relay: next, listener, certificate, file_digest })
}

/// Fails if `next` would stream the running relay's slot through another publication.
///
/// PostgreSQL decodes each change with the catalog of its time, so a publication that is newer than
/// the slot's position halts the relay. The catalog does not say at which position one was created.
fn require_same_publication(running: &Config, next: &Config) -> Result<(), Failure> {
    let (Some(running), Some(next)) = (running.source.postgres(), next.source.postgres()) else {
        return Ok(());
    };
    let keeps_streaming = running.mode == SourceMode::Wal && next.mode == SourceMode::Wal;
    let keeps_slot = running.slot.is_some() && running.slot == next.slot;
    let (old, new) = (&running.publication, &next.publication);
    if !keeps_streaming || !keeps_slot || old == new {
        return Ok(());
    }

    let message = format!(
        "a reload cannot change `source.postgres.publication` from `{old}` to `{new}`, because the \
         slot may hold changes from before that publication was created"
    );
    Err(Failure::fixable(message).fix(format!(
        "set it back to `{old}`; or, to switch, run `{INIT} --url ADMIN` with `{new}` in the file, \
         then `{WAIT}` with `{old}` in it, and then restart pgoutbox with `{new}`; to undo an \
         earlier switch, only restart it"
    )))
}

/// Whether two addresses conflict, so that one can be bound only after the other is released.
fn addresses_overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && (one.ip() == other.ip() || has_wildcard)
}

/// Aborts the pending reload, if there is one. If it kept running, it could bind the HTTP address
/// that the next reload needs.
fn discard_reload(pending_reload: &mut Option<ReloadTask>) {
    if let Some(task) = pending_reload.take() {
        task.abort();
    }
}

/// Waits for the result of [`prepare_reload`], or forever if no reload is pending.
async fn wait_until_prepared(
    pending_reload: &mut Option<ReloadTask>,
) -> Result<PreparedRelay, Refusal> {
    match pending_reload {
        Some(task) => task.await.unwrap_or_else(|error| {
            Err(Failure::transient("cannot validate the new configuration").cause(error).into())
        }),
        None => std::future::pending().await,
    }
}

/// Waits for `delay`, and then until one of `files` differs from what it was when the configuration
/// was read.
async fn wait_for_file_change(files: &[WatchedFile], mut delay: Duration) {
    loop {
        sleep(delay).await;
        let files = files.to_vec();
        // The check runs on a blocking thread, because a file may be on a network file system that
        // hangs.
        let find = move || files.into_iter().find(WatchedFile::has_changed);
        if let Ok(Some(file)) = spawn_blocking(find).await {
            let file = file.path().display();
            info!(%file, "a file referenced by the configuration has changed");
            return;
        }
        delay = FILE_CHECK_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_discarded_reload_releases_its_resources() {
        let (resource, released) = tokio::sync::oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            let _resource = resource;
            std::future::pending::<Result<PreparedRelay, Refusal>>().await
        });

        discard_reload(&mut Some(task));
        let outcome = tokio::time::timeout(Duration::from_secs(5), released).await;
        assert!(outcome.is_ok(), "the reload is still running");
    }
}
