//! Implements `pgoutbox resend` for Cassandra. It stores one request for each shard of the group,
//! and combines the progress that they report. The running relays do the sending.
//!
//! Unless `--only` is given, a resend includes the *followers* of the selected events: the later
//! events of their keys, so that each key ends on its newest event. A request is identified by
//! `asked_at`, the time at which it was made, and its `from` maps each topic to the cursor at which
//! to start.

use std::collections::{BTreeMap, HashMap};

use pgoutbox_cassandra::offset::{Cursor, Offset, ago, minute_of};
use pgoutbox_cassandra::outbox::{Row, RowId};
use pgoutbox_cassandra::preflight::GroupConnection;
use pgoutbox_cassandra::resend::{ResendCount, count};
use pgoutbox_cassandra::scan::{first_minute_with_rows, whole_partitions};
use pgoutbox_cassandra::store::parked::ParkedIndex;
use pgoutbox_cassandra::store::progress::Progress;
use pgoutbox_cassandra::store::requests::{ResendExtension, ResendRequest};
use pgoutbox_cassandra::store::table::StatePartition;
use pgoutbox_config::{CassandraConfig, Config};
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{MAX_DURATION, at_most, counted, parse_duration};
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_report::resend::{ResendProgress, ResendStatus};
use pgoutbox_routing::{Router, ordering_hash};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::reject_postgres_options;
use crate::resend::{
    ResendForecast, ResendOptions, ResendPlan, ResendStore, no_resend_failure, refuse_compacted,
};

/// Plans, requests, reports and cancels the resends of one group.
pub struct GroupResends {
    pub(super) connected: GroupConnection,
    config: Config,
}

impl GroupResends {
    #[boxed]
    pub async fn open(config: &Config, cassandra: &CassandraConfig) -> Result<Self, Failure> {
        Ok(Self { connected: GroupConnection::open(cassandra).await?, config: config.clone() })
    }

    /// Turns `request` into a plan, by counting its events and checking their destinations. `notes`
    /// are shown to the operator with the plan. Fails if no event matches.
    pub(super) async fn plan_request(
        &self,
        request: ResendRequest,
        mut notes: Vec<String>,
    ) -> Result<ResendPlan<ResendRequest>, Failure> {
        let outbox = &self.connected.outbox;
        let mut forecast = ResendForecast::new(request.extension.to.clone());
        let set_aside = self.read_parked_events(&mut forecast).await?;

        let mut router = Router::new(&self.config);
        let visit = |topic: &str, row: &Row| {
            // A parked event has the row's UUID as the column stores it.
            let offset = outbox.offset_order.convert(row.id.offset);
            let state = set_aside.get(&(topic.to_owned(), RowId { offset, ..row.id })).copied();
            let extra_headers = None;
            let event_count = 1;
            forecast.add(&mut router, &outbox.event(topic, row, extra_headers), state, event_count);
        };
        let ResendCount { events, followers, keys } =
            count(&self.connected, &request, visit).await?;
        if events == 0 {
            notes.insert(0, "no delivered events match".to_owned());
            return Err(Failure::definite(notes.join("; ")));
        }
        if request.extension.only {
            // Without the followers, compaction would keep an old event as the last record of its
            // key.
            refuse_compacted(&self.config, &forecast).await?;
        }
        forecast.later_events = followers;
        notes.extend(forecast.note_on_later_events());

        let relay = format!(
            "`{}`, group `{}` in keyspace `{}`",
            self.config.name, self.connected.group.name, outbox.config.keyspace
        );
        let request = ResendRequest { events, ..request };
        Ok(ResendPlan { request, events, keys, forecast, relay, notes })
    }

    /// Tells `forecast` which keys the resend omits because they have parked events in any shard.
    /// Returns the state of each skipped or dead event, by the topic and the ID of its row.
    async fn read_parked_events(
        &self,
        forecast: &mut ResendForecast,
    ) -> Result<HashMap<(String, RowId), ParkedState>, Failure> {
        let GroupConnection { outbox, registry, group } = &self.connected;
        let mut set_aside = HashMap::new();
        for state_partition in registry.relay_states(group) {
            let index = ParkedIndex::read(&state_partition, &outbox.config.event_table).await?;
            let (keyspace, table) = index.table();
            for record in index.records.values() {
                if record.state.is_set_aside()
                    && let Some(row) = record.origin()
                {
                    set_aside.insert(row, record.state);
                }
                // Only a resend to another destination omits a key. An ordinary resend parks its
                // events behind those that are already parked.
                if record.state == ParkedState::Parked
                    && forecast.redirect.is_some()
                    && let Some(key) = record.key()
                {
                    forecast.omit_parked_key(ordering_hash(&keyspace, &table, &key));
                }
            }
        }
        Ok(set_aside)
    }

    /// Reads, for each shard, the partition that stores its state, its progress, and its last
    /// resend request.
    pub(super) async fn read_shards(
        &self,
    ) -> Result<Vec<(StatePartition, Progress, Option<ResendRequest>)>, Failure> {
        let mut shards = Vec::new();
        for state_partition in self.connected.registry.relay_states(&self.connected.group) {
            let progress = self.connected.read_lease(&state_partition).await?.progress;
            let request = ResendRequest::read(&state_partition).await?;
            shards.push((state_partition, progress, request));
        }
        Ok(shards)
    }
}

impl ResendStore for GroupResends {
    type Request = ResendRequest;

    /// Plans the resend that `options` select. Returns `None` if they have neither a filter nor
    /// `--all`.
    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<ResendRequest>>, Failure> {
        // In a Cassandra outbox, the topic takes the role of the aggregate type.
        let ResendOptions { ids, key, aggregate_type: topic, since, until, .. } = options;
        reject_postgres_options([
            ("--type", options.event_type.is_some()),
            ("--table", options.table.is_some()),
        ])?;
        let has_filter =
            !ids.is_empty() || [key, topic, since, until].iter().any(|option| option.is_some());
        if !options.all && !has_filter {
            return Ok(None);
        }

        // The events of one key are always in one topic.
        let only = options.omits_later_events(/* has_default_keys */ true);
        let mut request = ResendRequest {
            asked_at: Timestamp::now(),
            from: BTreeMap::new(),
            ids: ids
                .iter()
                .map(|id| id.parse())
                .collect::<Result<_, _>>()
                .map_err(Failure::configuration)?,
            key: key.clone(),
            since: since.as_deref().map(parse_time).transpose()?,
            until: until.as_deref().map(parse_time).transpose()?,
            rate: options.rate,
            extension: ResendExtension {
                only,
                to: options.validated_redirect(&self.config)?,
                strays: Vec::new(),
            },
            ..ResendRequest::default()
        };

        // No selected row precedes `--since` or the oldest of the IDs, which are time-based UUIDs.
        let oldest_id_time = request.ids.iter().copied().min().map(Offset::time);
        let earliest = [request.since, oldest_id_time].into_iter().flatten().max();
        let outbox = &self.connected.outbox;
        let mut notes = Vec::new();
        for name in &outbox.config.topics {
            if topic.as_ref().is_some_and(|selected| selected != name) {
                continue;
            }

            // Rows are stored in one bucket per minute, but a bucket can have a row of the next
            // minute. So the search for the topic's first row starts one minute early. The range
            // includes the current minute.
            let start_minute = earliest.map_or(0, |time| minute_of(time) - 1);
            let end_minute = minute_of(Timestamp::now()) + 1;
            let all_partitions = whole_partitions(0..outbox.config.partitions);
            let first =
                first_minute_with_rows(outbox, name, all_partitions, start_minute..end_minute)
                    .await?;
            if let Some(minute) = first {
                request.from.insert(name.clone(), Cursor::start(minute));
            }

            if let Some(deleted_until) = self.connected.registry.cleaned_before(name).await?
                && earliest.is_none_or(|earliest| earliest < deleted_until)
            {
                notes.push(format!(
                    "retention has deleted the rows of topic `{name}` up to {deleted_until}"
                ));
            }
        }
        let plan = self.plan_request(request, notes).await?;
        if only {
            options.refuse_own_destination(&plan.forecast)?;
        }
        Ok(Some(plan))
    }

    /// Stores the request for every shard. Fails if a shard has not finished its previous resend.
    async fn apply(&self, request: &ResendRequest) -> Result<(), Failure> {
        let busy = || {
            Failure::definite("a resend is already in progress").fix(format!(
                "show its progress with `{RESEND}` or cancel it with `{RESEND} --cancel`"
            ))
        };
        let shards = self.read_shards().await?;
        for (_, progress, previous) in &shards {
            if previous.as_ref().is_some_and(|previous| previous.is_unfinished(progress)) {
                return Err(busy());
            }
        }

        // The shards share the rate limit equally.
        let rate = request.rate.map(|rate| rate.div_ceil(self.connected.group.shards));
        for (state_partition, _, previous) in shards {
            let shard_request = ResendRequest { rate, ..request.clone() };
            // Nothing is stored if another command has replaced the previous request in the
            // meantime.
            let was_stored = shard_request.store(&state_partition, previous.as_ref()).await?;
            if !was_stored {
                return Err(busy());
            }
        }
        Ok(())
    }

    /// Returns the status of the most recent resend, combined over all shards.
    async fn latest(&self) -> Result<ResendStatus, Failure> {
        let shards = self.read_shards().await?;
        let request = shards
            .iter()
            .filter_map(|(.., stored_request)| stored_request.clone())
            .max_by_key(|stored_request| stored_request.asked_at)
            .ok_or_else(no_resend_failure)?;

        // Collect the resend's state in each shard that has this request. A shard that has not
        // started it yet gets the default state.
        let mut states = Vec::new();
        for (_, progress, stored_request) in &shards {
            if stored_request.as_ref().is_some_and(|stored| stored.asked_at == request.asked_at) {
                let state =
                    progress.resend.clone().filter(|state| state.asked_at == request.asked_at);
                states.push(state.unwrap_or_default());
            }
        }

        // Some shards lack the request if `apply` was interrupted. Report that once the other
        // shards have finished.
        if states.len() < shards.len() && states.iter().all(|state| state.ended_at.is_some()) {
            return Err(Failure::definite("the last resend did not reach every shard")
                .fix("request it again"));
        }

        // `refused` describes the first few events that were not sent, and `left_out` counts the
        // keys that were omitted because they have parked events.
        let progress_per_shard = states.into_iter().map(|state| ResendProgress {
            sent: state.sent,
            not_sent: state.not_sent,
            refused: state.refused,
            left_out: state.left_out,
            // `stopped` counts the keys whose events could not all be resent, which includes the
            // keys with a rejected event.
            stopped: state.stopped + state.rejected_keys.len() as u64,
            // Only the PostgreSQL backend uses these two fields.
            started: None,
            cursor: None,
            waits: state.waits,
            ended_at: state.ended_at,
        });
        let progress = progress_per_shard.reduce(ResendProgress::merge).unwrap_or_default();
        Ok(ResendStatus {
            requested_at: request.asked_at,
            events: request.events,
            is_canceled: request.is_canceled,
            progress,
        })
    }

    /// Cancels the resend in every shard. The relays still send the followers of the keys that they
    /// have started, unless `force` is set. Returns a note on that for the operator, or `None`
    /// if the resend has no followers.
    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure> {
        let mut is_canceled = false;
        let mut has_followers = false;
        for (state_partition, progress, request) in self.read_shards().await? {
            // `cancel` needs the request exactly as it is `stored`, for its compare-and-set.
            // `unfinished` is the same request with its `ResendExtension`, or `None` if the shard
            // has ended the resend.
            let unfinished = ResendRequest::read_unfinished(&state_partition, &progress).await?;
            let (Some(stored), Some(unfinished)) = (request, unfinished) else { continue };
            let was_still_stored = stored.cancel(&state_partition, force).await?;
            if was_still_stored {
                is_canceled = true;
            }
            if !unfinished.extension.only {
                has_followers = true;
            }
        }
        if !is_canceled {
            return Err(no_resend_failure());
        }

        let ResendStatus { events, progress, .. } = self.latest().await?;
        let rest = counted(events.saturating_sub(progress.sent), "event");
        if !has_followers {
            return Ok(None);
        }
        let note = if force {
            "the last record of a resent key may now be an old event".to_owned()
        } else {
            format!(
                "up to {rest} still follow, so that each started key ends with its newest event; to stop now: `{RESEND} --cancel --force`"
            )
        };
        Ok(Some(note))
    }
}

/// Parses an age such as `2h`, or an ISO 8601 time whose seconds, time of day and zone (UTC) may be
/// omitted.
fn parse_time(text: &str) -> Result<Timestamp, Failure> {
    if let Some(age) = parse_duration(text) {
        let too_long =
            |requirement| Failure::configuration(format!("the age `{text}` {requirement}"));
        return at_most(age, MAX_DURATION).map(ago).map_err(too_long);
    }

    let (date, rest) = text.split_once([' ', 'T']).unwrap_or((text, "00:00"));
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    // Complete the text to RFC 3339: `HH:MM` (5 characters) lacks its seconds, and a zone `+HH` (3)
    // its minutes.
    let seconds = if clock.trim().len() == 5 { ":00" } else { "" };
    let zone = match zone.len() {
        0 => "Z".to_owned(),
        3 => format!("{zone}:00"),
        _ => zone.to_owned(),
    };
    let time = OffsetDateTime::parse(&format!("{date}T{}{seconds}{zone}", clock.trim()), &Rfc3339);
    time.map(Timestamp::from).map_err(|_| {
        Failure::configuration(format!("`{text}` is not a time"))
            .fix("use a timestamp or an age, such as `--since '2026-01-02 03:04'` or `--since 2h`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_omit_its_seconds_time_of_day_or_zone() {
        let parsed = |text| parse_time(text).map(|time| time.to_string()).ok();
        for text in [
            "2026-01-02",
            "2026-01-02 00:00",
            "2026-01-02T03:00+03",
            "2026-01-01 22:30:00.0 -01:30",
        ] {
            assert_eq!(parsed(text).unwrap(), "2026-01-02T00:00:00.000000Z", "{text}");
        }
        assert_eq!([parsed("yesterday"), parsed("2026-02-30"), parsed("")], [None, None, None]);
    }
}
