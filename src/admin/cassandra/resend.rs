//! `pgoutbox resend`: one request for all shards of a group.

use std::collections::BTreeMap;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::refuse_options;
use crate::admin::resend::{
    ResendForecast, ResendOptions, ResendPlan, ResendStore, nothing, refuse_compacted,
};
use crate::cassandra::offset::{Cursor, Offset, ago, minute_of};
use crate::cassandra::outbox::Row;
use crate::cassandra::preflight::Connected;
use crate::cassandra::resend::{ResendCount, count};
use crate::cassandra::scan::{first_minute, whole};
use crate::cassandra::store::parked::{ParkedIndex, Record};
use crate::cassandra::store::progress::Progress;
use crate::cassandra::store::requests::{ResendExtension, ResendRequest};
use crate::cassandra::store::table::StatePartition;
use crate::config::{CassandraConfig, Config};
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::{counted, parse_duration};
use crate::relay::parked::Fate;
use crate::report::resend::{ResendProgress, ResendStatus};
use crate::routing::{Router, ordering_hash};

pub struct GroupResends {
    pub(super) connected: Connected,
    config: Config,
}

impl GroupResends {
    pub async fn open(config: &Config, cassandra: &CassandraConfig) -> Result<Self, Failure> {
        Ok(Self { connected: Connected::open(cassandra).await?, config: config.clone() })
    }

    /// Counts the request's events, and checks their destinations.
    pub(super) async fn measure(
        &self,
        request: ResendRequest,
        mut notes: Vec<String>,
    ) -> Result<ResendPlan<ResendRequest>, Failure> {
        let outbox = &self.connected.outbox;
        let mut forecast = ResendForecast::new(request.extension.to.clone());
        // Without a redirect, the events of a parked key are parked behind it instead of being omitted.
        if forecast.redirect.is_some() {
            self.omit_parked_keys(&mut forecast).await?;
        }

        let mut router = Router::new(&self.config);
        let visit = |topic: &str, row: &Row| {
            forecast.add(&mut router, &outbox.event(topic, row, None), 1);
        };
        let ResendCount { events, followers, keys } =
            count(&self.connected, &request, visit).await?;
        if events == 0 {
            notes.insert(0, "no delivered events match".to_owned());
            return Err(Failure::definite(notes.join("; ")));
        }
        if request.extension.only {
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

    /// Tells `forecast` which keys have parked events in any shard.
    async fn omit_parked_keys(&self, forecast: &mut ResendForecast) -> Result<(), Failure> {
        let Connected { outbox, registry, group } = &self.connected;
        for relay in registry.relays(group) {
            let index = ParkedIndex::read(&relay, &outbox.config.events).await?;
            let (keyspace, table) = index.table();
            let parked = index.records.values().filter(|record| record.fate == Fate::Parked);
            for key in parked.filter_map(Record::key) {
                forecast.omit_parked_key(ordering_hash(&keyspace, &table, &key));
            }
        }
        Ok(())
    }

    /// Each shard with its last request.
    pub(super) async fn shards(
        &self,
    ) -> Result<Vec<(StatePartition, Progress, Option<ResendRequest>)>, Failure> {
        let mut shards = Vec::new();
        for relay in self.connected.registry.relays(&self.connected.group) {
            let progress = self.connected.lease(&relay).await?.progress;
            let request = ResendRequest::read(&relay).await?;
            shards.push((relay, progress, request));
        }
        Ok(shards)
    }
}

impl ResendStore for GroupResends {
    type Request = ResendRequest;

    async fn plan(
        &self,
        options: &ResendOptions,
    ) -> Result<Option<ResendPlan<ResendRequest>>, Failure> {
        let ResendOptions { ids, key, aggregate_type: topic, since, until, .. } = options;
        refuse_options([
            ("--type", options.event_type.is_some()),
            ("--table", options.table.is_some()),
        ])?;
        if !options.all
            && ids.is_empty()
            && [key, topic, since, until].iter().all(|it| it.is_none())
        {
            return Ok(None);
        }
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
                only: options.only,
                to: options.target(&self.config)?,
                strays: Vec::new(),
            },
            ..ResendRequest::default()
        };
        let earliest = request.since.max(request.ids.iter().copied().min().map(Offset::time));
        let outbox = &self.connected.outbox;
        let mut notes = Vec::new();
        for name in
            outbox.config.topics.iter().filter(|name| topic.as_ref().is_none_or(|it| it == *name))
        {
            // A bucket can have a row of the next minute.
            let period =
                earliest.map_or(0, |time| minute_of(time) - 1)..minute_of(Timestamp::now()) + 1;
            let first =
                first_minute(outbox, name, whole(0..outbox.config.partitions), period).await?;
            request.from.extend(first.map(|minute| (name.clone(), Cursor::start(minute))));
            let cleaned = self
                .connected
                .registry
                .cleaned(name)
                .await?
                .filter(|cleaned| earliest < Some(*cleaned));
            notes.extend(cleaned.map(|time| {
                format!("retention has deleted the rows of topic `{name}` up to {time}")
            }));
        }
        self.measure(request, notes).await.map(Some)
    }

    async fn apply(&self, request: &ResendRequest) -> Result<(), Failure> {
        let busy = || {
            Failure::definite("a resend is already in progress").fix(format!(
                "show its progress with `{RESEND}` or cancel it with `{RESEND} --cancel`"
            ))
        };
        let shards = self.shards().await?;
        if shards
            .iter()
            .any(|(_, progress, old)| old.as_ref().is_some_and(|it| it.is_open(progress)))
        {
            return Err(busy());
        }
        let rate = request.rate.map(|rate| rate.div_ceil(self.connected.group.shards));
        for (relay, _, old) in shards {
            ResendRequest { rate, ..request.clone() }
                .store(&relay, old.as_ref())
                .await?
                .then_some(())
                .ok_or_else(busy)?;
        }
        Ok(())
    }

    async fn latest(&self) -> Result<ResendStatus, Failure> {
        let shards = self.shards().await?;
        let request = shards
            .iter()
            .filter_map(|(.., it)| it.clone())
            .max_by_key(|it| it.asked_at)
            .ok_or_else(nothing)?;
        let asked = shards
            .iter()
            .filter(|(.., it)| it.as_ref().is_some_and(|it| it.asked_at == request.asked_at));
        let states: Vec<_> = asked
            .map(|(_, it, _)| {
                it.resend.clone().filter(|it| it.asked_at == request.asked_at).unwrap_or_default()
            })
            .collect();
        if states.len() < shards.len() && states.iter().all(|it| it.ended_at.is_some()) {
            return Err(Failure::definite("the last resend did not reach every shard")
                .fix("request it again"));
        }
        if request.from.is_empty()
            && !request.is_canceled
            && states.iter().any(|it| it.ended_at.is_some() && !it.is_extended)
        {
            return Err(Failure::definite(
                "a relay of an earlier release has ignored the last resend",
            )
            .fix("upgrade all relays of the group, and request it again"));
        }
        let each = states.into_iter().map(|it| ResendProgress {
            sent: it.sent,
            not_sent: it.not_sent,
            refused: it.refused,
            left_out: it.left_out,
            stopped: it.stopped + it.rejected_keys.len() as u64,
            started: None,
            cursor: None,
            waits: it.waits,
            ended_at: it.ended_at,
        });
        let progress = each.reduce(ResendProgress::merge).unwrap_or_default();
        Ok(ResendStatus { events: request.events, is_canceled: request.is_canceled, progress })
    }

    async fn cancel(&self, force: bool) -> Result<Option<String>, Failure> {
        let mut is_canceled = false;
        let mut has_followers = false;
        for (relay, progress, request) in self.shards().await? {
            if let Some((stored, open)) =
                request.zip(ResendRequest::read_open(&relay, &progress).await?)
            {
                is_canceled |= stored.cancel(&relay, force).await?;
                has_followers |= !open.extension.only;
            }
        }
        is_canceled.then_some(()).ok_or_else(nothing)?;
        let ResendStatus { events, progress, .. } = self.latest().await?;
        let rest = counted(events.saturating_sub(progress.sent), "event");
        Ok(has_followers.then(|| match force {
        true => "the last record of a resent key may now be an old event".to_owned(),
        false => format!("up to {rest} still follow, so that each started key ends with its newest event; to stop now: `{RESEND} --cancel --force`"),
    }))
    }
}

/// An age, or an ISO 8601 time whose seconds, time of day and zone (UTC) may be omitted.
fn parse_time(text: &str) -> Result<Timestamp, Failure> {
    let (date, rest) = text.split_once([' ', 'T']).unwrap_or((text, "00:00"));
    let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    let seconds = if clock.trim().len() == 5 { ":00" } else { "" };
    let zone = match zone.len() {
        0 => "Z".to_owned(),
        3 => format!("{zone}:00"),
        _ => zone.to_owned(),
    };
    let time = OffsetDateTime::parse(&format!("{date}T{}{seconds}{zone}", clock.trim()), &Rfc3339);
    parse_duration(text).map(ago).or(time.ok().map(Timestamp::from)).ok_or_else(|| {
        Failure::configuration(format!("`{text}` is not a time"))
            .fix("use a timestamp or an age, such as `--since '2026-01-02 03:04'` or `--since 2h`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_omit_its_tail() {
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
