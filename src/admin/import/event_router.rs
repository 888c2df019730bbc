//! The EventRouter of a connector: which columns it reads, and where it puts them.

use super::connector::{DebeziumConnector, Setting};
use super::regex_router::RegexRouter;
use crate::config::{ConfigError, Location};
use crate::outbox::Role;

const CONNECTOR: &str = "io.debezium.connector.postgresql.PostgresConnector";
const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";
const DECODER: &str =
    "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent";

/// The options that name a role's column, with their old names.
const COLUMNS: [(Role, &[&str]); 4] = [
    (Role::Id, &["table.field.event.id"]),
    (Role::AggregateType, &["route.by.field"]),
    (Role::AggregateId, &["table.field.event.key", "table.field.event.payload.id"]),
    (Role::Payload, &["table.field.event.payload"]),
];

const PLACES: [(&str, FieldPlace); 3] = [
    ("header", FieldPlace::Header),
    ("envelope", FieldPlace::Envelope),
    ("partition", FieldPlace::Partition),
];

/// An entry of `table.fields.additional.placement`.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) column: String,
    pub(super) place: FieldPlace,
    pub(super) alias: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldPlace {
    Header,
    Envelope,
    Partition,
}

#[derive(Debug)]
pub(super) struct EventRouter<'a> {
    connector: &'a DebeziumConnector,
    /// What its options begin with: `transforms.outbox.`.
    prefix: String,
    /// The columns of roles, unless they have the role's name.
    pub(super) columns: Vec<(Role, String)>,
    pub(super) placements: Vec<Placement>,
    /// Whether logical messages are events.
    pub(super) takes_messages: bool,
    /// The other transforms of the chain, which nothing is made of.
    pub(super) strangers: Vec<String>,
    /// The first RegexRouter after the EventRouter.
    pub(super) rename: Option<RegexRouter<'a>>,
}

impl<'a> EventRouter<'a> {
    /// Fails where the connector is not one that sends an outbox of PostgreSQL.
    pub(super) fn of(connector: &'a DebeziumConnector) -> Result<Self, ConfigError> {
        if let Some(class) = connector.get("connector.class")
            && class.value != CONNECTOR
        {
            let must = format!(
                "is `{}`: only the PostgreSQL connector `{CONNECTOR}` is supported",
                class.value
            );
            return Err(class.invalid(&must));
        }
        let chain = connector.get("transforms");
        let names: Vec<&str> = chain.into_iter().flat_map(Setting::items).collect();
        let mut prefix = None;
        let mut takes_messages = false;
        let mut strangers = Vec::new();
        let mut rename = None;
        for name in names {
            if prefix.is_some() && rename.is_none() {
                rename = RegexRouter::of(connector, name);
                if rename.is_some() {
                    continue;
                }
            }
            let options = format!("transforms.{name}.");
            match connector.get(&format!("{options}type")).map(|class| class.value.as_str()) {
                Some(ROUTER) if prefix.is_some() => return Err(several_routers(chain)),
                Some(ROUTER) => prefix = Some(options),
                Some(DECODER) => takes_messages = true,
                class => {
                    connector.below(&options);
                    let class = class.and_then(|class| class.rsplit('.').next());
                    strangers.push(format!("`{name}` ({})", class.unwrap_or("no type")));
                }
            }
        }
        let Some(prefix) = prefix else { return Err(no_router(chain)) };
        let mut router = Self {
            connector,
            prefix,
            columns: Vec::new(),
            placements: Vec::new(),
            takes_messages,
            strangers,
            rename,
        };
        router.columns = router.columns();
        router.placements = router.placements()?;
        Ok(router)
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Setting> {
        self.connector.get(&format!("{}{name}", self.prefix))
    }

    /// The first of these that is there: an option and its old names.
    pub(super) fn first(&self, names: &[&str]) -> Option<&'a Setting> {
        let found: Vec<&Setting> = names.iter().filter_map(|name| self.get(name)).collect();
        found.first().copied()
    }

    /// Whether the value is a structure rather than the payload column itself.
    pub(super) fn makes_struct(&self) -> bool {
        self.is_true("table.expand.json.payload")
            || self.placements.iter().any(|it| it.place == FieldPlace::Envelope)
    }

    pub(super) fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(Setting::is_true)
    }

    /// The name of an option of its own, without what stands before it.
    pub(super) fn own<'n>(&self, option: &'n str) -> Option<&'n str> {
        option.strip_prefix(&self.prefix)
    }

    /// How a route refers to the column: in quotes if a role of that name is mapped to another column.
    pub(super) fn name(&self, column: &str) -> String {
        let is_taken = |(role, of): &(Role, String)| role.name() == column && of != column;
        if self.columns.iter().any(is_taken) { format!("\"{column}\"") } else { column.to_owned() }
    }

    pub(super) fn template(&self, column: &str) -> String {
        format!("${{{}}}", self.name(column))
    }

    /// The role's value as a template, under the name of its column if that is not a default one.
    pub(super) fn template_of(&self, role: Role) -> String {
        let is_own = |(known, column): &&(Role, String)| {
            *known == role && !role.default_columns().contains(&column.as_str())
        };
        let column = self.columns.iter().find(is_own).map(|(_, column)| self.template(column));
        column.unwrap_or_else(|| format!("${{{}}}", role.name()))
    }

    /// Debezium's default columns are named too, because a table may also have one with the role's name.
    fn columns(&self) -> Vec<(Role, String)> {
        let named = COLUMNS.iter().filter_map(|(role, options)| {
            let [own, debezium] = role.default_columns();
            let column = self.first(options).map_or(debezium, |setting| setting.value.trim());
            (column != own).then(|| (*role, column.to_owned()))
        });
        named.collect()
    }

    fn placements(&self) -> Result<Vec<Placement>, ConfigError> {
        let Some(setting) = self.get("table.fields.additional.placement") else {
            return Ok(Vec::new());
        };
        setting.items().map(|item| placement(setting, item)).collect()
    }
}

/// `column:place` or `column:place:alias`.
fn placement(setting: &Setting, item: &str) -> Result<Placement, ConfigError> {
    let parts: Vec<&str> = item.split(':').map(str::trim).collect();
    let (column, word, alias) = match parts[..] {
        [column, word] => (column, word, column),
        [column, word, alias] => (column, word, alias),
        _ => {
            let must = format!("must list entries such as `type:header:eventType`, not `{item}`");
            return Err(setting.invalid(&must));
        }
    };
    let place = PLACES.iter().find(|(known, _)| known.eq_ignore_ascii_case(word));
    let Some((_, place)) = place else {
        return Err(setting.unknown("placement", word, &PLACES.map(|(known, _)| known)));
    };
    Ok(Placement { column: column.to_owned(), place: *place, alias: alias.to_owned() })
}

fn several_routers(chain: Option<&Setting>) -> ConfigError {
    let message = "`transforms` has several EventRouters: import each with `--set transforms=NAME`, \
                   then merge their `tables` and `routes` into one configuration";
    ConfigError::invalid(chain.map(|it| it.location).unwrap_or_default(), message)
}

fn no_router(chain: Option<&Setting>) -> ConfigError {
    let why = format!(
        "has no `{ROUTER}`: the connector does general change data capture (CDC), but pgoutbox \
         publishes only outbox events"
    );
    match chain {
        Some(chain) => chain.invalid(&why),
        None => {
            ConfigError::invalid(Location { line: 1, column: 1 }, format!("`transforms` {why}"))
        }
    }
}
