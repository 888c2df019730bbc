//! `pgoutbox resend`: one request for all shards of a group.

use std::collections::BTreeMap;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::refuse_options;
use crate::admin::resend::{ResendOptions, ResendPlan, ResendStore, nothing};
use crate::cassandra::inventory::Inventory;
use crate::cassandra::offset::{Cursor, Offset, ago, minute_of};
use crate::cassandra::preflight::Connected;
use crate::cassandra::resend::count;
use crate::cassandra::store::progress::Progress;
use crate::cassandra::store::requests::ResendRequest;
use crate::cassandra::store::table::StatePartition;
use crate::config::CassandraConfig;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::parse_duration;
use crate::report::resend::{ResendProgress, ResendStatus};

pub struct GroupResends(Connected);

impl GroupResends {
    pub async fn open(cassandra: &CassandraConfig) -> Result<Self, Failure> {
        Connected::open(cassandra).await.map(Self)
    }

    /// Each shard with its last request.
    async fn shards(
        &self,
    ) -> Result<Vec<(StatePartition, Progress, Option<ResendRequest>)>, Failure> {
        let mut shards = Vec::new();
        for relay in self.0.registry.relays(&self.0.group) {
            let (progress, request) =
                (self.0.lease(&relay).await?.progress, ResendRequest::read(&relay).await?);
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
            ("--only", options.only),
            ("--topic", options.topic.is_some()),
            ("--exchange", options.exchange.is_some()),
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
            ..ResendRequest::default()
        };
        let earliest = request.since.max(request.ids.iter().copied().min().map(Offset::time));
        let (inventory, mut notes) = (Inventory::read(&self.0.outbox).await?, Vec::new());
        for name in self
            .0
            .outbox
            .config
            .topics
            .iter()
            .filter(|name| topic.as_ref().is_none_or(|it| it == *name))
        {
            // A bucket can have a row of the next minute.
            let first =
                inventory.first(name, earliest.map_or(0, |time| minute_of(time) - 1)).await?;
            request.from.extend(first.map(|minute| (name.clone(), Cursor::start(minute))));
            let cleaned =
                self.0.registry.cleaned(name).await?.filter(|cleaned| earliest < Some(*cleaned));
            notes.extend(cleaned.map(|time| {
                format!("retention has deleted the rows of topic `{name}` up to {time}")
            }));
        }
        let (events, keys) = count(&self.0, &request).await?;
        if events == 0 {
            notes.insert(0, "no delivered events match".to_owned());
            return Err(Failure::definite(notes.join("; ")));
        }
        Ok(Some(ResendPlan { request: ResendRequest { events, ..request }, events, keys, notes }))
    }

    async fn apply(&self, request: &ResendRequest) -> Result<(), Failure> {
        let busy = || {
            Failure::definite("a resend is already in progress")
                .fix("show its progress with `pgoutbox resend` or cancel it with `pgoutbox resend --cancel`")
        };
        let shards = self.shards().await?;
        if shards
            .iter()
            .any(|(_, progress, old)| old.as_ref().is_some_and(|it| it.is_open(progress)))
        {
            return Err(busy());
        }
        let rate = request.rate.map(|rate| rate.div_ceil(self.0.group.shards));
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
        let ends: Option<Vec<_>> = states.iter().map(|it| it.ended_at).collect();
        let (sent, ended_at) =
            (states.iter().map(|it| it.sent).sum(), ends.and_then(|it| it.into_iter().max()));
        Ok(ResendStatus {
            events: request.events,
            is_canceled: request.is_canceled,
            progress: ResendProgress { sent, ended_at, ..ResendProgress::default() },
        })
    }

    async fn cancel(&self) -> Result<(), Failure> {
        let mut is_canceled = false;
        for (relay, progress, request) in self.shards().await? {
            if let Some(old) = request.filter(|it| it.is_open(&progress)) {
                is_canceled |= ResendRequest { is_canceled: true, ..old.clone() }
                    .store(&relay, Some(&old))
                    .await?;
            }
        }
        is_canceled.then_some(()).ok_or_else(nothing)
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
