//! Finds the skipped events whose outbox rows retention has deleted, so that the store's worker
//! can delete those events too.
//!
//! Retention cannot do that itself, because only the holder of a relay's lease may write its parked
//! events. A skipped event must outlast its outbox row, or a resend would send that row.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Place, Value};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::ParkedState;

use super::index::ParkedIndex;
use crate::client::{Consistency, Param, Query, identifier};
use crate::outbox::{Outbox, RowId};
use crate::store::registry::Registry;

/// Limits the lookups of one search, during which the store runs no other job.
const MAX_LOOKUPS: usize = 200;

#[derive(Debug)]
pub struct SkipExpiry {
    pub outbox: Arc<Outbox>,
    pub registry: Registry,
}

impl SkipExpiry {
    /// Returns the places of some skipped events that are no longer needed, oldest first.
    pub(super) async fn find(&self, index: &ParkedIndex) -> Result<BTreeSet<Place>, Failure> {
        let mut cleaned_before = HashMap::new();
        let mut expired = BTreeSet::new();
        let mut lookups = 0;
        for (place, record) in index.iter().filter(|(_, it)| it.state == ParkedState::Skipped) {
            let Some((topic, id)) = record.origin() else { continue };
            if !cleaned_before.contains_key(&topic) {
                cleaned_before.insert(topic.clone(), self.registry.cleaned_before(&topic).await?);
            }
            let cutoff = cleaned_before.get(&topic).copied().flatten();
            if cutoff.is_none_or(|cutoff| id.offset.time() >= cutoff) {
                continue;
            }

            // The cutoff is no proof. Retention stores it before it deletes, and a row can be in a
            // later bucket than its offset suggests.
            for stored in index.load(&[place]).await? {
                if self.is_row_gone(&topic, id, &stored.event).await? {
                    expired.insert(place);
                }
            }
            lookups += 1;
            if lookups == MAX_LOOKUPS {
                break;
            }
        }
        Ok(expired)
    }

    /// Returns whether every replica has lost the row that `event` came from.
    async fn is_row_gone(
        &self,
        topic: &str,
        id: RowId,
        event: &OutboxEvent,
    ) -> Result<bool, Failure> {
        let bucket = event.shape.column_index("bucket").and_then(|index| event.tuple.value(index));
        let Some(Value::Text(bucket)) = bucket else { return Ok(false) };
        let bucket = String::from_utf8_lossy(bucket);

        let Outbox { client, config, name, bucket_condition, .. } = &*self.outbox;
        let offset = identifier(&config.columns.offset);
        let text = format!(
            "SELECT {offset} FROM {} WHERE {bucket_condition} AND {offset} = ?",
            name.cql()
        );
        let values: [Param; 4] =
            [topic.into(), id.partition.into(), (&*bucket).into(), id.offset.into()];
        let found = client.run(name, &Query::new(text, values), Consistency::All).await?;
        Ok(found.rows.is_empty())
    }
}
