//! Marks the streamed events of a [held](pgoutbox_postgres_state::TablePlan::Held) table, so that
//! the core parks them.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Shape};

/// Caches each relation's latest shape and its marked copy, by OID, so that events share the copy.
#[derive(Debug, Default)]
pub(super) struct HeldShapes(BTreeMap<u32, (Arc<Shape>, Arc<Shape>)>);

impl HeldShapes {
    pub(super) fn mark(&mut self, relation: u32, event: &mut OutboxEvent) {
        if let Some((original, marked)) = self.0.get(&relation)
            && Arc::ptr_eq(original, &event.shape)
        {
            event.shape = Arc::clone(marked);
            return;
        }

        let mut marked = Shape::clone(&event.shape);
        marked.bindings.waits_for_gap = true;
        let marked = Arc::new(marked);
        let original = std::mem::replace(&mut event.shape, Arc::clone(&marked));
        self.0.insert(relation, (original, marked));
    }
}
