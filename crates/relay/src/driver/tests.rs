//! Tests that a session's end leaves no request unanswered, and no event in a sink's client that
//! could arrive after later ones of its key, and that a quiet session omits its ticks without
//! reacting later. The clock is paused, and each test decides when the sink's recall ends.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::Config;
use pgoutbox_outbox::Position;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Recall, SinkClient};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::handover::{RECALL_TIMEOUT, REOPEN_PATIENCE};
use super::ticker::MAX_SUSPENSION;
use super::{Driver, RelayChannels, SessionOutcome};
use crate::backend::{Storage, Stream};
use crate::control::{ParkedRequest, RequestReceiver, RequestSender};
use crate::core::{Dispatch, Pipeline, TICK_INTERVAL};
use crate::parked::ParkedFilter;
use crate::pause::{PauseChannel, Pauses};
use crate::source::{Health, Source};
use crate::status::liveness::Liveness;
use crate::store::{Store, StoreAnswer, StoreContent, StoreJob};
use crate::{LastingState, StopRequest, StopSignal};

/// What the relay has made its sink and its source do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Recall(Recall),
    AdoptLanes,
    ReleaseStream,
}

const ABORT: Call = Call::Recall(Recall::LostStream);

#[derive(Clone, Copy, Debug, Default)]
struct Scenario {
    stop: Option<StopRequest>,
    needs_reopen: bool,
    has_new_lanes: bool,
    loses_lease: bool,
}

/// Serves as both the sink and the source of a session. Clones share their state.
#[derive(Clone, Debug, Default)]
struct Peer {
    scenario: Scenario,
    mailbox: Mailbox,
    calls: Arc<Mutex<Vec<Call>>>,
    /// How often the source's health was read, which each tick does once.
    ticks: Arc<Mutex<u64>>,
    health_change: Arc<Notify>,
    sink_updates: Arc<Notify>,
    pauses: PauseChannel,
}

impl SinkClient for Peer {
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::Unlimited)
    }

    fn has_new_lanes(&self) -> bool {
        self.scenario.has_new_lanes
    }

    fn adopt_new_lanes(&mut self) {
        self.calls.lock().push(Call::AdoptLanes);
    }

    fn enqueue(&mut self, _: DeliveryId, _: Lane, _: &RoutedEvent) -> bool {
        self.mailbox.admit()
    }

    fn recall(&mut self, reason: Recall) {
        if self.mailbox.begin_recall(reason) {
            self.calls.lock().push(Call::Recall(reason));
        }
    }
}

impl Source for Peer {
    fn confirm(&self, _: Position) {}

    fn health(&self) -> Health {
        *self.ticks.lock() += 1;
        Health { needs_reopen: self.scenario.needs_reopen, ..Health::default() }
    }

    async fn wait_for_health_change(&self) {
        self.health_change.notified().await;
    }

    async fn wait_for_server_shutdown(&self, _: Duration) -> Failure {
        pending().await
    }

    async fn ended(&mut self) -> Failure {
        pending().await
    }

    async fn close(&mut self) -> Option<Position> {
        None
    }

    async fn keep_for_next_session(&mut self) -> bool {
        !self.scenario.loses_lease
    }

    async fn finish(self) -> Result<(), Failure> {
        self.calls.lock().push(Call::ReleaseStream);
        Ok(())
    }

    async fn abort(self) {
        self.calls.lock().push(Call::ReleaseStream);
    }
}

impl Peer {
    fn new(scenario: Scenario) -> Self {
        let sink_updates = Arc::new(Notify::new());
        let mailbox = Mailbox::new(Arc::clone(&sink_updates));
        let peer = Self { scenario, mailbox, sink_updates, ..Self::default() };
        peer.mailbox.set_connected(true);
        peer
    }

    fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }

    /// Runs one session to its end, and returns the sinks with its outcome.
    async fn run_session(&self) -> (SessionOutcome<Self>, Dispatch) {
        let (_request_sender, requests) = RequestSender::new();
        self.run_session_with(requests, /* store */ None).await
    }

    async fn run_session_with(
        &self,
        mut requests: RequestReceiver,
        store: Option<Store>,
    ) -> (SessionOutcome<Self>, Dispatch) {
        let text = "source: {postgres: {url: unused, slot: unused}}
sinks: {out: {kafka: {brokers: 'unused:1'}}}
routes: [{sink: out, topic: orders}]";
        let config = Config::parse(text, /* file */ None, /* env */ &|_| None).unwrap();
        let lasting = LastingState::default();
        let metrics = Arc::new(Metrics::new("test", ["out"]).unwrap());
        let mut dispatch =
            Dispatch::new(config.max_rate, lasting.journal.clone(), /* seed */ 0);
        dispatch.add_sink(
            "out".to_owned(),
            Box::new(self.clone()),
            self.mailbox.clone(),
            metrics.sink("out").unwrap().clone(),
            Instant::now(),
        );
        let mut pipeline = Pipeline::new(&config, dispatch, metrics, lasting.journal.clone());

        let (stop_sender, mut stop) = StopSignal::new();
        stop_sender.send_replace(self.scenario.stop);
        let channels = RelayChannels {
            sink_updates: &self.sink_updates,
            requests: &mut requests,
            stop: &mut stop,
            publisher: &lasting.publisher,
            liveness: &Liveness::new(),
            pause_channel: &self.pauses,
            instances: &lasting.instances,
        };
        let (_batch_sender, batches) = mpsc::channel(1);
        let storage = match store {
            Some(_) => Storage::Ready(StoreContent::default()),
            None => Storage::Ephemeral(Failure::transient("the test has no store")),
        };
        let stream = Stream {
            source: self.clone(),
            batches,
            start: Position::default(),
            store,
            storage,
            resender: None,
        };
        let driver = Driver::new(&mut pipeline, &config.sinks, channels, stream);
        let outcome = Box::pin(driver.run()).await;
        (outcome, pipeline.dispatch)
    }
}

/// Asserts that a session recalls its events, keeps the stream while that lasts, and then releases
/// it at once.
async fn assert_releases_after_recall(scenario: Scenario) {
    let peer = Peer::new(scenario);
    let mut session = Box::pin(peer.run_session());
    // A longer wait could see the recall of a reopening that merely takes too long.
    let has_ended = timeout(REOPEN_PATIENCE / 2, &mut session).await.is_ok();
    assert_eq!((has_ended, peer.calls()), (false, vec![ABORT]), "{scenario:?}");

    let recalled_at = Instant::now();
    peer.mailbox.end_recall();
    session.await;
    assert_eq!(peer.calls(), [ABORT, Call::ReleaseStream]);
    assert_eq!(recalled_at.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_stop_or_reload_releases_the_stream_only_after_the_recall() {
    for request in [StopRequest::ReleaseStream, StopRequest::KeepStream] {
        assert_releases_after_recall(Scenario { stop: Some(request), ..Scenario::default() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reopening_without_the_lease_releases_the_stream_only_after_the_recall() {
    let scenario = Scenario { needs_reopen: true, loses_lease: true, ..Scenario::default() };
    assert_releases_after_recall(scenario).await;
}

#[tokio::test(start_paused = true)]
async fn a_stuck_client_keeps_the_stream_only_for_a_limited_time() {
    let stop = Some(StopRequest::ReleaseStream);
    let peer = Peer::new(Scenario { stop, ..Scenario::default() });
    timeout(RECALL_TIMEOUT * 2, Box::pin(peer.run_session())).await.unwrap();
    assert_eq!(peer.calls(), [ABORT, Call::ReleaseStream]);
}

#[tokio::test(start_paused = true)]
async fn a_reopening_that_keeps_the_lease_and_its_lanes_recalls_nothing() {
    let peer = Peer::new(Scenario { needs_reopen: true, ..Scenario::default() });
    let (outcome, mut dispatch) = Box::pin(peer.run_session()).await;
    assert!(matches!(outcome, SessionOutcome::Reopen));
    dispatch.apply_new_lanes();
    assert_eq!(peer.calls(), [Call::ReleaseStream]);
}

#[tokio::test(start_paused = true)]
async fn a_reopening_recalls_its_events_before_their_keys_move_to_new_lanes() {
    let peer = Peer::new(Scenario { has_new_lanes: true, ..Scenario::default() });
    let (outcome, mut dispatch) = Box::pin(peer.run_session()).await;
    assert!(matches!(outcome, SessionOutcome::Reopen));
    dispatch.apply_new_lanes();
    assert_eq!(peer.calls(), [Call::ReleaseStream, ABORT, Call::AdoptLanes]);
    assert!(!peer.mailbox.admit(), "a new lane could overtake the former one");
}

#[tokio::test(start_paused = true)]
async fn a_reopening_answers_the_request_that_it_has_accepted() {
    let slow_store = Store::spawn(|mut jobs, answers| async move {
        while let Some(job) = jobs.recv().await {
            if let StoreJob::ApplyRequest(_) = job {
                sleep(TICK_INTERVAL * 3).await;
                let applied = Ok((Vec::new(), StoreContent::default()));
                answers.send(StoreAnswer::RequestApplied(applied)).await.unwrap();
            }
        }
    });
    let peer = Peer::new(Scenario { needs_reopen: true, ..Scenario::default() });
    let (sender, requests) = RequestSender::new();

    let everything = ParkedFilter { all: true, ..ParkedFilter::default() };
    let request = sender.send_request(ParkedRequest::Retry(everything));
    let session = Box::pin(peer.run_session_with(requests, Some(slow_store)));
    let (answer, (outcome, _)) = tokio::join!(request, session);
    answer.unwrap();
    assert!(matches!(outcome, SessionOutcome::Reopen));
}

#[tokio::test(start_paused = true)]
async fn a_quiet_session_ticks_only_for_its_heartbeat() {
    let peer = Peer::new(Scenario::default());
    let running = timeout(MAX_SUSPENSION * 3 + TICK_INTERVAL, Box::pin(peer.run_session()));
    assert!(running.await.is_err());
    assert_eq!(*peer.ticks.lock(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_session_notices_a_change_within_one_tick() {
    let changes: [fn(&Peer); 3] = [
        |peer| peer.health_change.notify_one(),
        |peer| peer.mailbox.set_connected(false),
        |peer| peer.pauses.set(Pauses { revision: 1, ..Pauses::default() }),
    ];
    for change in changes {
        let peer = Peer::new(Scenario::default());
        let mut session = Box::pin(peer.run_session());
        assert!(timeout(Duration::from_millis(1100), &mut session).await.is_err());
        assert_eq!(*peer.ticks.lock(), 1);

        change(&peer);
        assert!(timeout(TICK_INTERVAL, &mut session).await.is_err());
        assert_eq!(*peer.ticks.lock(), 2);
    }
}
