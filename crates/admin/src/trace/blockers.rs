//! Finds the parked events that hold a key back. They are its oldest undelivered events, so they
//! need not be among its latest rows, and their rows may be deleted.

use pgoutbox_postgres_store::parked;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedAnswer;
use pgoutbox_relay::parked::{ParkedFilter, ParkedState, qualified_name};
use pgoutbox_report::parked::ParkedEventSummary;

use super::{TraceSelection, TracedEvent, Tracer, id_filter, rows};

impl<L: Fn(ParkedFilter) -> F, F: Future<Output = Option<ParkedAnswer>>> Tracer<'_, L> {
    /// Returns the oldest parked event of `key`, and those that the `listed` events wait for,
    /// unless they are listed too.
    pub(super) async fn find_unlisted_blockers(
        &self,
        key: &str,
        listed: &[TracedEvent],
    ) -> Result<Vec<TracedEvent>, Failure> {
        let mut filters = vec![ParkedFilter {
            key: Some(key.to_owned()),
            table: self.table.clone(),
            ..ParkedFilter::default()
        }];
        // A key has a queue for each table and sink, so several events can block it.
        for event in listed {
            let (Some(table), Some(behind)) = (&event.table, &event.behind) else { continue };
            let filter = id_filter(table, std::slice::from_ref(behind));
            if !filters.contains(&filter) {
                filters.push(filter);
            }
        }

        let mut blockers = Vec::new();
        for view in &self.views {
            let slot = &view.stored.row.slot;
            for filter in &filters {
                let states = [ParkedState::Parked, ParkedState::Halted];
                let after_place = None;
                let limit = 1;
                let mut found =
                    parked::find(&self.session, slot, filter, &states, after_place, limit).await?;
                let Some(oldest) = found.pop() else { continue };
                if !is_among(&oldest, listed) && !is_among(&oldest, &blockers) {
                    blockers.push(Box::pin(self.trace_blocker(slot, oldest)).await?);
                }
            }
        }
        Ok(blockers)
    }

    /// Describes an event that the relay `slot` has parked.
    async fn trace_blocker(
        &self,
        slot: &str,
        blocker: ParkedEventSummary,
    ) -> Result<TracedEvent, Failure> {
        let place = blocker.place();
        let by_id = TraceSelection::Id(blocker.id.clone());
        let table = Some(qualified_name(&blocker.schema, &blocker.table));
        let table_filter = ParkedFilter { table, ..ParkedFilter::default() };
        let found =
            rows::find(&self.session, &self.shards, &self.views, &by_id, &table_filter).await?;

        let blocking_event = parked::blocking_event(&self.session, slot, place).await?;
        let event = TracedEvent::from_parked(blocker, blocking_event);
        for row in &found.rows {
            if self.is_parked_from_row(slot, place, row).await? {
                return Ok(event.with_row(row));
            }
        }
        Ok(event)
    }
}

fn is_among(parked: &ParkedEventSummary, events: &[TracedEvent]) -> bool {
    let table = qualified_name(&parked.schema, &parked.table);
    events.iter().any(|event| event.id == parked.id && event.table.as_ref() == Some(&table))
}
