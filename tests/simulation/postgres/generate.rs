//! Turns a seed into a history for the PostgreSQL simulation.
//!
//! Each history enables only a random subset of the faults, because some states take many
//! undisturbed steps to reach.

use rand::distr::weighted::WeightedIndex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::actions::{Action, CONNECTION_COUNT, Execution, RowKind, TableId};
use crate::generate::{pick, random_subset, random_weight};

/// Draws the actions of one history from its tables, keys and kinds of row. A table or kind that is
/// listed several times is drawn more often.
struct Generator {
    rng: SmallRng,
    tables: Vec<TableId>,
    key_count: u8,
    kinds: Vec<RowKind>,
}

/// An action's relative weight, the probability that a history enables it, and its constructor.
type Choice = (u32, f64, fn(&mut Generator) -> Action);

const CHOICES: &[Choice] = &[
    (10, 0.7, |it| Action::Insert(it.connection(), it.table(), it.key(), it.kind())),
    // This writes so many unrelated rows that pgoutput streams the transaction before its commit.
    (5, 0.4, |it| Action::Bulk(it.connection())),
    // Another client advances the slot while the reader reconnects.
    (1, 0.1, |_| Action::MoveSlotAtReconnect),
    (8, 1.0, |it| Action::Commit(it.connection())),
    // This writes the commit record, but leaves the transaction invisible until `Commit`.
    (4, 0.4, |it| Action::StartCommit(it.connection())),
    (2, 0.3, |it| Action::SetSynchronous(it.rng.random_bool(0.8))),
    (1, 0.3, |it| Action::Rollback(it.connection())),
    (10, 1.0, |it| Action::Write(it.table(), it.key(), it.kind())),
    (2, 0.3, |it| Action::Delete(it.rng.random_range(0..4))),
    // This commits a transaction that touches no outbox table.
    (2, 0.5, |_| Action::Unrelated),
    (6, 0.9, |it| Action::Publish(it.table())),
    (2, 0.6, |it| Action::Unpublish(it.table())),
    // This creates a further outbox table, without adding it to the publication.
    (1, 0.5, |_| Action::CreateTenant),
    (2, 0.25, |it| Action::Rename(it.table())),
    (2, 0.15, |it| Action::RenameColumn(it.table())),
    // This revokes the relay's `SELECT` privilege on `Orders`, or grants it again.
    (2, 0.15, |_| Action::ToggleGrant),
    (1, 0.15, |it| Action::Rewrite(it.table())),
    (1, 0.3, |_| Action::OmitCreationTime),
    // The crash sets the slot back by this many confirmations.
    (1, 0.2, |it| Action::CrashServer(pick(&mut it.rng, &[0, 1, 2, 50]))),
    // The first switches to or from an older release that stores no receipts. The second fails the
    // next write of receipts.
    (1, 0.15, |_| Action::ToggleReceipts),
    (1, 0.15, |_| Action::FailReceipts),
    (1, 0.35, |it| Action::Failover(it.rng.random_range(0..6), it.rng.random_bool(0.8))),
    (1, 0.05, |_| Action::Restore),
    (2, 0.5, |_| Action::TakeSnapshot),
    (1, 0.2, |it| Action::RestoreSnapshot(it.rng.random_bool(0.8))),
    // This switches to or from an older release that starts every process at the slot's position.
    (1, 0.15, |_| Action::ToggleResume),
    (1, 0.15, |it| Action::DelayStart(it.rng.random_range(1..12))),
    (1, 0.1, |_| Action::RollBack),
    (1, 0.1, |_| Action::SendAllRows),
    (1, 0.15, |_| Action::ReplaceSlot),
    (1, 0.15, |_| Action::InvalidateSlot),
    // These two change the configuration. The first removes or adds `Legacy`. The second
    // configures a renamed table under its new name.
    (1, 0.25, |_| Action::ToggleLegacy),
    (2, 0.5, |_| Action::FollowRename),
    (1, 0.15, |_| Action::SwitchToPolling),
    (1, 0.15, |_| Action::Recover),
    (12, 1.0, |it| Action::Read(pick(&mut it.rng, &[1, 2, 5, 50]))),
    (5, 1.0, |_| Action::Flush),
    (12, 0.7, |_| Action::Query(Execution::Complete)),
    (2, 0.3, |_| Action::Query(Execution::Failed)),
    // The query takes effect, but its result is lost.
    (4, 0.5, |_| Action::Query(Execution::Uncertain)),
    (8, 0.9, |_| Action::Check),
    // This check stops before it writes the stored state, so that other actions can come in
    // between.
    (6, 0.5, |_| Action::CheckUntilWrite),
    (6, 0.9, |_| Action::Survey),
    (6, 1.0, |_| Action::RunSink),
    (4, 1.0, |_| Action::RunStore),
    // The standby server catches up, and the store tells the core that its writes are durable.
    (3, 0.5, |_| Action::ReportDurable),
    (5, 0.7, |_| Action::Run),
    (12, 1.0, |it| Action::Wait(pick(&mut it.rng, &[10, 300, 300, 1100, 2500, 6000, 11_000]))),
    // The flag sets whether the broker accepts the rows of the kind `Poison`, which it rejects at
    // first.
    (2, 0.5, |it| Action::AcceptPoison(it.rng.random())),
    (1, 0.3, |_| Action::LoseSource),
    (1, 0.3, |_| Action::Stop),
    (1, 0.3, |_| Action::Crash),
];

pub fn history(seed: u64) -> Vec<Action> {
    let mut rng = SmallRng::seed_from_u64(seed);
    // Each unusual kind of row comes with the probability that a history has it.
    let kinds = [(0.35, RowKind::Poison), (0.3, RowKind::Filtered), (0.2, RowKind::WithoutXid)];
    let weights = CHOICES
        .iter()
        .map(|(weight, probability, _)| random_weight(&mut rng, *weight, *probability));
    let weights = WeightedIndex::new(weights).unwrap();
    let length = rng.random_range(20..160);
    let mut generator = Generator {
        tables: (0..rng.random_range(1..=3)).map(|_| pick(&mut rng, &TableId::ALL)).collect(),
        key_count: rng.random_range(1..=3),
        // An ordinary event is twice as likely as each unusual kind.
        kinds: [random_subset(&mut rng, &kinds), vec![RowKind::Event; 2]].concat(),
        rng,
    };

    let mut actions = if seed.is_multiple_of(2) { vec![Action::UseQuietPause] } else { Vec::new() };
    let gap_probability = pick(&mut generator.rng, &[0.0, 0.01, 0.04]);
    let restart_probability = pick(&mut generator.rng, &[0.0, 0.0, 0.03]);
    let lost_slot_probability = pick(&mut generator.rng, &[0.0, 0.0, 0.04]);
    let waiting_commit_probability = pick(&mut generator.rng, &[0.0, 0.0, 0.0, 0.03]);
    // These are the remaining actions of a script, last first. They are interleaved with
    // random actions.
    let mut script = Vec::new();
    while actions.len() < length {
        if script.is_empty() && generator.rng.random_bool(gap_probability) {
            let adds_tenant = generator.rng.random_bool(0.3);
            script = if adds_tenant { generator.new_tenant_during_gap() } else { generator.gap() };
            script.reverse();
        }
        if script.is_empty() && generator.rng.random_bool(restart_probability) {
            script = generator.restart();
            script.reverse();
        }
        if script.is_empty() && generator.rng.random_bool(lost_slot_probability) {
            script = generator.backfill_with_lost_slots();
            script.reverse();
        }
        if script.is_empty() && generator.rng.random_bool(waiting_commit_probability) {
            script = generator.waiting_commit();
            script.reverse();
        }
        if !script.is_empty() && generator.rng.random_bool(0.7) {
            actions.push(script.pop().unwrap());
        } else {
            let (_, _, construct) = CHOICES[generator.rng.sample(&weights)];
            actions.push(construct(&mut generator));
        }
    }
    actions
}

impl Generator {
    /// Returns a script that causes a gap and backfills its first page, which random actions seldom
    /// achieve.
    fn gap(&mut self) -> Vec<Action> {
        use Action::*;
        let table = self.table();
        let mut writes =
            |count| (0..count).map(|_| Write(table, self.key(), self.kind())).collect::<Vec<_>>();
        let missed = writes(2);
        let streamed = writes(1);
        // The first `Check` detects the gap, and the two `Survey` steps measure it. The second
        // `Check` collects the result, and asks for a new session, which backfills. The
        // waits, in milliseconds, let each check become due, and finally let the session end.
        let survey = [Read(50), Wait(300), Check, Survey, Survey, Wait(2500), Check, Wait(10)];
        // The slot misses the rows that are written while the table is out of the publication. In
        // the last three actions, the backfill reads one page, the broker acknowledges it,
        // and the backfill stores its cursor.
        [
            &[Unpublish(table)],
            &*missed,
            &[Publish(table)],
            &streamed,
            &survey,
            &[Read(1), RunSink, Flush],
        ]
        .concat()
    }

    /// Returns a script in which `Tenant` is created, published and backfilled while another table
    /// is unpublished.
    fn new_tenant_during_gap(&mut self) -> Vec<Action> {
        use Action::*;
        let unpublished = pick(&mut self.rng, &[TableId::Orders, TableId::Legacy]);
        let mut write = |table| Write(table, self.key(), self.kind());
        let tenant = TableId::Tenant;
        let mut script = vec![Unpublish(unpublished), write(unpublished)];
        script.extend([CreateTenant, write(tenant), Publish(tenant), write(tenant)]);
        script.extend([Run; 4]);
        script.extend([write(tenant), Run, Publish(unpublished)]);
        script
    }

    /// Returns a script in which a backfill loses its slot twice, each time after it has stored a
    /// page. The application keeps writing, and deletes some rows at once.
    fn backfill_with_lost_slots(&mut self) -> Vec<Action> {
        use Action::*;
        let table = self.table();
        let mut script: Vec<_> = (0..4).map(|_| Write(table, self.key(), self.kind())).collect();
        script.extend([SendAllRows, Wait(300), Check, Survey, Survey, Wait(2500), Check]);
        script.extend([Read(50), Wait(2500), Check, Wait(10)]);
        for _ in 0..2 {
            let loss = pick(&mut self.rng, &[InvalidateSlot, ReplaceSlot, Failover(0, false)]);
            let row = Write(table, self.key(), self.kind());
            script.extend([Read(1), RunSink, RunStore, Flush, row, loss, Crash]);
            script.extend([row, Delete(0), row]);
        }
        script.push(pick(&mut self.rng, &[RollBack, Run]));
        script
    }

    /// Returns a script in which the relay stores its position, the slot or the whole server moves
    /// back, and another session continues.
    fn restart(&mut self) -> Vec<Action> {
        use Action::*;
        let setback =
            pick(&mut self.rng, &[CrashServer(50), Failover(1, true), RestoreSnapshot(true)]);
        let interruption = pick(&mut self.rng, &[Crash, ToggleResume, Recover, SwitchToPolling]);
        let variant = self.rng.random_range(0..4);
        let row = Write(self.table(), self.key(), RowKind::Event);

        let settle = [TakeSnapshot, row, row, Run, Wait(11_000), Run];
        // The rows after a setback let a server that has lost WAL pass the relay's position again.
        let rest = match variant {
            // The setback occurs while a new process starts.
            0 => [&[DelayStart(16), Crash, setback][..], &[row; 12]].concat(),
            // The process survives, and has read an event or other WAL after its stored position.
            1 => vec![row, Read(50), RunSink, setback, row, row, LoseSource],
            2 => vec![TakeSnapshot, Unrelated, Run, setback, row, row, LoseSource],
            // A new process is interrupted after one event, which may be a duplicate.
            _ => {
                let first_event = [Read(50), Check, Read(50), RunSink];
                [&[CrashServer(50), setback, Crash][..], &first_event, &[interruption]].concat()
            }
        };
        [&settle[..], &rest].concat()
    }

    /// Returns a script in which the reader waits for a synchronous standby, with a later row
    /// behind the waiting commit, and something then interrupts that wait.
    fn waiting_commit(&mut self) -> Vec<Action> {
        use Action::*;
        let connection = self.connection();
        let waiting_row = Insert(connection, self.table(), self.key(), self.kind());
        let later_row = Write(self.table(), self.key(), self.kind());
        let interruptions =
            [SetSynchronous(false), Failover(2, true), LoseSource, Stop, Crash, SwitchToPolling];
        let interruption = pick(&mut self.rng, &interruptions);

        let wait = [SetSynchronous(true), waiting_row, StartCommit(connection), later_row, Run];
        [&wait[..], &[interruption, Run, Commit(connection)]].concat()
    }

    fn connection(&mut self) -> usize {
        self.rng.random_range(0..CONNECTION_COUNT)
    }

    fn table(&mut self) -> TableId {
        pick(&mut self.rng, &self.tables)
    }

    fn key(&mut self) -> u8 {
        self.rng.random_range(0..self.key_count)
    }

    fn kind(&mut self) -> RowKind {
        pick(&mut self.rng, &self.kinds)
    }
}
