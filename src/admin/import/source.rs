//! `source.postgres`: the database, the slot and the tables.

use super::connector::{DebeziumConnector, Setting};
use super::event_router::EventRouter;
use super::reference::{Ours, plain, secret};
use super::tables::Tables;
use super::yaml::{Mapping, Node};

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
) -> Mapping {
    let mut postgres = Mapping::default();
    let url = url(connector);
    postgres.noted(url.notes, "url", url.text);
    if let Some(password) = connector.get("database.password") {
        let password = secret(&password.value, "PGPASSWORD");
        postgres.noted(password.notes, "password", password.text);
    }
    postgres.noted(slot.name.notes.clone(), "slot", slot.name.text.as_str());
    if slot.obstacle.is_none() {
        let publication =
            connector.get("publication.name").map(|it| plain(&it.value, "PUBLICATION"));
        let default = || Ours { text: "dbz_publication".to_owned(), notes: vec![] };
        let publication = publication.unwrap_or_else(default);
        postgres.noted(publication.notes, "publication", publication.text);
    }
    let origin = connector.get("slot.stream.params");
    if origin.is_some_and(|params| params.value.split(';').any(|param| param == "origin=none")) {
        postgres.set("origin", "none");
    }
    set_tables(&mut postgres, connector, router, tables);
    if router.takes_messages {
        set_messages(&mut postgres, connector);
    }
    postgres
}

/// Logical messages; Debezium takes those of every prefix unless it is told.
fn set_messages(postgres: &mut Mapping, connector: &DebeziumConnector) {
    let message = |prefix: &str| Node::Map(Mapping::of("prefix", prefix));
    match connector.get("message.prefix.include.list") {
        Some(list) => postgres.set("messages", list.items().map(message).collect::<Vec<Node>>()),
        None => {
            let note =
                "Check this prefix: the connector accepts messages with any prefix.".to_owned();
            postgres.noted(vec![note], "messages", vec![message("outbox")]);
        }
    }
}

/// The tables, unless they are what they would be anyway.
fn set_tables(
    postgres: &mut Mapping,
    connector: &DebeziumConnector,
    router: &EventRouter<'_>,
    tables: &Tables,
) {
    let mut notes = Vec::new();
    let mut names = tables.outbox.clone();
    if names.is_empty() && router.takes_messages {
        postgres.set("tables", Vec::new());
        return;
    }
    if names.is_empty() {
        let schema = connector.first(&["schema.include.list", "schema.whitelist"]);
        let schema = schema.map_or("public", |list| list.value.trim());
        names.push(format!("{schema}.outbox"));
        notes.push(
            "Check this table name: the connector does not specify the outbox table.".to_owned(),
        );
    } else if names.iter().any(|name| name.contains('"')) {
        notes.push(
            "Table names are case-insensitive in Debezium but case-sensitive in pgoutbox."
                .to_owned(),
        );
    }
    let items: Vec<Node> = names.iter().map(|name| table(name, router)).collect();
    let is_default = matches!(&*items, [Node::Text(name)] if name == "public.outbox");
    if !is_default || !notes.is_empty() {
        postgres.noted(notes, "tables", items);
    }
}

fn table(name: &str, router: &EventRouter<'_>) -> Node {
    let mut table = Mapping::default();
    let mut columns = Mapping::default();
    for (role, column) in &router.columns {
        columns.set(role.name(), column.as_str());
    }
    if !columns.is_empty() {
        table.set("columns", columns);
    }
    let on_update = router.first(&["table.op.invalid.behavior", "debezium.op.invalid.behavior"]);
    if let Some(setting) = on_update {
        let policy = if setting.value.eq_ignore_ascii_case("fatal") { "halt" } else { "warn" };
        table.set("on_update", policy);
    }
    if table.is_empty() {
        return name.into();
    }
    table.first("table", name);
    table.into()
}

/// `postgres://USER@HOST:PORT/DATABASE`, without the password.
fn url(connector: &DebeziumConnector) -> Ours {
    let mut notes = Vec::new();
    let mut part = |option: &str, variable: &str, default: &str| {
        let Some(setting) = connector.get(option) else { return default.to_owned() };
        let mut ours = plain(&setting.value, variable);
        notes.append(&mut ours.notes);
        if ours.text.contains("${") { ours.text } else { encoded(&ours.text) }
    };
    let user = part("database.user", "PGUSER", "postgres");
    let host = part("database.hostname", "PGHOST", "localhost");
    let port = part("database.port", "PGPORT", "5432");
    let database = part("database.dbname", "PGDATABASE", "postgres");
    let mode = part("database.sslmode", "PGSSLMODE", "prefer");
    let root = part("database.sslrootcert", "PGSSLROOTCERT", "");
    let mut text = format!("postgres://{user}@{host}:{port}/{database}");
    // `allow` is not supported, and does less.
    if !matches!(&*mode, "prefer" | "allow") {
        text.push_str(&format!("?sslmode={mode}"));
        if !root.is_empty() {
            text.push_str(&format!("&sslrootcert={root}"));
        }
    }
    Ours { text, notes }
}

/// Percent-encoded (RFC 3986, section 2.1) but for what needs that nowhere in a URL.
pub(super) fn encoded(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~:[]/".contains(&byte);
    let encode = |byte: u8| match plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
