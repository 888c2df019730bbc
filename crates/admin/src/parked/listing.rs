//! Pages through the parked keys and events of either backend, for the HTTP endpoint.
//!
//! A page continues after a cursor instead of an offset, so deliveries between two requests make it
//! neither omit nor repeat an entry.

use pgoutbox_outbox::Place;
use pgoutbox_postgres_store::parked;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::parked::{EventSelection, ListedEvent, ListedQueue};

use super::ParkedTable;

/// One page of entries, which are ordered by a cursor of the type `C`.
pub struct ListingPage<T, C> {
    pub entries: Vec<T>,
    /// The cursor after which the next page begins, or `None` if this is the last page.
    pub next: Option<C>,
}

impl ParkedTable {
    /// Returns a page of the [`ListedQueue`]s, ordered by their `hash` and starting after `after`.
    #[boxed]
    pub async fn list_queues(
        &self,
        after: Option<i64>,
        limit: usize,
    ) -> Result<ListingPage<ListedQueue, i64>, Failure> {
        let mut found = Vec::new();
        match self {
            Self::Postgres { session, slots } => {
                for slot in slots {
                    found.extend(parked::list_queues(session, slot, after, limit + 1).await?);
                }
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => found.extend(events.list_queues(after)),
        }
        Ok(first_page(found, limit, |queue| queue.hash))
    }

    /// Returns a page of the selected events that were not skipped, oldest first.
    #[boxed]
    pub async fn list_events(
        &self,
        selection: &EventSelection,
        limit: usize,
    ) -> Result<ListingPage<ListedEvent, Place>, Failure> {
        let mut found = Vec::new();
        match self {
            Self::Postgres { session, slots } => {
                for slot in slots {
                    found.extend(parked::list_events(session, slot, selection, limit + 1).await?);
                }
            }
            #[cfg(feature = "cassandra")]
            Self::Cassandra(events) => found.extend(events.list_events(selection)),
        }
        Ok(first_page(found, limit, |event| event.summary.place()))
    }
}

/// Keeps the `limit` entries with the lowest cursors. It also keeps any that share the last one's
/// cursor, because the next page would miss them. Only a surplus entry shows that a next page
/// exists, so the caller must fetch at least `limit + 1` entries if there are that many.
fn first_page<T, C: Ord + Copy>(
    mut entries: Vec<T>,
    limit: usize,
    cursor_of: fn(&T) -> C,
) -> ListingPage<T, C> {
    entries.sort_by_key(cursor_of);
    let has_more = entries.len() > limit;
    let next = if has_more { entries.get(limit.saturating_sub(1)).map(cursor_of) } else { None };
    if let Some(last) = next {
        entries.retain(|entry| cursor_of(entry) <= last);
    }
    ListingPage { entries, next }
}
