//! Consults the receipts of processed events that have no record, before `pgoutbox verify` reports
//! them as missing.
//!
//! Such an event counts as *handled* by an earlier configuration, instead of as missing, only if a
//! receipt names another destination and no receipt names the current topic.
//!
//! The events are taken in batches, and the receipts are read page by page for each batch, so
//! memory does not grow with the number of either.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use pgoutbox_postgres_store::receipts::ReceiptFilter;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::{Disposition, FinalOutcome, ReceiptKey};
use pgoutbox_sink::RecordOffset;
use pgoutbox_sink_kafka::log::TopicRecord;
use smallvec::SmallVec;

use super::Comparison;
use super::compared::{ComparedEvent, Evidence};
use super::elsewhere::ElsewhereResult;
use super::partitions::ComparedTopic;
use super::record_check::{ExpectedRecord, RecordState, check_records};
use super::records::{is_resent, record_identity};
use super::whereabouts::{ClusterMatch, ConnectedClusters, Whereabouts};

/// How many events are looked up together. Each takes about 250 bytes during the lookup.
const BATCH_EVENTS: usize = 200_000;

/// The receipt by which an event is judged.
#[derive(Clone, Debug)]
struct DecidingReceipt {
    disposition: Arc<Disposition>,
    /// The partition and offset, if Kafka has reported them.
    record: Option<RecordOffset>,
    settled_at: Timestamp,
    /// Where the receipt says that the event went.
    whereabouts: Whereabouts,
    precedence: ReceiptPrecedence,
}

/// Ranks an event's receipts. An earlier variant wins, and among equal variants the oldest receipt
/// does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ReceiptPrecedence {
    /// The receipt names the current topic. No other receipt can excuse the absence of that record.
    CurrentTopic,
    Elsewhere,
    /// The event was only printed to standard output.
    Printed,
}

/// The deciding receipts, by the index of their event.
type DecidingReceipts = HashMap<usize, DecidingReceipt>;

impl Comparison<'_> {
    /// Reports the events that an earlier configuration handled, and records the [`Evidence`] about
    /// the other absent ones.
    pub(super) async fn consult_receipts(
        &mut self,
        on_progress: &mut dyn FnMut(&str, f64),
    ) -> Result<(), Failure> {
        let categories = &self.categories;
        // The events without a record get the indexes `0..absent_count`.
        let absent_count =
            self.events.move_absent_to_front(|event| categories.table(event.category));
        let clusters = ConnectedClusters::new(self.config, &self.logs);
        for start in (0..absent_count).step_by(BATCH_EVENTS) {
            #[expect(clippy::cast_precision_loss, reason = "only shown")]
            on_progress("reading receipts", start as f64 / absent_count as f64);
            let batch = start..absent_count.min(start + BATCH_EVENTS);
            let receipts = self.find_receipts(batch, &clusters).await?;
            self.apply_receipts(&receipts).await?;
        }
        self.events.remove_explained();
        Ok(())
    }

    /// Finds the deciding receipt of each event whose index is in `batch`. The events are already
    /// sorted by table.
    async fn find_receipts(
        &self,
        batch: Range<usize>,
        clusters: &ConnectedClusters,
    ) -> Result<DecidingReceipts, Failure> {
        let mut deciding = DecidingReceipts::default();
        let events: Vec<_> =
            batch.filter_map(|index| Some((index, self.events.get(index)?))).collect();
        let table_of = |event: &ComparedEvent| self.categories.table(event.category);
        for table_events in events.chunk_by(|(_, a), (_, b)| table_of(a) == table_of(b)) {
            self.scan_receipts(table_events, clusters, &mut deciding).await?;
        }
        Ok(deciding)
    }

    /// Scans the receipts of one table, and keeps each event's highest-ranking one in `deciding`.
    /// `events` are that table's events with their indexes, sorted by creation time.
    async fn scan_receipts(
        &self,
        events: &[(usize, &ComparedEvent)],
        clusters: &ConnectedClusters,
        deciding: &mut DecidingReceipts,
    ) -> Result<(), Failure> {
        let Some(((_, oldest), (_, newest))) = events.first().zip(events.last()) else {
            return Ok(());
        };
        let Some(table) = self.tables.get(self.categories.table(oldest.category)) else {
            return Ok(());
        };
        // Select the receipts by their events' creation times, regardless of when they were
        // written.
        let created = oldest.created().zip(newest.created());
        let filter = ReceiptFilter { written: (None, None), created };

        // Index the events by the hash of their ID, which is what a receipt stores.
        let mut wanted: HashMap<u64, SmallVec<(usize, &ComparedEvent), 1>> = HashMap::default();
        for (index, event) in events {
            wanted.entry(event.receipt.id).or_default().push((*index, *event));
        }
        let is_wanted = |key: ReceiptKey| wanted.contains_key(&key.id);
        let mut dispositions = HashSet::new();

        // A table that was renamed or recreated has receipts under several names or OIDs.
        for source in &table.receipt_sources {
            // Each row of `pgoutbox.receipts` stores a batch of receipts. `after` is the position
            // of the last row that was read.
            let mut after = None;
            loop {
                let page = source.read_batches(self.session, filter, after).await?;
                let Some((last, _)) = page.last() else { break };
                after = Some(*last);

                // Decode only the stored batches that contain a wanted key.
                let useful =
                    page.iter().filter(|(_, batch)| ReceiptKey::unpack(&batch.keys).any(is_wanted));
                let receipts = useful.flat_map(|(_, batch)| batch.receipts());
                for receipt in receipts.filter(|it| !it.disposition.is_redirect()) {
                    for (index, event) in wanted.get(&receipt.key.id).into_iter().flatten() {
                        let Some((current_topic, _)) =
                            self.partitions.topic_and_partition(event.partition_index)
                        else {
                            continue;
                        };
                        // The creation times must agree too, because an ID can be reused.
                        if !event.receipt.matches(receipt.key) {
                            continue;
                        }
                        let whereabouts = clusters.locate(&receipt, current_topic);
                        let candidate = DecidingReceipt {
                            disposition: intern(&mut dispositions, &receipt.disposition),
                            record: receipt.record,
                            settled_at: receipt.at,
                            whereabouts,
                            precedence: precedence(
                                whereabouts,
                                current_topic,
                                &receipt.disposition,
                            ),
                        };
                        if deciding.get(index).is_none_or(|known| candidate.outranks(known)) {
                            deciding.insert(*index, candidate);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    async fn apply_receipts(&mut self, receipts: &DecidingReceipts) -> Result<(), Failure> {
        // A receipt with a Kafka offset must be checked against its topic, so collect those by
        // topic.
        let mut expected: HashMap<ComparedTopic, Vec<ExpectedRecord>> = HashMap::default();
        for (&index, receipt) in receipts {
            let evidence = match receipt.whereabouts {
                Whereabouts::Printed => Evidence::Printed,
                Whereabouts::SkippedOrDead => {
                    // `given_up` counts the skipped events and the dead letters.
                    self.report.absent.given_up += 1;
                    Evidence::Explained
                }
                Whereabouts::Dropped => self.report_as_handled(receipt, ElsewhereResult::Dropped),
                Whereabouts::OtherSink => {
                    self.report_as_handled(receipt, ElsewhereResult::OtherSink)
                }
                Whereabouts::OtherCluster => {
                    self.report_as_handled(receipt, ElsewhereResult::OtherCluster)
                }
                Whereabouts::Kafka { sink, .. } => match (receipt.record, self.events.get(index)) {
                    (Some(location), Some(event)) => {
                        let name = receipt.disposition.destination.as_deref().unwrap_or_default();
                        let record =
                            ExpectedRecord { event_index: index, location, id_hash: event.id_hash };
                        let topic = ComparedTopic { sink, name: name.into() };
                        expected.entry(topic).or_default().push(record);
                        continue;
                    }
                    // Without an offset, the record cannot be looked up.
                    _ => self.judge_record(receipt, RecordState::Unreadable),
                },
            };
            self.events.set_evidence(index, evidence);
        }

        for (topic, records) in expected {
            let Some(logs) = self.logs.get(&topic.sink).cloned() else { continue };
            let headers = self.headers.clone();
            let config = self.config;
            let on_result = |index: usize, state: RecordState<'_>| {
                let Some(receipt) = receipts.get(&index) else { return };
                let evidence = match state {
                    RecordState::Present(record) if !self.claim_record(index, &topic, record) => {
                        Evidence::Inconclusive
                    }
                    state => self.judge_record(receipt, state),
                };
                self.events.set_evidence(index, evidence);
            };
            Box::pin(check_records(config, &logs, &topic, &headers, records, on_result)).await?;
        }
        Ok(())
    }

    /// Judges an event by what the topic has at the offset in its receipt.
    ///
    /// If the receipt names an earlier route's topic, the event counts as handled unless `state` is
    /// [`RecordState::Lost`].
    fn judge_record(&mut self, receipt: &DecidingReceipt, state: RecordState<'_>) -> Evidence {
        let is_current_topic = receipt.precedence == ReceiptPrecedence::CurrentTopic;
        // If the receipt may come from another Kafka cluster than the one that was read, an absent
        // record does not prove a loss.
        let is_cluster_uncertain = matches!(
            receipt.whereabouts,
            Whereabouts::Kafka { cluster: ClusterMatch::Uncertain, .. }
        );
        match state {
            RecordState::Present(_) => self.report_as_handled(receipt, ElsewhereResult::Found),
            RecordState::Removed if !is_current_topic => {
                self.report_as_handled(receipt, ElsewhereResult::Removed)
            }
            RecordState::Unreadable | RecordState::WithoutId if !is_current_topic => {
                self.report_as_handled(receipt, ElsewhereResult::Unreadable)
            }
            RecordState::WithoutId => Evidence::Inconclusive,
            _ if is_cluster_uncertain => Evidence::UncertainCluster,
            _ if is_current_topic => Evidence::LostFromTopic,
            _ => Evidence::LostFromEarlierTopic,
        }
    }

    /// Attributes a record with the event's ID to the event, so that it no longer counts as a
    /// record without a row. Returns `false` instead if the record does not prove that an
    /// earlier route delivered the event.
    fn claim_record(&mut self, index: usize, topic: &ComparedTopic, record: &TopicRecord) -> bool {
        // `resend` can send an event to any topic, even an event that the relay never delivered.
        if is_resent(record) {
            return false;
        }
        // If the record has this event's identity, the comparison has already read it. As the event
        // is still absent, the record must have been matched with another table's row that has the
        // same ID and key.
        if record_identity(topic, record) == self.events.get(index).map(|event| event.identity) {
            return false;
        }
        if self.was_counted_as_unknown(topic, record) {
            self.report.retract_unknown(topic, record);
        }
        true
    }

    /// Counts the event in the report as a dead letter or as handled elsewhere, instead of as
    /// missing.
    fn report_as_handled(
        &mut self,
        receipt: &DecidingReceipt,
        result: ElsewhereResult,
    ) -> Evidence {
        if receipt.disposition.outcome == FinalOutcome::DeadLettered {
            self.report.absent.given_up += 1;
        } else {
            self.report.elsewhere.add(&receipt.disposition, result);
        }
        Evidence::Explained
    }
}

impl DecidingReceipt {
    fn outranks(&self, other: &Self) -> bool {
        (self.precedence, self.settled_at) < (other.precedence, other.settled_at)
    }
}

fn precedence(
    whereabouts: Whereabouts,
    current_topic: &ComparedTopic,
    disposition: &Disposition,
) -> ReceiptPrecedence {
    if whereabouts.is_in_topic(current_topic, disposition) {
        ReceiptPrecedence::CurrentTopic
    } else if whereabouts == Whereabouts::Printed {
        ReceiptPrecedence::Printed
    } else {
        ReceiptPrecedence::Elsewhere
    }
}

/// Shares one copy among the many events that have the same disposition.
fn intern(known: &mut HashSet<Arc<Disposition>>, disposition: &Disposition) -> Arc<Disposition> {
    if let Some(shared) = known.get(disposition) {
        return Arc::clone(shared);
    }
    let shared = Arc::new(disposition.clone());
    known.insert(Arc::clone(&shared));
    shared
}
