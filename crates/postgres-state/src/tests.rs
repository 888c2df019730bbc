//! Tests the pin of a renamed table, and the progress that a [`State`] records.
//!
//! A table that is renamed to a name that is not configured is pinned, because the relay stops
//! reading it. The slot has missed none of its earlier rows, so `is_rename_only` distinguishes that
//! pin from one for a gap.
//!
//! The property test applies random transitions, and checks against a simple model that each
//! table's progress covers exactly the transactions whose rows were read. Its state starts as that
//! of a streaming relay (`Source::Slot`), with no pins and nothing read. `Source::Tables` means
//! that it polls. One transaction commits in each step, and every read reaches up to the present.

use pgoutbox_postgres_table::PgSnapshot;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const TABLE_COUNT: u32 = 3;

/// What the source has really read of one table.
#[derive(Clone, Copy, Default)]
struct Model {
    /// The rows of all transactions before this ID have been read.
    read_before: u64,
    /// Whether later rows were missed, so that `read_before` does not advance with the other
    /// tables.
    has_gap: bool,
}

fn state_with_table(oid: u32) -> State {
    let mut state = State::default();
    state.registry_mut().tables.insert(oid, TableEntry::default());
    state
}

#[test]
fn a_rename_never_hides_a_gap() {
    let oid = 1;
    let mut state = state_with_table(oid);
    state.pin_renamed(oid);
    // A second rename must not mistake the pin of the first one for a gap.
    state.pin_renamed(oid);
    assert!(state.pin_of(oid).unwrap().is_rename_only);

    // A gap replaces the rename's pin, and a later rename leaves the gap's pin unchanged.
    let gap = Pin::new(Repair::Backfill, "a gap");
    state.pin(oid, Repair::Backfill, "a gap");
    assert_eq!(state.pin_of(oid), Some(&gap));
    state.pin_renamed(oid);
    assert_eq!(state.pin_of(oid), Some(&gap));
}

#[test]
fn the_pin_of_a_renamed_table_survives_a_rollback_and_an_upgrade() {
    let oid = 1;
    let mut state = state_with_table(oid);
    state.pin_renamed(oid);
    let mut stored = serde_json::to_value(state.entry(oid)).unwrap();

    // The rollback is a downgrade to an earlier release of pgoutbox. That release recognizes the
    // pin by its reason, and writes it back without the flag.
    assert_eq!(stored["pin"]["reason"], "it was renamed while the relay ran");
    stored["pin"].as_object_mut().unwrap().remove("is_rename_only").unwrap();

    let loaded: TableEntry = serde_json::from_value(stored).unwrap();
    assert_eq!(state.entry(oid), Some(&loaded));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn progress_is_exactly_what_was_read(steps in prop::collection::vec((0..7, 0..TABLE_COUNT), 1..40)) {
        let mut state = State::default();
        state.registry_mut().tables = (0..TABLE_COUNT).map(|oid| (oid, TableEntry::default())).collect();
        let mut models = [Model::default(); TABLE_COUNT as usize];

        // Each step picks a transition and a table. `now` is the next transaction ID, which starts
        // above the reserved ones.
        for (now, (step, oid)) in (10..).zip(steps) {
            let progress = Progress::from_snapshot(PgSnapshot::before(now));
            let table = oid as usize;
            match step {
                // The source misses rows of the table.
                0 => {
                    state.pin(oid, Repair::Backfill, "a gap");
                    models[table].has_gap = true;
                }
                // A backfill ends, which unpins a streamed table. A polled table stays pinned until
                // transition 2.
                1 => {
                    state.complete_backfill(oid, &progress);
                    let is_polled = state.checkpoint.source == Source::Tables;
                    models[table] = Model { read_before: now, has_gap: is_polled };
                }
                // The table is read up to the present and unpinned, so its progress advances with
                // the other tables again.
                2 => {
                    state.unpin(oid, &progress);
                    models[table] = Model { read_before: now, has_gap: false };
                }
                // The relay switches between streaming and polling, which leaves a gap in every
                // table.
                3 => {
                    match state.checkpoint.source {
                        Source::Slot => state.abandon_slot("a lost slot"),
                        Source::Tables => state.attach_slot(Lsn::new(now)),
                    }
                    models = models.map(|model| Model { has_gap: true, ..model });
                }
                // In three of seven steps, the source reads on in all tables that have no gap.
                _ => {
                    state.advance(&progress);
                    for model in models.iter_mut().filter(|model| !model.has_gap) {
                        model.read_before = now;
                    }
                }
            }

            // A progress covers the transactions before its `horizon`, and those that its snapshot
            // sees. Both must agree with the model, so the snapshot sees the newest transaction,
            // `now - 1`, only if the table was read in this step.
            for (oid, model) in (0..).zip(models) {
                prop_assert_eq!(state.progress(oid).horizon, model.read_before);
                prop_assert_eq!(state.progress(oid).snapshot.sees(now - 1), model.read_before == now);
            }
        }

        // A table that is not in the registry has no processed rows.
        let unknown_oid = TABLE_COUNT;
        prop_assert_eq!(state.progress(unknown_oid), Progress::default());

        let stored = serde_json::to_string(&(&state.checkpoint, &*state.registry)).unwrap();
        let (checkpoint, registry) = serde_json::from_str(&stored).unwrap();
        prop_assert_eq!(State { checkpoint, registry: Arc::new(registry) }, state);
    }
}
