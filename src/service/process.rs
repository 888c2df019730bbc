//! One process's life: a relay, and after each reload of the configuration the next one.
//!
//! A reload is prepared while the relay runs: the file is read, and what a start needs is tried, on
//! another thread than the relay's. Only then is the relay drained and the next one begun, so a
//! configuration that is wrong changes nothing.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::alert::Alerts;
use super::backend::AnyBackend;
use super::certificate::ServerCertificate;
use super::http::{self, HttpServer};
use super::monitor::Monitor;
use super::signals::{Asked, SignalAsk};
use super::standby_schemas;
use super::status::{ProblemTracker, Status};
use crate::admin::validate;
use crate::config::{Config, InputFile};
use crate::net::otlp::SpanExport;
use crate::primitives::failure::Failure;
use crate::relay::report::journal::Tone;
use crate::relay::{Options, Relay, Stop};

/// Between two looks at the files that the configuration names.
const LOOK: Duration = Duration::from_secs(5);

/// The same after one has changed: what is new may not work yet (a password that is rotated in the file
/// before it is in the database).
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// What watches over a relay, and stays when the next one takes over.
pub struct Service {
    monitor: Monitor,
    alerts: Alerts,
    server: Option<HttpServer>,
}

/// A relay that takes over, and its HTTP endpoint's address where that was taken beforehand.
type Next = (Relay<AnyBackend>, Option<TcpListener>, Option<Arc<ServerCertificate>>);

impl Service {
    /// Watches over `relay` from before it runs: a halt at its start is seen too.
    pub async fn start(
        relay: &Relay<AnyBackend>,
        bound: Option<TcpListener>,
    ) -> Result<Self, Failure> {
        let config = &relay.config;
        let certificate = ServerCertificate::load(config.http_tls.as_ref())?;
        let monitor = Monitor::start(relay);
        let (status, alerts) = observe(relay, &monitor, certificate, None);
        let server = serve(bound, config.http_listen, status).await?;
        Ok(Self { monitor, alerts, server })
    }

    /// Runs `relay` and those that follow it until a stop is asked for. Each is watched over with what was seen of
    /// those before.
    pub async fn run(
        mut self,
        mut relay: Relay<AnyBackend>,
        mut asked: Asked,
    ) -> Result<(), Failure> {
        loop {
            let metrics = Arc::clone(&relay.metrics);
            let config = relay.config.clone();
            let listen = self.server.as_ref().and(config.http_listen);
            let previous = relay.status();
            let export = export_spans(&mut relay);
            let ended = Box::pin(run_one(relay, &config, listen, &mut asked)).await?;
            let Some((next, bound, certificate)) = ended else {
                // A reload does not wait: a hanging collector would delay the next relay.
                if let Some(export) = export {
                    export.flushed().await;
                }
                return Ok(());
            };
            relay = next;
            relay.inherit_outage(previous.borrow().clone());
            for (outcome, more) in [("applied", 1), ("refused", 0)] {
                let before = metrics.reloads.with_label_values(&[outcome]).get();
                relay.metrics.reloads.with_label_values(&[outcome]).inc_by(before + more);
            }
            let config = &relay.config;
            self.monitor.turn_to(&relay);
            let (status, alerts) = observe(&relay, &self.monitor, certificate, Some(&self.alerts));
            self.alerts = alerts;
            info!("configuration reloaded");
            match &self.server {
                Some(server) if config.http_listen == listen => server.show(status),
                _ => {
                    if let Some(server) = self.server.take() {
                        server.stop().await;
                    }
                    let served = serve(bound, config.http_listen, status).await;
                    self.server = served.unwrap_or_else(|failure| {
                        error!(%failure, "continuing without the HTTP endpoint");
                        None
                    });
                }
            }
        }
    }
}

/// Platforms inject `OTEL_*` variables, so an unusable one must not stop the relay.
fn export_spans(relay: &mut Relay<AnyBackend>) -> Option<SpanExport> {
    let started = SpanExport::start(&relay.config, &relay.metrics.spans);
    let started = started.inspect_err(
        |failure| warn!(%failure, fix = failure.known_fix(), "spans are not exported"),
    );
    let (queue, export) = started.ok()??;
    info!("exporting spans over OTLP/HTTP");
    relay.spans = Some(queue);
    Some(export)
}

/// The status of `relay`, and its alerts, which go on from those `before`.
fn observe(
    relay: &Relay<AnyBackend>,
    monitor: &Monitor,
    certificate: Option<Arc<ServerCertificate>>,
    before: Option<&Alerts>,
) -> (Status, Alerts) {
    for finding in validate::warnings(&relay.config, &[]) {
        warn!(fix = finding.fix, "{}: {}", finding.subject, finding.message);
    }
    relay.journal.allow_payloads(relay.config.http_payloads);
    let status = Status {
        config: Arc::new(relay.config.clone()),
        relay: relay.status(),
        slots: monitor.reports(),
        metrics: Arc::clone(&relay.metrics),
        liveness: relay.liveness.clone(),
        alerts: Arc::default(),
        desk: relay.desk(),
        journal: relay.journal.clone(),
        problems: ProblemTracker::default(),
        certificate,
    };
    let alerts = Alerts::start(&relay.config, status.clone(), before);
    (status, alerts)
}

/// Answers at `listen`, an address that may be `bound` already.
async fn serve(
    bound: Option<TcpListener>,
    listen: Option<SocketAddr>,
    status: Status,
) -> Result<Option<HttpServer>, Failure> {
    let bound = match (bound, listen) {
        (Some(bound), _) => bound,
        (None, Some(listen)) => http::bind(listen).await?,
        (None, None) => return Ok(None),
    };
    Ok(Some(HttpServer::start(bound, status)))
}

/// Runs one relay, made from `config`, until it ends: by itself, by a stop, or because the next is ready.
/// `listen` is where its HTTP endpoint answers.
async fn run_one(
    relay: Relay<AnyBackend>,
    config: &Config,
    listen: Option<SocketAddr>,
    asked: &mut Asked,
) -> Result<Option<Next>, Failure> {
    let metrics = Arc::clone(&relay.metrics);
    let journal = relay.journal.clone();
    let options = Options { is_reload: true, journal: journal.clone(), skip: relay.skip.clone() };
    let _tasks = relay.backend.start_tasks(config, Arc::clone(&metrics), relay.status());
    let prepare = || tokio::spawn(prepare(config.clone(), listen, options.clone()));
    let status = relay.status();
    let schemas = Arc::clone(&relay.schemas);
    let (ask, stop) = Stop::new();
    let mut relay = pin!(relay.run(stop));
    let mut trial = None;
    let mut next = None;
    let mut pause = LOOK;
    loop {
        let is_steady = trial.is_none() && !*ask.borrow();
        tokio::select! {
            biased;
            ended = &mut relay => return ended.map(|()| next),
            Some(ask_for) = asked.recv() => match ask_for {
                SignalAsk::Stop => {
                    (trial, next) = (None, None);
                    ask.send_replace(true);
                }
                SignalAsk::Reload if *ask.borrow() => {}
                SignalAsk::Reload => trial = Some(prepare()),
            },
            () = changed(&config.inputs, pause), if is_steady && !config.inputs.is_empty() => {
                pause = LOOK_AGAIN;
                trial = Some(prepare());
            }
            () = standby_schemas::outdated(config, &status, &schemas), if is_steady => trial = Some(prepare()),
            prepared = prepared(&mut trial) => {
                trial = None;
                match prepared {
                    Ok(ready) => {
                        info!("new configuration validated; draining in-flight events before \
                             applying it");
                        journal.note(Tone::Plain, "new configuration validated");
                        next = Some(ready);
                        ask.send_replace(true);
                    }
                    Err(failure) => {
                        metrics.reloads.with_label_values(&["refused"]).inc();
                        let fix = failure.known_fix().unwrap_or("");
                        warn!(%failure, fix, "the configuration was not reloaded; keeping the current one");
                        let text = format!("the configuration was not reloaded: {failure}");
                        journal.note(Tone::Warning, text);
                    }
                }
            }
        }
    }
}

/// Reads the configuration's file again and tries what it says, and takes the address of its HTTP endpoint.
async fn prepare(
    running: Config,
    listen: Option<SocketAddr>,
    options: Options,
) -> Result<Next, Failure> {
    let name = &running.name;
    let file = running.file.clone().unwrap_or_default();
    info!(file = %file.display(), "reloading the configuration");
    let config = Config::load(&file, running.shard_flag)?;
    config.require_shard_index()?;
    if config.name != *name {
        let message = format!("a reload cannot change `name` from `{name}` to `{}`", config.name);
        let fix = "restart the relay; its name is used in metrics and database connections";
        return Err(Failure::configuration(message).fix(fix));
    }
    let certificate = ServerCertificate::load(config.http_tls.as_ref())?;
    let backend = AnyBackend::new(&config)?;
    let mut next = Relay::new(config, backend, options)?;
    next.try_start(&running).await?;
    let bound = match next.config.http_listen {
        Some(new) if listen.is_none_or(|listen| !overlap(new, listen)) => {
            Some(http::bind(new).await?)
        }
        _ => None,
    };
    next.connect_early().await?;
    Ok((next, bound, certificate))
}

/// Whether one address is part of the other, and so is free only once the other's endpoint has gone.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && (one.ip() == other.ip() || is_any)
}

async fn prepared(trial: &mut Option<JoinHandle<Result<Next, Failure>>>) -> Result<Next, Failure> {
    match trial {
        Some(trial) => trial.await.unwrap_or_else(|error| {
            Err(Failure::transient("cannot validate the new configuration").cause(error))
        }),
        None => std::future::pending().await,
    }
}

/// Waits for `pause`, and then until one of `files` is not what it was when the configuration was read.
async fn changed(files: &[InputFile], mut pause: Duration) {
    loop {
        sleep(pause).await;
        let files = files.to_vec();
        // A file may be on a server that does not answer.
        let find = move || files.into_iter().find(InputFile::has_changed);
        if let Ok(Some(file)) = spawn_blocking(find).await {
            let file = file.path().display();
            info!(%file, "a file referenced by the configuration has changed");
            return;
        }
        pause = LOOK;
    }
}
