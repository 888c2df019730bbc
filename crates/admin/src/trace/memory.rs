//! Asks the running relay which events it has in memory, with few requests, because each takes
//! about a second through a standby.
//!
//! The relay answers only with counts. So all events are asked about together, and a group is
//! halved only if its events differ.

use std::collections::BTreeMap;

use pgoutbox_relay::control::ParkedAnswer;
use pgoutbox_relay::parked::ParkedFilter;

use super::id_filter;

/// Returns an answer for each of `ids`, which are rows of `table`. Its counts only say whether the
/// event is held, in flight or neither. The IDs that remain when the relay stops answering are
/// omitted.
pub(super) async fn locate_each<F: Future<Output = Option<ParkedAnswer>>>(
    locate: &impl Fn(ParkedFilter) -> F,
    table: &str,
    ids: &[String],
) -> BTreeMap<String, ParkedAnswer> {
    let mut answers = BTreeMap::new();
    let mut groups = if ids.is_empty() { Vec::new() } else { vec![ids] };
    while let Some(group) = groups.pop() {
        let Some(answer) = locate(id_filter(table, group)).await else { break };

        let size = group.len() as u64;
        let are_alike = [(0, 0), (size, 0), (0, size)].contains(&(answer.events, answer.waiting));
        if are_alike || size == 1 {
            for id in group {
                answers.insert(id.clone(), answer);
            }
        } else {
            let (older, newer) = group.split_at(group.len() / 2);
            groups.extend([newer, older]);
        }
    }
    answers
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    /// Locates the events 10 to 29, of which the first `in_flight` are in memory. Returns how many
    /// were found there, and the number of requests.
    async fn locate_twenty(in_flight: usize) -> (usize, u32) {
        let ids: Vec<String> = (10..30).map(|n| n.to_string()).collect();
        let requests = Cell::new(0);
        let locate = |filter: ParkedFilter| {
            requests.set(requests.get() + 1);
            let events = filter.ids.iter().filter(|id| ids[..in_flight].contains(id)).count();
            ready(Some(ParkedAnswer { events: events as u64, ..ParkedAnswer::default() }))
        };

        let answers = locate_each(&locate, "public.outbox", &ids).await;
        assert_eq!(answers.len(), ids.len());
        (answers.values().take_while(|it| it.events > 0).count(), requests.get())
    }

    #[tokio::test]
    async fn only_events_that_differ_take_further_requests() {
        assert_eq!(locate_twenty(0).await, (0, 1));
        assert_eq!(locate_twenty(20).await, (20, 1));
        assert_eq!(locate_twenty(5).await, (5, 5));
    }
}
