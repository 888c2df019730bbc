//! Plans the resends that repair incomplete keys, and dismisses such keys.

use super::{ResendJobs, ResendOptions};
use crate::postgres::jobs::resend::SelectedRow;
use crate::postgres::store::Edit;
use crate::postgres::store::incomplete::{self, IncompleteEdit, IncompleteEntry};
use crate::primitives::failure::Failure;
use crate::routing::ResendTarget;

impl ResendOptions {
    /// One resend for each recorded table, and one for the other keys of each target. Each comes with the entries that it covers.
    pub fn repairs(entries: &[IncompleteEntry]) -> Vec<(Self, Vec<IncompleteEntry>)> {
        let scope = |entry: &IncompleteEntry| {
            let is_whole = entries.iter().any(|it| {
                it.key.is_none()
                    && !it.is_rerouted()
                    && (&it.table, &it.to) == (&entry.table, &entry.to)
            });
            (entry.to.clone(), is_whole.then(|| entry.table.to_string()))
        };
        let mut rest: Vec<_> =
            entries.iter().filter(|it| it.missing.cause.is_repairable()).cloned().collect();
        let mut repairs = Vec::new();
        while let Some(first) = rest.first().map(scope) {
            let group: Vec<_> = rest.extract_if(.., |it| scope(it) == first).collect();
            let (to, table) = first;
            let mut options = table.map_or_else(
                || Self::from_first_missing(&group),
                |it| Self { table: Some(it), all: true, ..Self::default() },
            );
            match to {
                Some(ResendTarget::Topic(topic)) => options.topic = Some(topic),
                Some(ResendTarget::Exchange(exchange, key)) => {
                    options.exchange = Some(exchange);
                    options.routing_key = key;
                }
                None => {}
            }
            repairs.push((options, group));
        }
        repairs
    }

    fn from_first_missing(entries: &[IncompleteEntry]) -> Self {
        let row = |it: &IncompleteEntry| SelectedRow {
            table: it.table.to_string(),
            id: it.missing.event.clone(),
            created_at: None,
        };
        // The filter knows a `char(n)` ID without its padding.
        let mut ids: Vec<_> = entries
            .iter()
            .flat_map(|it| [&*it.missing.event, it.missing.event.trim_end_matches(' ')])
            .map(str::to_owned)
            .collect();
        ids.dedup();
        Self { ids, rows: Some(entries.iter().map(row).collect()), ..Self::default() }
    }
}

impl ResendJobs {
    pub async fn dismiss(&self, entries: Vec<IncompleteEntry>) -> Result<(), Failure> {
        let edit = Edit::begin(&self.session, &self.set).await?;
        incomplete::edit(
            &self.session,
            &self.set,
            &Vec::from_iter(entries.into_iter().map(IncompleteEdit::Remove)),
        )
        .await?;
        edit.end().await
    }
}
