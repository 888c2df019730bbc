use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::postgres::table::PgSnapshot;

const TABLES: u32 = 3;

/// What a source has really read of one table: everything before `read`, and it has skipped rows since if `has_gap`.
#[derive(Clone, Copy, Default)]
struct Model {
    read: u64,
    has_gap: bool,
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn progress_is_exactly_what_was_read(steps in prop::collection::vec((0..7, 0..TABLES), 1..40)) {
        let mut state = State::default();
        state.registry_mut().tables = (0..TABLES).map(|oid| (oid, Entry::default())).collect();
        let mut models = [Model::default(); TABLES as usize];
        for (now, (step, oid)) in (10..).zip(steps) {
            let (progress, table) = (Progress::of(PgSnapshot::before(now)), oid as usize);
            match step {
                0 => {
                    state.pin(oid, Repair::Backfill, "a gap");
                    models[table].has_gap = true;
                }
                1 => {
                    state.backfilled(oid, &progress);
                    models[table] = Model { read: now, has_gap: state.checkpoint.source == Source::Tables };
                }
                2 => {
                    state.rejoin(oid, &progress);
                    models[table] = Model { read: now, has_gap: false };
                }
                3 => {
                    match state.checkpoint.source {
                        Source::Slot => state.abandon_slot("a lost slot"),
                        Source::Tables => state.attach_slot(Lsn::new(now)),
                    }
                    models = models.map(|it| Model { has_gap: true, ..it });
                }
                _ => {
                    state.advance(&progress);
                    models = models.map(|it| if it.has_gap { it } else { Model { read: now, ..it } });
                }
            }
            for (oid, model) in (0..).zip(models) {
                prop_assert_eq!(state.progress(oid).horizon, model.read);
                prop_assert_eq!(state.progress(oid).snapshot.sees(now - 1), model.read == now);
            }
        }
        prop_assert_eq!(state.progress(TABLES), Progress::default());
        let stored = serde_json::to_string(&(&state.checkpoint, &*state.registry)).unwrap();
        let (checkpoint, registry) = serde_json::from_str(&stored).unwrap();
        prop_assert_eq!(State { checkpoint, registry: Arc::new(registry) }, state);
    }
}
