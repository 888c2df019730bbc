//! Limits a resend to another destination to the events that its filter selects.
//!
//! An ordinary resend adds the later events of each key, so that the key's consumers end on its
//! newest event. The consumers of another destination have not asked for those events, and may not
//! be allowed to see them.

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;

use super::{ResendForecast, ResendOptions};

impl ResendOptions {
    /// Whether the resend must send only the events that match its filter, as with `--only`.
    /// `has_default_keys` says that each ordering key is an aggregate.
    ///
    /// A redirect whose filter selects whole keys needs no such limit, because the later events of
    /// a key match too. The relay then still makes each key end on its newest event.
    pub(crate) fn omits_later_events(&self, has_default_keys: bool) -> bool {
        let selects_by_event = !self.ids.is_empty()
            || self.event_type.is_some()
            || self.since.is_some()
            || self.until.is_some();
        let selects_by_aggregate = self.key.is_some() || self.aggregate_type.is_some();
        let splits_keys = selects_by_event || (selects_by_aggregate && !has_default_keys);
        // A repair names the first missing row of each key, and stands for the rest of that key.
        let is_repair = self.rows.is_some();
        self.only || (self.redirect().is_some() && splits_keys && !is_repair)
    }

    /// Fails if a redirect that omits later events names the destination to which some of its
    /// events are routed anyway, unless `--only` accepts that their keys can end on an old
    /// event.
    pub(crate) fn refuse_own_destination(&self, forecast: &ResendForecast) -> Result<(), Failure> {
        let undiverted = forecast.sendable - forecast.diverted;
        if self.only || undiverted == 0 {
            return Ok(());
        }
        Err(Failure::configuration(format!(
            "the redirect names the routed destination of {}, whose keys could end on an old event there",
            counted(undiverted, "selected event")
        ))
        .fix("omit the redirect to resend the later events of each key too, or add `--only`"))
    }
}

/// Whether every outbox table is ordered by its aggregates.
pub(super) fn has_default_keys(config: &Config<PostgresConfig>) -> bool {
    // An empty schema stands for logical messages, which cannot be resent.
    let mut tables = config.source.table_configs().filter(|table| !table.schema.is_empty());
    tables.all(|table| table.order_by.is_empty())
}
