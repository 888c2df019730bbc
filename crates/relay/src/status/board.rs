//! Keeps the web UI's traffic statistics for one sink: the rate, the delays and the last error of
//! each destination.
//!
//! The core's dispatcher feeds it. Acknowledgements are counted only while the web UI is open, and
//! only a bounded number of destinations is listed. An event's *delay* is the time from its commit
//! to its acknowledgement.
//!
//! The *board* is the table of these statistics, with one *row* for each destination and one for
//! the sink's total. It also has a row for each *path*, which is a table together with a route that
//! its events take, and one for the total of each route.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::LatencyHistogram;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, RoutedEvent};
use tokio::time::Instant;

use super::journal::{
    ActivityEntry, Journal, PathTraffic, RouteTraffic, SampledOutcome, Tone, Traffic,
};
use crate::parked::qualified_name;

/// The most destinations that have a row of their own. The others count only in the sink's total.
const MAX_LISTED_DESTINATIONS: usize = 20;

/// The most tables that have a row of their own for one route. The others count only in the totals.
const MAX_TABLES_PER_ROUTE: usize = 50;

/// For this long after an error, a row keeps its place ahead of busier ones.
const RECENT_ERROR_SECONDS: f64 = 60.0;

/// The length of a counting period. Rates and delays cover the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(5);

/// A rate is computed over at least this time, so that it does not spike just after counting has
/// begun.
const MIN_RATE_SECONDS: f64 = 0.25;

#[derive(Debug)]
pub struct TrafficBoard {
    /// The relay's recent history, which the web UI shows.
    journal: Journal,
    /// Whether the web UI is open, so that acknowledgements are counted.
    is_watched: bool,
    total: BoardRow,
    destinations: BusiestRows<Destination>,
    /// The rows of each route, by its index.
    routes: BTreeMap<u16, RouteRows>,
    current_period_start: Instant,
    previous_period_start: Instant,
}

#[derive(Debug)]
struct RouteRows {
    total: BoardRow,
    /// The rows of the route's paths, by schema and table.
    tables: BusiestRows<(String, String)>,
}

/// A bounded list of rows that converges on the failing and the busiest keys.
///
/// After a period in which a key found no room, the quietest rows are removed. The next events take
/// their places, and those most likely belong to busy keys.
#[derive(Debug)]
struct BusiestRows<Key> {
    rows: Vec<(Key, BoardRow)>,
    capacity: usize,
    /// Whether a key has found no room in the current period.
    has_overflowed: bool,
    /// Whether a key found no room in the previous period, whose counts are therefore incomplete.
    had_overflowed: bool,
}

#[derive(Debug, Default)]
struct BoardRow {
    /// The histogram of delays in the current period.
    current_delays: LatencyHistogram,
    previous_delays: LatencyHistogram,
    /// Whether the row's events of the previous period may have gone uncounted.
    lacks_previous_period: bool,
    last_error: Option<ActivityEntry>,
    /// The number of events that are not acknowledged yet.
    waiting: u64,
    /// The commit time of the oldest waiting event.
    oldest_commit_micros: Option<i64>,
}

/// How long the counting periods have lasted so far.
#[derive(Clone, Copy)]
struct CountedSeconds {
    current_period: f64,
    both_periods: f64,
}

impl TrafficBoard {
    pub fn new(journal: Journal, now: Instant) -> Self {
        Self {
            journal,
            is_watched: false,
            total: BoardRow::default(),
            destinations: BusiestRows::new(MAX_LISTED_DESTINATIONS),
            routes: BTreeMap::new(),
            current_period_start: now,
            previous_period_start: now,
        }
    }

    /// Counts an acknowledged event, and offers it to the journal's sample of recent events.
    pub fn on_acknowledged(&mut self, event: &RoutedEvent, delay_seconds: f64) {
        self.journal.record_latency(delay_seconds);
        if self.journal.would_sample(SampledOutcome::Acknowledged) {
            let destination = event.destination.name();
            let no_reason = "";
            self.journal.sample_event(
                &event.event,
                &destination,
                SampledOutcome::Acknowledged,
                no_reason,
            );
        }
        if self.is_watched {
            self.update_rows(event, |row| row.current_delays.add(delay_seconds));
        }
    }

    /// Records a failure as the last error of its destination and of the sink.
    pub fn on_failed(&mut self, destination: &Destination, failure: &Failure) {
        let error = ActivityEntry::now(Tone::Warning, failure.to_string());
        if let Some(row) = self.destination_row(destination) {
            row.last_error = Some(error.clone());
        }
        self.total.last_error = Some(error);
    }

    fn destination_row(&mut self, destination: &Destination) -> Option<&mut BoardRow> {
        self.destinations.find_or_add(|it| it == destination, || destination.clone())
    }

    /// Applies `update` to each row in which `event` counts.
    fn update_rows(&mut self, event: &RoutedEvent, update: impl Fn(&mut BoardRow)) {
        update(&mut self.total);
        if let Some(row) = self.destination_row(&event.destination) {
            update(row);
        }

        let route = self.routes.entry(event.route.0).or_insert_with(|| RouteRows {
            total: BoardRow::default(),
            tables: BusiestRows::new(MAX_TABLES_PER_ROUTE),
        });
        update(&mut route.total);
        let shape = &event.event.shape;
        let path_row = route.tables.find_or_add(
            |(schema, table)| *table == shape.table && *schema == shape.schema,
            || (shape.schema.clone(), shape.table.clone()),
        );
        if let Some(row) = path_row {
            update(row);
        }
    }

    fn all_rows(&mut self) -> impl Iterator<Item = &mut BoardRow> {
        let routes =
            self.routes.values_mut().flat_map(|it| it.tables.rows_mut().chain([&mut it.total]));
        self.destinations.rows_mut().chain(routes).chain([&mut self.total])
    }

    /// Returns the sink's total, followed by the statistics of each listed destination. `unsettled`
    /// are the sink's events that are not acknowledged.
    ///
    /// A call means that the web UI is open, so acknowledgements are counted from now until
    /// [`Self::stop_counting`].
    pub fn traffic<'a>(
        &mut self,
        sink: &str,
        unsettled: impl Iterator<Item = &'a RoutedEvent>,
        now: Instant,
    ) -> Vec<Traffic> {
        let starts_counting = !self.is_watched;
        self.is_watched = true;
        if starts_counting {
            self.current_period_start = now;
        }
        if starts_counting || now - self.current_period_start >= PERIOD {
            // When counting starts, any counts are left over from the last time that the UI was
            // open, and are discarded.
            self.start_period(starts_counting, now);
        }
        self.recount_waiting(unsettled);

        let seconds = CountedSeconds {
            current_period: (now - self.current_period_start).as_secs_f64(),
            both_periods: (now - self.previous_period_start).as_secs_f64(),
        };
        let traffic_of = |destination, row: &BoardRow| {
            let delays = row.current_delays.clone().merged_with(&row.previous_delays);
            Traffic {
                sink: sink.to_owned(),
                destination,
                rate: row.rate(seconds),
                waiting: row.waiting,
                oldest: row.oldest_commit_micros.map(Timestamp::from_micros),
                p99: delays.quantile(0.99),
                last_error: row.last_error.clone(),
                paths: Vec::new(),
                routes: Vec::new(),
            }
        };
        let rows = self
            .destinations
            .rows
            .iter()
            .map(|(name, row)| traffic_of(Some(name.name().into_owned()), row));
        let mut total = traffic_of(/* destination */ None, &self.total);
        for (route, route_rows) in &self.routes {
            total.routes.push(RouteTraffic {
                route: *route,
                rate: route_rows.total.rate(seconds),
                queued: route_rows.total.waiting,
            });
            for ((schema, table), row) in &route_rows.tables.rows {
                total.paths.push(PathTraffic {
                    table: qualified_name(schema, table),
                    route: *route,
                    rate: row.rate(seconds),
                    queued: row.waiting,
                });
            }
        }
        std::iter::once(total).chain(rows).collect()
    }

    /// Stops counting acknowledgements, because the web UI is no longer open.
    pub fn stop_counting(&mut self) {
        self.is_watched = false;
    }

    /// Starts the next period. The current counts become the previous ones, unless `discard_counts`
    /// is set.
    fn start_period(&mut self, discard_counts: bool, now: Instant) {
        self.previous_period_start = self.current_period_start;
        self.current_period_start = now;
        self.destinations.make_room();
        for route in self.routes.values_mut() {
            route.tables.make_room();
        }
        for row in self.all_rows() {
            let current = std::mem::take(&mut row.current_delays);
            row.previous_delays =
                if discard_counts { LatencyHistogram::default() } else { current };
            row.lacks_previous_period = false;
        }
    }

    /// Recomputes each row's number of unacknowledged events, and the commit time of the oldest.
    fn recount_waiting<'a>(&mut self, unsettled: impl Iterator<Item = &'a RoutedEvent>) {
        for row in self.all_rows() {
            row.waiting = 0;
            row.oldest_commit_micros = None;
        }
        for event in unsettled {
            let commit_micros = event.transaction.commit_time_micros;
            self.update_rows(event, |row| row.add_waiting(commit_micros));
        }
    }
}

impl<Key> BusiestRows<Key> {
    fn new(capacity: usize) -> Self {
        Self { rows: Vec::new(), capacity, has_overflowed: false, had_overflowed: false }
    }

    /// Returns the row whose key satisfies `is_key`, and adds it if necessary. Returns `None` if
    /// there is no room for another row.
    fn find_or_add(
        &mut self,
        is_key: impl Fn(&Key) -> bool,
        new_key: impl FnOnce() -> Key,
    ) -> Option<&mut BoardRow> {
        let known = self.rows.iter().position(|(key, _)| is_key(key));
        let index = known.unwrap_or(self.rows.len());
        if index >= self.capacity {
            self.has_overflowed = true;
        } else if known.is_none() {
            let row =
                BoardRow { lacks_previous_period: self.had_overflowed, ..BoardRow::default() };
            self.rows.push((new_key(), row));
        }
        self.rows.get_mut(index).map(|(_, row)| row)
    }

    fn rows_mut(&mut self) -> impl Iterator<Item = &mut BoardRow> {
        self.rows.iter_mut().map(|(_, row)| row)
    }

    /// Removes the quietest quarter of the rows if the period that ends now has overflowed.
    fn make_room(&mut self) {
        self.had_overflowed = std::mem::take(&mut self.has_overflowed);
        if !self.had_overflowed {
            return;
        }

        let now = Timestamp::now();
        self.rows.sort_by_key(|(_, row)| {
            let error_age = row.last_error.as_ref().map(|error| now.seconds_since(error.at));
            let is_failing = error_age.is_some_and(|age| age < RECENT_ERROR_SECONDS);
            Reverse((is_failing, row.current_delays.count() + row.waiting))
        });
        self.rows.truncate(self.capacity - self.capacity / 4);
    }
}

impl BoardRow {
    /// Returns the acknowledgements per second.
    fn rate(&self, counted: CountedSeconds) -> f64 {
        let seconds =
            if self.lacks_previous_period { counted.current_period } else { counted.both_periods };
        let acknowledged = self.current_delays.count() + self.previous_delays.count();
        acknowledged as f64 / seconds.max(MIN_RATE_SECONDS)
    }

    fn add_waiting(&mut self, commit_micros: i64) {
        self.waiting += 1;
        self.oldest_commit_micros = Some(
            self.oldest_commit_micros.map_or(commit_micros, |oldest| oldest.min(commit_micros)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row_of(list: &mut BusiestRows<u32>, key: u32) -> Option<&mut BoardRow> {
        list.find_or_add(|it| *it == key, || key)
    }

    #[test]
    fn the_rate_of_a_row_that_has_replaced_another_covers_only_its_own_period() {
        let mut list = BusiestRows::new(4);
        for key in 1..=5 {
            row_of(&mut list, key);
        }
        list.make_room();

        let row = row_of(&mut list, 5).unwrap();
        row.current_delays.add(0.01);
        assert_eq!(row.rate(CountedSeconds { current_period: 1.0, both_periods: 6.0 }), 1.0);
    }

    #[test]
    fn a_late_key_replaces_the_quietest_row_that_is_not_failing() {
        let mut list = BusiestRows::new(4);
        for (key, waiting) in [(1, 0), (2, 5), (3, 1), (4, 9)] {
            row_of(&mut list, key).unwrap().waiting = waiting;
        }
        let error = ActivityEntry::now(Tone::Warning, "rejected".to_owned());
        row_of(&mut list, 1).unwrap().last_error = Some(error);
        list.make_room();
        assert_eq!(list.rows.len(), 4, "no key has asked for room");

        assert!(row_of(&mut list, 5).is_none());
        list.make_room();
        assert!(row_of(&mut list, 5).is_some());
        assert_eq!(Vec::from_iter(list.rows.iter().map(|(key, _)| *key)), [1, 4, 2, 5]);
    }
}
