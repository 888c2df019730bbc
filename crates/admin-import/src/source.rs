//! Builds `source.postgres` for `pgoutbox import`: the connection, the slot, the tables and the
//! logical messages.
//!
//! The relay adopts Debezium's slot and publication if it can, so that it continues where the
//! connector has stopped. Otherwise `previous_slot` names that slot, whose backlog `init` keeps.

use pgoutbox_config::ConfigError;
use pgoutbox_outbox::Role;

use super::connector::{DebeziumConnector, Setting};
use super::database;
use super::event_router::EventRouter;
use super::names::{MAX_NAMES, expand_regex};
use super::reference::{ImportedValue, secret_reference, translate_value};
use super::table_list::expansion_error;
use super::tables::Tables;
use super::topic::topic;
use super::yaml::{Mapping, Node, with_suggested_retention};

/// The output plugin that pgoutbox requires. Debezium's default is `decoderbufs`.
const PLUGIN: &str = "pgoutput";

const DROP_ON_STOP_REASON: &str = "With `slot.drop.on.stop`, Debezium drops its slot when the \
                                   connector stops or is reconfigured.";

const KEEP_RUNNING_INSTRUCTION: &str = "Keep Debezium running until `init` has succeeded. Events \
                                        that both send have the same ID.";

/// The replication slot that the relay will use.
#[derive(Debug)]
pub(super) struct Slot {
    /// The name of Debezium's slot.
    connector_slot: ImportedValue,
    takeover: Takeover,
}

/// How the relay continues where Debezium stops.
#[derive(Debug)]
enum Takeover {
    /// The relay adopts Debezium's slot and publication.
    Adopt,
    /// Debezium will drop its slot, so the relay gets a copy of it, and adopts the publication.
    Copy,
    /// The relay gets a new slot and publication, and Debezium delivers the earlier events.
    /// `reason` is a sentence that says why.
    NewSlot { reason: String },
}

impl Slot {
    /// Chooses the slot. `other_tables` are not outbox tables, so Debezium must continue to capture
    /// them.
    pub(super) fn of(connector: &DebeziumConnector, other_tables: &[String]) -> Self {
        let name =
            connector.get("slot.name").map(|setting| translate_value(&setting.value, "SLOT"));
        let connector_slot =
            name.unwrap_or_else(|| ImportedValue { text: "debezium".to_owned(), notes: vec![] });
        let plugin = connector.get("plugin.name").map_or("decoderbufs", |it| it.value.as_str());
        let drop_on_stop = connector.first_of(&["slot.drop.on.stop", "slot.drop_on_stop"]);
        let takeover = if plugin != PLUGIN {
            let reason = format!(
                "Debezium's slot uses the `{plugin}` plugin, but pgoutbox requires `{PLUGIN}`."
            );
            Takeover::NewSlot { reason }
        } else if !other_tables.is_empty() {
            let reason = format!("Debezium still needs its slot for {}.", other_tables.join(", "));
            Takeover::NewSlot { reason }
        } else if drop_on_stop.is_some_and(Setting::is_true) {
            Takeover::Copy
        } else {
            Takeover::Adopt
        };

        let slot = Self { connector_slot, takeover };
        if let Some(reason) = slot.reason_for_own_slot() {
            connector.record_assumption(format!(
                "Debezium keeps running unchanged until `pgoutbox init` has succeeded, because the \
                 relay needs its own slot, `{}`. {reason} See docs/debezium.md#using-a-new-slot.",
                slot.name()
            ));
        }
        slot
    }

    /// Returns the name of the relay's slot.
    fn name(&self) -> String {
        let connector_slot = &self.connector_slot.text;
        match self.takeover {
            Takeover::Adopt => connector_slot.clone(),
            Takeover::Copy | Takeover::NewSlot { .. } => format!("{connector_slot}_pgoutbox"),
        }
    }

    /// Returns a sentence that says why the relay cannot adopt Debezium's slot, or `None` if it
    /// can.
    fn reason_for_own_slot(&self) -> Option<&str> {
        match &self.takeover {
            Takeover::Adopt => None,
            Takeover::Copy => Some(DROP_ON_STOP_REASON),
            Takeover::NewSlot { reason } => Some(reason),
        }
    }

    /// Returns the setting `previous_slot`, which an adopted slot does not need.
    fn previous_slot(&self) -> Option<Mapping> {
        let backlog = match self.takeover {
            Takeover::Adopt => return None,
            Takeover::Copy => "copy",
            Takeover::NewSlot { .. } => "wait",
        };
        let mut previous_slot = Mapping::of("name", self.connector_slot.text.as_str());
        previous_slot.set("backlog", backlog);
        Some(previous_slot)
    }

    /// Explains how to switch from Debezium, and what `pgoutbox init` will do with the slot.
    pub(super) fn migration_instructions(&self) -> String {
        let slot = self.name();
        match &self.takeover {
            Takeover::Adopt => format!(
                "Stop the connector first. `pgoutbox init` then adopts its slot `{slot}` and its \
                 publication at Debezium's confirmed position, with no snapshot and no gap. Events \
                 that Debezium sent after that position are redelivered with the same ID."
            ),
            Takeover::Copy => format!(
                "{DROP_ON_STOP_REASON} `pgoutbox init` therefore copies it to `{slot}`, and adopts \
                 its publication. {KEEP_RUNNING_INSTRUCTION}"
            ),
            Takeover::NewSlot { reason } => format!(
                "{reason} `pgoutbox init` therefore creates the slot `{slot}`, and waits until \
                 Debezium has delivered all earlier events. {KEEP_RUNNING_INSTRUCTION}"
            ),
        }
    }
}

/// Builds the `source.postgres` section.
pub(super) fn postgres(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
    slot: &Slot,
) -> Result<Mapping, ConfigError> {
    let mut postgres = Mapping::default();
    let url = database::url(connector);
    postgres.set_with_comments(url.notes, "url", url.text);
    if let Some(password) = connector.get("database.password") {
        let password = secret_reference(&password.value, "PGPASSWORD");
        postgres.set_with_comments(password.notes, "password", password.text);
    }

    postgres.set_with_comments(slot.connector_slot.notes.clone(), "slot", slot.name());
    if let Some(previous_slot) = slot.previous_slot() {
        postgres.set("previous_slot", previous_slot);
    }
    // The option is looked up even if it is not needed, so that it is not reported as unused.
    let publication =
        connector.get("publication.name").map(|it| translate_value(&it.value, "PUBLICATION"));
    // Debezium's publication is adopted only together with its slot, or with a copy of that, which
    // could not be decoded with a younger publication.
    if matches!(slot.takeover, Takeover::Adopt | Takeover::Copy) {
        let default = || ImportedValue { text: "dbz_publication".to_owned(), notes: vec![] };
        let publication = publication.unwrap_or_else(default);
        postgres.set_with_comments(publication.notes, "publication", publication.text);
    }
    let stream_params = connector.get("slot.stream.params");
    if stream_params
        .is_some_and(|params| params.value.split(';').any(|param| param == "origin=none"))
    {
        postgres.set("origin", "none");
    }

    let orders_by_aggregate_id = must_order_by_aggregate_id(connector, router)?;
    set_tables(&mut postgres, connector, router, tables, orders_by_aggregate_id);
    if router.reads_logical_messages {
        set_messages(&mut postgres, connector, router, orders_by_aggregate_id)?;
    }
    Ok(postgres)
}

/// Whether the ordering key must be the aggregate ID alone, so that events with the same message
/// key stay in order.
///
/// The default ordering key also includes the aggregate type, which the import maps to Debezium's
/// `route.by.field` column. That is right only if the column really names a kind of aggregate, and
/// each kind has its own destination.
fn must_order_by_aggregate_id(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<bool, ConfigError> {
    let column = router.get("route.by.field").map_or_default(|it| it.value.to_lowercase());
    // Some connectors route by the event type, which differs between the events of one aggregate.
    // The import sees no rows, so it guesses this from the column's name: `type` and
    // `event_name` count, but `aggregate_type` and `event_topic` do not.
    let is_event_type = ["type", "event"].iter().any(|word| column.contains(word))
        && !["aggregate", "entity", "topic"].iter().any(|word| column.contains(word));
    let has_one_exchange = connector.get("sink.rabbitmq.exchange").is_some();
    Ok(is_event_type || has_one_exchange || !topic(router)?.is_unique_per_aggregate_type)
}

/// Adds an entry to `messages` for each prefix of logical messages. Debezium accepts every prefix
/// by default, whereas pgoutbox needs a list of literal prefixes.
fn set_messages(
    postgres: &mut Mapping,
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    orders_by_aggregate_id: bool,
) -> Result<(), ConfigError> {
    let message = |prefix: &String| {
        let mut message = column_and_order_settings(router, orders_by_aggregate_id);
        message.prepend("prefix", prefix.as_str());
        Node::Map(message)
    };
    let mut prefixes = Vec::new();
    let mut notes = Vec::new();
    match connector.get("message.prefix.include.list") {
        Some(list) => {
            for item in list.items() {
                let item_prefixes =
                    expand_regex(item).map_err(|why| expansion_error(list, item, &why))?.names;
                // The expansion has a `*` wherever the pattern's matches cannot be listed, and a
                // `$` could begin a reference.
                if prefixes.len() > MAX_NAMES
                    || item_prefixes.iter().any(|it| it.contains(['*', '$']))
                {
                    let problem = format!("must list prefixes instead of the pattern `{item}`");
                    return Err(list.invalid(&problem));
                }
                prefixes.extend(item_prefixes);
            }
        }
        None => {
            prefixes.push("outbox".to_owned());
            notes.push(
                "Check this prefix: the connector accepts messages with any prefix.".to_owned(),
            );
            connector.record_assumption(
                "Logical messages have the prefix `outbox`. Others are not delivered: list all \
                 prefixes with `--set message.prefix.include.list=…`."
                    .to_owned(),
            );
        }
    }
    postgres.set_with_comments(
        notes,
        "messages",
        prefixes.iter().map(message).collect::<Vec<Node>>(),
    );
    Ok(())
}

/// Adds the `tables` list. Each entry suggests a `retention`, which is commented out.
fn set_tables(
    postgres: &mut Mapping,
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
    orders_by_aggregate_id: bool,
) {
    let mut notes = Vec::new();
    if tables.is_guessed {
        notes.push(
            "Check this table name: the connector does not specify the outbox table.".to_owned(),
        );
    } else if let Some(name) = tables.outbox.iter().find(|name| name.contains('"')) {
        // A quoted name is case-sensitive, so the relay finds the table only if the connector has
        // spelled it exactly.
        connector.record_assumption(format!(
            "The table `{name}` was created with exactly this case. Debezium ignores case; \
             `pgoutbox init` reports a table that differs only in case."
        ));
    }

    let mut shared_settings = column_and_order_settings(router, orders_by_aggregate_id);
    let on_update = router.first_of(&["table.op.invalid.behavior", "debezium.op.invalid.behavior"]);
    if let Some(setting) = on_update {
        let policy = if setting.value.eq_ignore_ascii_case("fatal") { "halt" } else { "warn" };
        shared_settings.set("on_update", policy);
    }
    let table = |name: &String| {
        let mut table = shared_settings.clone();
        table.prepend("table", name.as_str());
        with_suggested_retention(table.into())
    };
    let items: Vec<Node> = tables.outbox.iter().map(table).collect();
    postgres.set_with_comments(notes, "tables", items);
}

/// Returns the settings that entries of both `tables` and `messages` have: `columns` and
/// `order_by`.
fn column_and_order_settings(router: &EventRouter<'_>, orders_by_aggregate_id: bool) -> Mapping {
    let mut fields = Mapping::default();
    let mut columns = Mapping::default();
    for (role, column) in &router.columns {
        columns.set(role.name(), column.as_str());
    }
    if !columns.is_empty() {
        fields.set("columns", columns);
    }
    if orders_by_aggregate_id {
        fields.set("order_by", vec![Node::from(Role::AggregateId.name())]);
    }
    fields
}
