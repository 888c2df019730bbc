//! `source.postgres`: the database, the slot and the tables.

use super::connector::{DebeziumConnector, Setting};
use super::database;
use super::event_router::EventRouter;
use super::names::{MAX_NAMES, names};
use super::reference::{Ours, plain, secret};
use super::table_list::unlisted;
use super::tables::Tables;
use super::topic::topic;
use super::yaml::{Mapping, Node, with_suggested_retention};
use crate::config::ConfigError;
use crate::outbox::Role;

/// The plugin that pgoutbox reads. Debezium's default is another one.
const PLUGIN: &str = "pgoutput";

/// The slot to go on with.
#[derive(Debug)]
pub(super) struct Slot {
    name: Ours,
    /// Why it cannot be Debezium's own.
    obstacle: Option<String>,
    /// Debezium would drop it.
    is_dropped: bool,
}

impl Slot {
    /// `others` are tables that Debezium goes on with.
    pub(super) fn of(connector: &DebeziumConnector, others: &[String]) -> Self {
        let name = connector.get("slot.name").map(|setting| plain(&setting.value, "SLOT"));
        let mut name = name.unwrap_or_else(|| Ours { text: "debezium".to_owned(), notes: vec![] });
        let plugin = connector.get("plugin.name").map_or("decoderbufs", |it| it.value.as_str());
        let obstacle = match others {
            _ if plugin != PLUGIN => Some(format!(
                "Debezium's slot uses the `{plugin}` plugin, but pgoutbox requires `{PLUGIN}`."
            )),
            [] => None,
            _ => Some(format!("Debezium still needs its slot for {}.", others.join(", "))),
        };
        if obstacle.is_some() {
            name.text.push_str("_pgoutbox");
        }
        let is_dropped = connector.first(&["slot.drop.on.stop", "slot.drop_on_stop"]);
        Self { name, obstacle, is_dropped: is_dropped.is_some_and(Setting::is_true) }
    }

    /// What `init` will do with it.
    pub(super) fn explained(&self) -> String {
        let slot = &self.name.text;
        if let Some(obstacle) = &self.obstacle {
            return format!(
                "{obstacle} `pgoutbox init` therefore creates the slot `{slot}`. Run it while \
                 Debezium is running, and stop Debezium only after its slot has passed the new \
                 slot's position. Events written in between are delivered twice with the same ID."
            );
        }
        let adopted = format!(
            "Stop the connector first. `pgoutbox init` then adopts its slot `{slot}` and its \
             publication at Debezium's confirmed position, with no snapshot and no gap. Events \
             that Debezium sent after that position are redelivered with the same ID."
        );
        match self.is_dropped {
            true => format!(
                "{adopted}\n\
                 Before you stop the connector, set `slot.drop.on.stop` to `false`. Otherwise \
                 Debezium drops the slot, and events written afterwards would be lost."
            ),
            false => adopted,
        }
    }
}

pub(super) fn postgres(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
    slot: &Slot,
) -> Result<Mapping, ConfigError> {
    let mut postgres = Mapping::default();
    let url = database::url(connector);
    postgres.noted(url.notes, "url", url.text);
    if let Some(password) = connector.get("database.password") {
        let password = secret(&password.value, "PGPASSWORD");
        postgres.noted(password.notes, "password", password.text);
    }
    postgres.noted(slot.name.notes.clone(), "slot", slot.name.text.as_str());
    let publication = connector.get("publication.name").map(|it| plain(&it.value, "PUBLICATION"));
    if slot.obstacle.is_none() {
        let default = || Ours { text: "dbz_publication".to_owned(), notes: vec![] };
        let publication = publication.unwrap_or_else(default);
        postgres.noted(publication.notes, "publication", publication.text);
    }
    let origin = connector.get("slot.stream.params");
    if origin.is_some_and(|params| params.value.split(';').any(|param| param == "origin=none")) {
        postgres.set("origin", "none");
    }
    let is_by_key = orders_by_key(connector, router)?;
    set_tables(&mut postgres, connector, router, tables, is_by_key);
    if router.takes_messages {
        set_messages(&mut postgres, connector, router, is_by_key)?;
    }
    Ok(postgres)
}

/// Whether events with one message key need one ordering key. The default ordering key includes the routing
/// column, which is right only if that names a kind of aggregate with a destination of its own.
fn orders_by_key(
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
) -> Result<bool, ConfigError> {
    let column = router.get("route.by.field").map(|it| it.value.to_lowercase()).unwrap_or_default();
    let is_event_type = ["type", "event"].iter().any(|word| column.contains(word))
        && !["aggregate", "entity", "topic"].iter().any(|word| column.contains(word));
    let has_one_exchange = connector.get("sink.rabbitmq.exchange").is_some();
    Ok(is_event_type || has_one_exchange || !topic(router)?.is_one_per_value)
}

/// Logical messages; Debezium takes those of every prefix unless it is told.
fn set_messages(
    postgres: &mut Mapping,
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    is_by_key: bool,
) -> Result<(), ConfigError> {
    let message = |prefix: &String| {
        let mut message = fields(router, is_by_key);
        message.first("prefix", prefix.as_str());
        Node::Map(message)
    };
    let mut prefixes = Vec::new();
    let mut notes = Vec::new();
    match connector.get("message.prefix.include.list") {
        Some(list) => {
            for item in list.items() {
                let found = names(item).map_err(|why| unlisted(list, item, &why))?.names;
                if prefixes.len() > MAX_NAMES || found.iter().any(|it| it.contains(['*', '$'])) {
                    let must = format!("must list prefixes instead of the pattern `{item}`");
                    return Err(list.invalid(&must));
                }
                prefixes.extend(found);
            }
        }
        None => {
            prefixes.push("outbox".to_owned());
            notes.push(
                "Check this prefix: the connector accepts messages with any prefix.".to_owned(),
            );
            connector.assume(
                "Logical messages have the prefix `outbox`. Others are not delivered: list all \
                 prefixes with `--set message.prefix.include.list=…`."
                    .to_owned(),
            );
        }
    }
    postgres.noted(notes, "messages", prefixes.iter().map(message).collect::<Vec<Node>>());
    Ok(())
}

/// The tables, each with a `retention` that is commented out.
fn set_tables(
    postgres: &mut Mapping,
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
    is_by_key: bool,
) {
    let mut notes = Vec::new();
    if tables.is_guessed {
        notes.push(
            "Check this table name: the connector does not specify the outbox table.".to_owned(),
        );
    } else if let Some(name) = tables.outbox.iter().find(|name| name.contains('"')) {
        connector.assume(format!(
            "The table `{name}` was created with exactly this case. Debezium ignores case; \
             `pgoutbox init` reports a table that differs only in case."
        ));
    }
    let mut like = fields(router, is_by_key);
    let on_update = router.first(&["table.op.invalid.behavior", "debezium.op.invalid.behavior"]);
    if let Some(setting) = on_update {
        let policy = if setting.value.eq_ignore_ascii_case("fatal") { "halt" } else { "warn" };
        like.set("on_update", policy);
    }
    let table = |name: &String| {
        let mut table = like.clone();
        table.first("table", name.as_str());
        with_suggested_retention(table.into())
    };
    let items: Vec<Node> = tables.outbox.iter().map(table).collect();
    postgres.noted(notes, "tables", items);
}

/// What tables and logical messages have in common.
fn fields(router: &EventRouter<'_>, is_by_key: bool) -> Mapping {
    let mut fields = Mapping::default();
    let mut columns = Mapping::default();
    for (role, column) in &router.columns {
        columns.set(role.name(), column.as_str());
    }
    if !columns.is_empty() {
        fields.set("columns", columns);
    }
    if is_by_key {
        fields.set("order_by", vec![Node::from(Role::AggregateId.name())]);
    }
    fields
}
