//! Remembers the settings of each logical message prefix, so that a parked message can still be
//! delivered once its prefix is no longer configured.
//!
//! A parked message is stored as its columns, and only the settings say which of them has which
//! role. A switch to polling must remove those settings, and the message has no row from which the
//! relay could read it again.

use std::collections::BTreeMap;

use pgoutbox_config::{ColumnConfig, LogicalConfig, TableConfig};
use serde::{Deserialize, Serialize};

use super::Registry;

/// The settings `columns` and `order_by` of one entry in `source.postgres.messages`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct MessageSettings {
    columns: BTreeMap<String, ColumnConfig>,
    order_by: Vec<String>,
}

impl Registry {
    /// Records the settings of the `configured` prefixes, and keeps those of all others.
    pub(super) fn remember_message_settings(&mut self, configured: &[LogicalConfig]) {
        for LogicalConfig { table, .. } in configured {
            let settings = MessageSettings {
                columns: table.columns.clone(),
                order_by: table.order_by.clone(),
            };
            self.message_settings.insert(table.table.clone(), settings);
        }
    }

    /// Returns the latest settings of each prefix, in the form of [`LogicalConfig::table`].
    pub fn remembered_messages(&self) -> Vec<TableConfig> {
        let to_config = |(prefix, settings): (&String, &MessageSettings)| TableConfig {
            schema: String::new(),
            table: prefix.clone(),
            columns: settings.columns.clone(),
            order_by: settings.order_by.clone(),
            ..TableConfig::default()
        };
        self.message_settings.iter().map(to_config).collect()
    }
}
