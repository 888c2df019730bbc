//! Reads the settings of a connector's outbox EventRouter transform, for `pgoutbox import`: which
//! columns it uses, and where in the record it puts them.

use pgoutbox_config::{ConfigError, Location};
use pgoutbox_outbox::Role;

use super::connector::{DebeziumConnector, Setting};
use super::regex_router::RegexRouter;

const POSTGRES_CONNECTOR_CLASS: &str = "io.debezium.connector.postgresql.PostgresConnector";
const EVENT_ROUTER_CLASS: &str = "io.debezium.transforms.outbox.EventRouter";
const MESSAGE_DECODER_CLASS: &str =
    "io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent";

/// For each role, the EventRouter option that names its column. A second entry is the same option
/// in older Debezium versions.
const COLUMN_OPTIONS: [(Role, &[&str]); 4] = [
    (Role::Id, &["table.field.event.id"]),
    (Role::AggregateType, &["route.by.field"]),
    (Role::AggregateId, &["table.field.event.key", "table.field.event.payload.id"]),
    (Role::Payload, &["table.field.event.payload"]),
];

const FIELD_TARGETS: [(&str, FieldTarget); 3] = [
    ("header", FieldTarget::Header),
    ("envelope", FieldTarget::Envelope),
    ("partition", FieldTarget::Partition),
];

/// An entry of `table.fields.additional.placement`, which adds a column to the record.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) column: String,
    pub(super) target: FieldTarget,
    /// The name of the header or envelope field. It defaults to the column's name.
    pub(super) alias: String,
}

/// The part of a record that receives an additional column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FieldTarget {
    Header,
    Envelope,
    Partition,
}

#[derive(Debug)]
pub(super) struct EventRouter<'a> {
    connector: &'a DebeziumConnector,
    /// The prefix of the EventRouter's options, such as `transforms.outbox.`.
    prefix: String,
    /// The column of each role. A role whose column has the role's own name is omitted.
    pub(super) columns: Vec<(Role, String)>,
    pub(super) placements: Vec<Placement>,
    /// Whether the connector also decodes logical messages (`pg_logical_emit_message`) into
    /// events.
    pub(super) reads_logical_messages: bool,
    /// Describes each transform that the import cannot convert, by its name and class.
    pub(super) unsupported_transforms: Vec<String>,
    /// The first RegexRouter after the EventRouter. That Kafka Connect transform renames topics.
    pub(super) regex_router: Option<RegexRouter<'a>>,
}

impl<'a> EventRouter<'a> {
    /// Finds the EventRouter among the connector's transforms. Fails unless the connector reads
    /// PostgreSQL and has exactly one.
    pub(super) fn of(connector: &'a DebeziumConnector) -> Result<Self, ConfigError> {
        if let Some(class) = connector.get("connector.class")
            && class.value != POSTGRES_CONNECTOR_CLASS
        {
            let problem = format!(
                "is `{}`: only the PostgreSQL connector `{POSTGRES_CONNECTOR_CLASS}` is supported",
                class.value
            );
            return Err(quotes_error(class).unwrap_or_else(|| class.invalid(&problem)));
        }

        let transforms = connector.get("transforms");
        let names: Vec<&str> = transforms.into_iter().flat_map(Setting::items).collect();
        let mut prefix = None;
        let mut reads_logical_messages = false;
        let mut unsupported_transforms = Vec::new();
        let mut regex_router = None;
        for name in names {
            // Only the first RegexRouter after the EventRouter can be imported. Any other is listed
            // as unsupported below.
            if prefix.is_some() && regex_router.is_none() {
                regex_router = RegexRouter::of(connector, name);
                if regex_router.is_some() {
                    continue;
                }
            }
            let option_prefix = format!("transforms.{name}.");
            match connector.get(&format!("{option_prefix}type")).map(|class| class.value.as_str()) {
                Some(EVENT_ROUTER_CLASS) if prefix.is_some() => {
                    return Err(several_routers_error(transforms));
                }
                Some(EVENT_ROUTER_CLASS) => prefix = Some(option_prefix),
                Some(MESSAGE_DECODER_CLASS) => reads_logical_messages = true,
                class => {
                    // Reading the transform's options keeps them from being reported as unknown.
                    connector.read_with_prefix(&option_prefix);
                    let class = class.and_then(|class| class.rsplit('.').next());
                    unsupported_transforms
                        .push(format!("`{name}` ({})", class.unwrap_or("no type")));
                }
            }
        }

        let Some(prefix) = prefix else { return Err(no_router_error(connector)) };
        let mut router = Self {
            connector,
            prefix,
            columns: Vec::new(),
            placements: Vec::new(),
            reads_logical_messages,
            unsupported_transforms,
            regex_router,
        };
        router.columns = router.read_columns();
        router.placements = router.read_placements()?;
        Ok(router)
    }

    /// Returns an EventRouter option, unless it is missing or empty. `name` omits the prefix.
    pub(super) fn get(&self, name: &str) -> Option<&'a Setting> {
        self.connector.get(&format!("{}{name}", self.prefix))
    }

    /// Returns the first of these options that has a value. `names` are alternative names of one
    /// option.
    pub(super) fn first_of(&self, names: &[&str]) -> Option<&'a Setting> {
        // Every name is looked up, so that all of them are flagged as read.
        let found: Vec<&Setting> = names.iter().filter_map(|name| self.get(name)).collect();
        found.first().copied()
    }

    /// Whether the record's value is a Kafka Connect struct rather than the payload column itself.
    pub(super) fn value_is_struct(&self) -> bool {
        self.is_true("table.expand.json.payload")
            || self.placements.iter().any(|it| it.target == FieldTarget::Envelope)
    }

    pub(super) fn is_true(&self, name: &str) -> bool {
        self.get(name).is_some_and(Setting::is_true)
    }

    /// Returns `option` without the EventRouter's prefix, or `None` if it is not one of the
    /// EventRouter's options.
    pub(super) fn strip_option_prefix<'n>(&self, option: &'n str) -> Option<&'n str> {
        option.strip_prefix(&self.prefix)
    }

    /// Returns how a route refers to `column`. In a route, an unquoted name such as `id` means the
    /// role of that name. If this role is mapped to a different column, the name is put in
    /// double quotes, so that it means the column.
    pub(super) fn column_reference(&self, column: &str) -> String {
        let shadows_column =
            |(role, role_column): &(Role, String)| role.name() == column && role_column != column;
        if self.columns.iter().any(shadows_column) {
            format!("\"{column}\"")
        } else {
            column.to_owned()
        }
    }

    /// Returns the route template `${column}`, which inserts the column's value.
    pub(super) fn column_template(&self, column: &str) -> String {
        format!("${{{}}}", self.column_reference(column))
    }

    /// Returns the route template that inserts the role's value. That is `${role}` if the role's
    /// column has a default name, and otherwise `${column}`.
    pub(super) fn role_template(&self, role: Role) -> String {
        let is_custom_column = |(known, column): &&(Role, String)| {
            *known == role && !role.default_columns().contains(&column.as_str())
        };
        let column = self
            .columns
            .iter()
            .find(is_custom_column)
            .map(|(_, column)| self.column_template(column));
        column.unwrap_or_else(|| format!("${{{}}}", role.name()))
    }

    /// Computes the field `columns`. Even Debezium's default names, such as `aggregateid`, are
    /// listed. Without that, pgoutbox would prefer a column with the role's own name, such as
    /// `aggregate_id`, in a table that has both.
    fn read_columns(&self) -> Vec<(Role, String)> {
        let named = COLUMN_OPTIONS.iter().filter_map(|(role, options)| {
            let [role_name, debezium_default] = role.default_columns();
            let column =
                self.first_of(options).map_or(debezium_default, |setting| setting.value.trim());
            (column != role_name).then(|| (*role, column.to_owned()))
        });
        named.collect()
    }

    fn read_placements(&self) -> Result<Vec<Placement>, ConfigError> {
        let Some(setting) = self.get("table.fields.additional.placement") else {
            return Ok(Vec::new());
        };
        setting.items().map(|item| parse_placement(setting, item)).collect()
    }
}

/// Parses an item of the form `column:target` or `column:target:alias`.
fn parse_placement(setting: &Setting, item: &str) -> Result<Placement, ConfigError> {
    let parts: Vec<&str> = item.split(':').map(str::trim).collect();
    let (column, target_name, alias) = match parts[..] {
        [column, target_name] => (column, target_name, column),
        [column, target_name, alias] => (column, target_name, alias),
        _ => {
            let problem =
                format!("must list entries such as `type:header:eventType`, not `{item}`");
            return Err(setting.invalid(&problem));
        }
    };
    let target = FIELD_TARGETS.iter().find(|(known, _)| known.eq_ignore_ascii_case(target_name));
    let Some((_, target)) = target else {
        return Err(setting.unknown_name_error(
            "placement",
            target_name,
            &FIELD_TARGETS.map(|(known, _)| known),
        ));
    };
    Ok(Placement { column: column.to_owned(), target: *target, alias: alias.to_owned() })
}

fn several_routers_error(transforms: Option<&Setting>) -> ConfigError {
    let message = "`transforms` has several EventRouters: import each with `--set transforms=NAME`, \
                   then merge their `tables` and `routes` into one configuration";
    ConfigError::invalid(transforms.map_or_default(|it| it.location), message)
}

fn no_router_error(connector: &DebeziumConnector) -> ConfigError {
    let transforms = connector.get("transforms");
    let options = connector.read_with_prefix("transforms.");
    let class_options = options.iter().filter(|(name, _)| name.ends_with(".type"));
    let classes = class_options.map(|(_, class)| *class);
    if let Some(error) = transforms.into_iter().chain(classes).find_map(quotes_error) {
        return error;
    }

    if let Some(error) = transforms.and_then(|transforms| alias_case_error(transforms, &options)) {
        return error;
    }

    let why = format!(
        "has no `{EVENT_ROUTER_CLASS}`, which the import needs: pgoutbox publishes outbox events, and does no \
         general change data capture (CDC). If the table is an outbox, start with `pgoutbox init --example --url URL \
         --table TABLE`, and write the route by hand: see docs/debezium-import.md#an-outbox-without-the-eventrouter"
    );
    match transforms {
        Some(transforms) => transforms.invalid(&why),
        None => ConfigError::invalid(Location::new(1, 1), format!("`transforms` {why}")),
    }
}

/// Returns an error if `transforms` spells the EventRouter's alias in another case than its options
/// do. Kafka Connect rejects such a connector. The names in `options` lack the prefix
/// `transforms.`.
fn alias_case_error(transforms: &Setting, options: &[(&str, &Setting)]) -> Option<ConfigError> {
    let (option, _) = options.iter().find(|(_, setting)| setting.value == EVENT_ROUTER_CLASS)?;
    let alias = option.strip_suffix(".type")?;
    let listed = transforms.items().find(|name| name.eq_ignore_ascii_case(alias))?;
    Some(transforms.invalid(&format!(
        "lists `{listed}`, but the EventRouter's options begin with `transforms.{alias}.`, and \
         Kafka Connect tells these apart: write `{alias}` in the list"
    )))
}

/// Returns an error if the value is enclosed in quotes, which a properties file does not remove.
fn quotes_error(setting: &Setting) -> Option<ConfigError> {
    let is_enclosed_in = |quote| setting.value.starts_with(quote) && setting.value.ends_with(quote);
    let problem = "is in quotes, which count as part of the value: remove the quotes around this \
                   and the other values";
    (is_enclosed_in('"') || is_enclosed_in('\'')).then(|| setting.invalid(problem))
}
