//! Executes the steps of the [resend state machine](super::machine) in a background task, on a
//! connection of its own.
//!
//! The worker runs the queries, sends *orders* to the relay's core, and passes the core's updates
//! back to the machine. An order either carries events to resend, or has the core *watch* some keys
//! and report their new events. The worker ends with the relay's session, or when another instance
//! has taken over the slot.

use std::sync::Arc;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_postgres_client::{Connector, RenewedSession, SqlSession};
use pgoutbox_postgres_store::extra_row::incomplete;
use pgoutbox_postgres_store::parked::{EPOCH_LOST, EpochClaim};
use pgoutbox_postgres_store::resend_job::{self, JobState, ResendJob};
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::resend::{
    MAX_RESEND_UPDATES, ResendOrder, ResendUpdate, ResendUpdateSender, Resender, WatchRequest,
};
use pgoutbox_relay::status::journal::{Journal, Tone};
use pgoutbox_routing::Router;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::ResendTable;
use super::delivered::until_delivered;
use super::machine::{ResendLimits, ResendMachine, ResendStep};
use super::visible::{possibly_waiting_writers, until_visible};

/// Lets the slot monitor tell an idle worker that a job is stored. That lets a job start even if
/// its requester cannot reach the active relay. Clones share the signal.
#[derive(Clone, Debug, Default)]
pub struct ResendSignal(Arc<Notify>);

impl ResendSignal {
    /// Does nothing unless a worker is idle now.
    pub fn wake_idle_worker(&self) {
        self.0.notify_waiters();
    }
}

/// Starts the worker, which resumes an unfinished job. `claim` has the slot and the epoch that
/// fences its writes.
pub async fn start(
    session: &SqlSession,
    connector: &Connector,
    config: &Config<PostgresConfig>,
    claim: EpochClaim,
    monitor_signal: ResendSignal,
    journal: Journal,
) -> Result<Resender, Failure> {
    let source = &config.source;
    let slot = &claim.slot;
    let set = source.sharding.set_name.as_ref().unwrap_or(slot).clone();
    let limits =
        ResendLimits { max_rate: config.max_rate, window_events: source.limits.window_events };
    let job = resend_job::read(session, slot).await?;
    let incomplete_keys = incomplete::read(session, &set).await?;
    let machine = ResendMachine::new(slot.clone(), limits, job, incomplete_keys, Instant::now());

    let session = connector.session("resend");
    let router = Router::new(config);
    let config = config.clone();
    let (sender, updates) = mpsc::channel(MAX_RESEND_UPDATES);
    Ok(Resender::spawn(|orders, wake| {
        // An incomplete key becomes complete when its destination acknowledges a new event. The
        // core must therefore know these keys before the session's first acknowledgement.
        // This request watches no other key, and its reply is discarded.
        let watch = WatchRequest {
            keys: Vec::new(),
            incomplete: machine.incomplete_keys(),
            updates: sender.clone(),
            reply: oneshot::channel().0,
        };
        orders.try_send(ResendOrder::Watch(watch)).ok();
        ResendWorker {
            machine,
            session,
            config,
            router,
            claim,
            set,
            tables: Vec::new(),
            last_saved_job: None,
            orders,
            sender,
            updates,
            wake,
            monitor_signal,
            journal,
        }
        .run()
    }))
}

struct ResendWorker {
    machine: ResendMachine,
    session: RenewedSession,
    config: Config<PostgresConfig>,
    router: Router,
    claim: EpochClaim,
    /// The name that the relay's shards share, under which the incomplete keys are stored.
    set: String,
    /// The outbox tables, as the last `Describe` step found them.
    tables: Vec<ResendTable>,
    last_saved_job: Option<Box<ResendJob>>,
    orders: mpsc::Sender<ResendOrder>,
    /// The sending end of `updates`, which the core receives with each watch request.
    sender: ResendUpdateSender,
    updates: mpsc::Receiver<ResendUpdate>,
    /// This is notified when an operator may have submitted or canceled a job.
    wake: Arc<Notify>,
    monitor_signal: ResendSignal,
    journal: Journal,
}

impl ResendWorker {
    async fn run(mut self) {
        loop {
            while let Ok(update) = self.updates.try_recv() {
                self.machine.on_update(update, Instant::now());
            }
            let step = self.machine.next_step(Now::read());
            match self.execute(step).await {
                Ok(()) => {}
                // Another instance has taken over the slot, or the session has ended.
                Err(failure) if failure.error_code() == Some(EPOCH_LOST) => return,
                Err(failure) => {
                    self.session.close();
                    self.machine.on_error(&failure, Instant::now());
                }
            }
        }
    }

    async fn execute(&mut self, step: ResendStep) -> Result<(), Failure> {
        let Self { machine, session, config, router, claim, set, tables, orders, .. } = self;
        let table = |oid: u32| {
            tables
                .iter()
                .find(|it| it.table.oid == oid)
                .ok_or_else(|| Failure::transient("the outbox tables have changed"))
        };
        match step {
            ResendStep::Load => {
                // No job is running, so nothing needs the core's log of live events.
                orders.send(ResendOrder::StopLog).await.map_err(|_| session_ended())?;
                let session = session.get().await?;
                let job = resend_job::read(session, &claim.slot).await?;
                // A replaced instance must not adopt its successor's job, or its old events could
                // arrive after a key's newest one.
                resend_job::check_epoch(session, claim).await?;
                machine.on_loaded(job, incomplete::read(session, set).await?, Instant::now());
            }
            ResendStep::Describe(job) => {
                let session = session.get().await?;
                let database = incomplete::database_id(session).await?;
                *tables = ResendTable::of_job(session, config, router, &job, &database).await?;
                machine.on_tables(
                    database,
                    tables.iter().map(|it| it.to_selected_table(config)).collect(),
                );
            }
            ResendStep::StartLog => {
                let (reply, recent_xids) = oneshot::channel();
                orders.send(ResendOrder::StartLog(reply)).await.map_err(|_| session_ended())?;
                machine.on_log_started(recent_xids.await.map_err(|_| session_ended())?);
            }
            ResendStep::Watch(keys) => {
                let (reply, watched) = oneshot::channel();
                let watch = WatchRequest {
                    keys,
                    incomplete: machine.incomplete_keys(),
                    updates: self.sender.clone(),
                    reply,
                };
                orders.send(ResendOrder::Watch(watch)).await.map_err(|_| session_ended())?;
                machine.on_watched(watched.await.map_err(|_| session_ended())?);
            }
            ResendStep::ListRows { oid, cursor, expected_rows, mut xids, awaits_backlog } => {
                let session = session.get().await?;
                // Wait until the recently streamed transactions (`xids`) and the table's current
                // writers are visible. The listing would otherwise miss a commit that a synchronous
                // standby has not confirmed yet.
                xids.extend(possibly_waiting_writers(session, oid).await?);
                until_visible(session, &xids).await?;
                let list = table(oid)?.list_rows(session, router, &cursor, expected_rows).await?;
                // Resent events must not overtake the rows that still await their first delivery.
                if awaits_backlog && !list.is_empty() {
                    until_delivered(session, &claim.slot, &table(oid)?.table).await?;
                }
                machine.on_list(list);
            }
            ResendStep::Read { oid, rows, xids } => {
                let session = session.get().await?;
                until_visible(session, &xids).await?;
                let rows = table(oid)?
                    .read_rows(session, &claim.slot, &rows, config.source.limits.max_event_size)
                    .await?;
                let page = machine.on_read(rows, Instant::now());
                orders.send(ResendOrder::Send(page)).await.map_err(|_| session_ended())?;
            }
            // Nothing has changed since the last save, so a read is enough to learn whether the job
            // was canceled or ended.
            ResendStep::Save(Some(job), edits)
                if edits.is_empty() && self.last_saved_job.as_ref() == Some(&job) =>
            {
                let stored = resend_job::read(session.get().await?, &claim.slot).await?;
                // The time of its request identifies a job.
                let open = stored.filter(|it| it.is_open() && it.asked_at == job.asked_at);
                // This is `None` if the job has ended or was replaced.
                let is_canceled = open.map(|it| it.is_canceled);
                machine.on_saved(JobState::from_canceled_flag(is_canceled), Instant::now());
            }
            ResendStep::Save(job, edits) => {
                let state = resend_job::save_fenced(
                    session.get().await?,
                    claim,
                    set,
                    job.as_deref(),
                    &edits,
                )
                .await?;
                if let Some(job) = &job {
                    log_progress(&self.journal, self.last_saved_job.as_deref(), job);
                }
                self.last_saved_job = job;
                machine.on_saved(state, Instant::now());
            }
            ResendStep::Wait(deadline) => self.wait(deadline).await,
        }
        Ok(())
    }

    /// Waits for an update, a wake-up or the deadline. Without a deadline no job is running, so the
    /// connection is closed.
    async fn wait(&mut self, deadline: Option<Instant>) {
        if deadline.is_none() {
            self.session.close();
            self.tables = Vec::new();
        }
        tokio::select! {
            Some(update) = self.updates.recv() => self.machine.on_update(update, Instant::now()),
            () = self.wake.notified() => self.machine.on_wake(),
            () = self.monitor_signal.0.notified(), if deadline.is_none() => self.machine.on_wake(),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}

/// Adds a line to the activity log if `job` has started or ended since `last_saved`.
fn log_progress(journal: &Journal, last_saved: Option<&ResendJob>, job: &ResendJob) {
    let before = last_saved.filter(|before| before.asked_at == job.asked_at);
    if before.is_none() {
        let events = counted(job.events, "event");
        journal.log_activity(Tone::Plain, format!("a resend of {events} is running"));
    }
    if !job.is_open() && before.is_none_or(ResendJob::is_open) {
        let outcome = if job.is_canceled { "was canceled" } else { "has ended" };
        let sent = counted(job.progress.sent, "event");
        journal.log_activity(Tone::Plain, format!("the resend {outcome} after {sent}"));
    }
}

/// Returns the failure for a closed channel to the core. It has the code of a takeover, so that the
/// worker ends.
fn session_ended() -> Failure {
    Failure::transient("the relay session has ended").code(EPOCH_LOST)
}
