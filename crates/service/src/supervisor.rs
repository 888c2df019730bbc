//! Runs `pgoutbox run -c DIRECTORY`, which has one child process for each relay's file.
//!
//! This is the *fleet's supervisor*, a parent process that delivers no event and stores nothing. It
//! is unrelated to the *relay's supervisor* in `relay::supervisor`, which is the loop that runs one
//! relay's sessions, and of which each child has its own.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `plan` | Makes every decision. This file is its driver, which never waits for a child |
//! | `directory` | Reads the files |
//! | `child`, `child_log` | Run one process, and pass on its reports and its log |
//! | `probes` | Ask whether children are alive, and whether relays have been dropped |
//! | `problems` | Words what is wrong, for the status and the alerts |

mod plan;
mod problems;
mod directory;
mod probes;
mod child_log;
mod child;

use std::collections::BTreeMap;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;

use pgoutbox_net::http_client::LoopbackClient;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{error, info, warn};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use self::child::{ChildEvent, ChildProcess};
use self::directory::{DirectoryScan, FleetFile, RelayText};
use self::plan::{DirectoryRefusal, FleetAction, FleetPlan, Revision};
use super::alert::FleetAlerts;
use super::fleet_status::{FleetHandle, FleetRequest, FleetView, MemberView, ScanStatus};
use super::http::{self, fleet::FleetServer};
use super::signals::{self, ControlReceiver, ControlRequest, SecondStop};

/// The capacity of the channels to the driver. A sender waits while its channel is full.
const CHANNEL_CAPACITY: usize = 64;

/// Runs the relays in `directory`, which is absolute, until a stop is requested. With `watches`,
/// changes of the files are applied without a reload.
#[boxed]
pub async fn run(directory: PathBuf, watches: bool) -> Result<(), Failure> {
    let scan = DirectoryScan::read(&directory, /* running */ None);
    let DirectoryScan { fleet_file, files, memory_warning } =
        scan.map_err(|refusal| refusal.failure)?;
    let listener = match fleet_file.config.http_listen {
        Some(listen) => Some(http::bind(listen).await?),
        None => None,
    };
    let (control_sender, control_requests) = signals::channel();
    signals::listen(control_sender, /* has_config_file */ true, SecondStop::Forward)?;
    child::raise_descriptor_limit();

    let version = env!("CARGO_PKG_VERSION");
    info!(directory = %directory.display(), version, "supervising relays");
    directory::log_memory_warning(memory_warning);

    let (view, view_receiver) = watch::channel(FleetView {
        directory: directory.clone(),
        config: Arc::clone(&fleet_file.config),
        scan: ScanStatus::default(),
        problem: None,
        members: Vec::new(),
    });
    let (request_sender, requests) = mpsc::channel(CHANNEL_CAPACITY);
    let handle = FleetHandle { view: view_receiver, requests: request_sender };
    let _server = listener.map(|listener| FleetServer::start(listener, handle)).transpose()?;

    let (event_sender, events) = mpsc::channel(CHANNEL_CAPACITY);
    let mut driver = FleetDriver {
        plan: FleetPlan::new(Instant::now(), files, watches),
        children: BTreeMap::new(),
        alerts: FleetAlerts::start(&fleet_file.config),
        client: Arc::new(LoopbackClient::new()?),
        jobs: JoinSet::new(),
        secret_watch: JoinSet::new(),
        directory,
        fleet_file,
        event_sender,
        view,
    };
    driver.watch_secrets();
    Box::pin(driver.drive(control_requests, requests, events)).await
}

struct FleetDriver {
    directory: PathBuf,
    fleet_file: FleetFile,
    plan: FleetPlan<Arc<RelayText>>,
    /// The processes that have not been reaped, by the names of their members.
    children: BTreeMap<String, ChildProcess>,
    event_sender: mpsc::Sender<(String, ChildEvent)>,
    client: Arc<LoopbackClient>,
    jobs: JoinSet<JobResult>,
    /// The task that waits for a secret of `fleet_file` to be rotated.
    secret_watch: JoinSet<FleetFile>,
    view: watch::Sender<FleetView>,
    alerts: FleetAlerts,
}

/// The result of an action that takes time.
enum JobResult {
    Scanned(Result<DirectoryScan, DirectoryRefusal>),
    Probed(Vec<(String, bool)>),
    StateChecked(Vec<(String, Option<bool>)>),
}

impl FleetDriver {
    async fn drive(
        mut self,
        mut control_requests: ControlReceiver,
        mut requests: mpsc::Receiver<FleetRequest>,
        mut events: mpsc::Receiver<(String, ChildEvent)>,
    ) -> Result<(), Failure> {
        loop {
            for action in self.plan.advance(Instant::now()) {
                self.perform(action);
            }
            self.publish();
            if self.plan.is_finished() {
                // Only a forced shutdown does not wait for the children to be reaped.
                if self.children.is_empty() {
                    return Ok(());
                }
                return Err(Failure::definite(
                    "forced shutdown; unconfirmed events will be redelivered at the next start",
                ));
            }

            let wakeup = self.plan.next_wakeup();
            tokio::select! {
                Some(request) = control_requests.recv() => match request {
                    ControlRequest::Stop => self.plan.request_shutdown(),
                    ControlRequest::Reload => {
                        self.plan.request_reload();
                    }
                },
                Some(request) = requests.recv() => self.answer(request),
                Some((name, event)) = events.recv() => self.handle_event(&name, event),
                Some(Ok(result)) = self.jobs.join_next() => self.handle_result(result),
                Some(Ok(rotated)) = self.secret_watch.join_next() => self.use_fleet_file(rotated),
                () = wait_until(wakeup) => {}
            }
        }
    }

    fn perform(&mut self, action: FleetAction<Arc<RelayText>>) {
        match action {
            FleetAction::Scan => {
                let directory = self.directory.clone();
                let running = Arc::clone(&self.fleet_file.config);
                let scan = move || DirectoryScan::read(&directory, Some(&running));
                self.jobs.spawn_blocking(move || JobResult::Scanned(scan()));
            }
            FleetAction::Start { name, revision } => self.start_child(name, revision),
            FleetAction::Reload { name } => self.with_child(&name, ChildProcess::reload),
            FleetAction::Stop { name } => self.with_child(&name, ChildProcess::stop),
            FleetAction::KillUnresponsive { name } => {
                error!(relay = name, "relay is not responding; killing it");
                self.with_child(&name, ChildProcess::kill);
            }
            FleetAction::KillOverdue { name } => {
                warn!(relay = name, "relay has not stopped; killing it");
                self.with_child(&name, ChildProcess::kill);
            }
            FleetAction::Probe { names } => {
                let with_address = |name: String| {
                    let address = self.children.get(&name).and_then(|child| child.address);
                    (name, address)
                };
                let children = names.into_iter().map(with_address).collect();
                let round = probes::liveness(Arc::clone(&self.client), children);
                self.jobs.spawn(async { JobResult::Probed(round.await) });
            }
            FleetAction::CheckState { relays } => {
                let check = probes::stored_state(relays);
                self.jobs.spawn(async { JobResult::StateChecked(check.await) });
            }
            FleetAction::LogRefused { name, failure } => {
                warn!(relay = name, %failure, fix = failure.known_fix(), "relay refused");
            }
            FleetAction::LogRemoved { name } => info!(relay = name, "relay removed"),
            FleetAction::LogUnknownLeftover { name } => {
                let fix = "if it has ever been set up, put a valid file back, and drop the relay";
                warn!(relay = name, fix, "a refused relay was removed; its slot may still exist");
            }
            FleetAction::LogUnapplied { failure } => {
                warn!(%failure, fix = failure.known_fix(), "the directory was not applied");
            }
        }
    }

    fn with_child(&mut self, name: &str, act: fn(&mut ChildProcess)) {
        if let Some(child) = self.children.get_mut(name) {
            act(child);
        }
    }

    fn start_child(&mut self, name: String, revision: Revision<Arc<RelayText>>) {
        match ChildProcess::spawn(&self.directory, &name, revision, self.event_sender.clone()) {
            Ok(child) => {
                info!(relay = name, pid = child.pid(), "relay started");
                self.children.insert(name, child);
            }
            Err(error) => {
                error!(relay = name, %error, "cannot start the relay's process; retrying");
                self.plan.child_exited(Instant::now(), &name);
            }
        }
    }

    fn answer(&mut self, request: FleetRequest) {
        // A request holds even if its client no longer waits for the reply.
        match request {
            FleetRequest::Reload { reply } => {
                reply.send(self.plan.request_reload()).ok();
            }
            FleetRequest::Start { name, reply } => {
                reply.send(self.plan.request_start(&name)).ok();
            }
            FleetRequest::Stop { name, reply } => {
                reply.send(self.plan.request_stop(&name)).ok();
            }
        }
    }

    fn handle_event(&mut self, name: &str, event: ChildEvent) {
        match event {
            ChildEvent::Listening(address) => {
                if let Some(child) = self.children.get_mut(name) {
                    child.address = Some(address);
                }
                self.plan.child_listens(name);
            }
            ChildEvent::Reloaded(revision) => {
                info!(relay = name, "relay reloaded");
                self.plan.child_reloaded(name, revision);
            }
            // The child has logged the reason.
            ChildEvent::ReloadRefused => self.plan.child_refused_reload(name),
            ChildEvent::Exited => {
                let status = self.children.remove(name).map_or_default(ChildProcess::reap);
                let was_asked = self.plan.child_exited(Instant::now(), name);
                if was_asked {
                    info!(relay = name, status, "relay stopped");
                } else {
                    error!(relay = name, status, "relay exited; restarting");
                }
            }
        }
    }

    fn handle_result(&mut self, result: JobResult) {
        let now = Instant::now();
        match result {
            JobResult::Scanned(Ok(DirectoryScan { fleet_file, files, memory_warning })) => {
                let is_applied = self.plan.scanned(now, Ok(files));
                if is_applied {
                    info!(scan = self.plan.scan().started, "directory applied");
                    directory::log_memory_warning(memory_warning);
                    self.use_fleet_file(fleet_file);
                }
            }
            JobResult::Scanned(Err(refusal)) => {
                self.plan.scanned(now, Err(refusal));
            }
            JobResult::Probed(results) => self.plan.probed(now, results),
            JobResult::StateChecked(results) => self.plan.state_checked(results),
        }
    }

    fn use_fleet_file(&mut self, next: FleetFile) {
        // New receivers would be notified of every firing alert again.
        if !next.is_same_as(&self.fleet_file) {
            self.alerts.follow(&next.config);
            self.fleet_file = next;
        }
        self.watch_secrets();
    }

    fn watch_secrets(&mut self) {
        // Dropping the previous set aborts its task, and discards any outdated result.
        self.secret_watch = JoinSet::new();
        self.secret_watch.spawn(self.fleet_file.clone().wait_for_rotation(self.directory.clone()));
    }

    /// Passes the plan's state on to the HTTP endpoint and the alerts.
    fn publish(&mut self) {
        let problem = self.plan.problem().cloned();
        let mut conditions = Vec::from_iter(problem.clone().map(problems::directory_condition));
        let mut members = Vec::new();
        for summary in self.plan.summaries() {
            conditions.extend(problems::member_conditions(&self.directory, &summary));
            let child = self.children.get(&summary.name);
            members.push(MemberView {
                problem: problems::worst(&self.directory, &summary),
                pid: child.map(ChildProcess::pid),
                address: child.and_then(|child| child.address),
                state: summary.state,
                restarts: summary.restarts,
                is_file_refused: summary.is_file_refused,
                name: summary.name,
            });
        }

        // A shutdown stops every member, which must not pass for the end of their troubles.
        if !self.plan.is_shutting_down() {
            self.alerts.update(conditions);
        }
        self.view.send_replace(FleetView {
            directory: self.directory.clone(),
            config: Arc::clone(&self.fleet_file.config),
            scan: self.plan.scan(),
            problem,
            members,
        });
    }
}

async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
