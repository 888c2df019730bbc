//! Parses a source's `shard`, which selects the part of an outbox that this process relays, and
//! derives each shard's slot, publication and HTTP port from one shared configuration.
//!
//! With `slot: orders`, shard 2 of 4 has the slot and the publication `orders_2of4`, and adds 2 to
//! the HTTP port. The module also rejects the settings with which shards would duplicate or reorder
//! events.

use pgoutbox_primitives::failure::Failure;

use super::field::{Field, Fields};
use super::{
    ColumnConfig, Config, ConfigError, OnOperation, Operation, PostgresConfig, TableConfig,
};

/// The environment variable that overrides `shard.index`, so that all shards can use one file.
pub const INDEX_VARIABLE: &str = "PGOUTBOX_SHARD";
/// The environment variable with the number of shards. If `shard.of` is also set, the two must
/// agree.
const COUNT_VARIABLE: &str = "PGOUTBOX_SHARDS";

/// The maximum number of PostgreSQL shards, each of which costs the server a walsender or a poller.
pub const MAX_SHARDS: u32 = 64;

/// The maximum length of `slot` for a set. A slot name has at most 63 bytes, including a suffix of
/// up to `_63of64`.
const MAX_SET_NAME_BYTES: usize = 56;

/// One shard of a set. It relays the keys for which `hash % count == index`. With Cassandra, the
/// number of the outbox partition takes the place of the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    pub index: u32,
    /// The number of shards in the set, which is `shard.of` in the file.
    pub count: u32,
}

/// The sharding settings of a source. An unsharded relay is shard 0 of 1.
#[derive(Clone, Debug)]
pub struct Sharding {
    /// The shard that this process relays. Its index is 0 if none was selected.
    pub own_shard: Shard,
    /// Whether the index is known, because it was selected or there is only one shard.
    pub has_index: bool,
    /// The column or role to hash, if the file names one.
    pub column: Option<String>,
    /// The name of the set, which is the configured `slot` without a shard's suffix. It is `None`
    /// without a slot.
    pub set_name: Option<String>,
    /// The configured `publication`, which applies only while there is a single shard.
    pub(super) publication: String,
    /// The number that is added to the port of `http.listen`, so that shards can share a host.
    pub(super) port_offset: u32,
}

impl Shard {
    /// The only shard of an unsharded relay.
    pub const UNSHARDED: Self = Self { index: 0, count: 1 };

    /// Returns every shard of a set with `count` shards.
    pub fn all(count: u32) -> impl Iterator<Item = Self> {
        (0..count).map(move |index| Self { index, count })
    }

    /// Whether this shard reads the given partition of a Cassandra outbox.
    #[cfg(feature = "cassandra")]
    pub fn owns_partition(self, partition: u32) -> bool {
        partition % self.count == self.index
    }

    /// Returns the value of the metric label `shard`, or `None` for an unsharded relay.
    pub fn label(self) -> Option<String> {
        (self.count > 1).then(|| self.index.to_string())
    }

    /// Returns the name of this shard's slot and stored state, in the set that is named `set`.
    pub fn name_in(self, set: &str) -> String {
        if self.count == 1 {
            set.to_owned()
        } else {
            format!("{set}_{}of{}", self.index, self.count)
        }
    }
}

impl Sharding {
    pub fn has_multiple_shards(&self) -> bool {
        self.own_shard.count > 1
    }

    /// Whether `name` is the slot of any shard of this set.
    pub fn has_slot(&self, name: &str) -> bool {
        let Some(set) = &self.set_name else { return false };
        Shard::all(self.own_shard.count).any(|shard| shard.name_in(set) == name)
    }

    /// Returns the column or role whose hash assigns the rows of `table` to shards.
    pub fn hash_column<'a>(&'a self, table: &'a TableConfig) -> &'a str {
        self.column.as_ref().or(table.order_by.first()).map_or("aggregate_id", String::as_str)
    }
}

impl PostgresConfig {
    /// Returns a copy with the slot and the publication of `shard`, which may belong to a set of
    /// another size.
    #[must_use]
    pub fn for_shard(&self, shard: Shard) -> Self {
        let slot = self.sharding.set_name.as_deref().map(|set| shard.name_in(set));
        // Each shard needs its own row filter, so it has its own publication, which is named like
        // its slot.
        let publication = match &slot {
            Some(slot) if shard.count > 1 => slot.clone(),
            _ => self.sharding.publication.clone(),
        };
        Self {
            publication,
            slot,
            sharding: Sharding { own_shard: shard, ..self.sharding.clone() },
            ..self.clone()
        }
    }

    /// Returns the reason why this source cannot have several shards, or `None` if it can.
    pub fn sharding_conflict(&self) -> Option<String> {
        let Some(set) = &self.sharding.set_name else {
            return Some("shards require `slot`".into());
        };
        if set.len() > MAX_SET_NAME_BYTES {
            return Some(format!(
                "shards require a `slot` of at most {MAX_SET_NAME_BYTES} characters"
            ));
        }
        if !self.messages.is_empty() {
            return Some(
                "shards cannot be combined with `messages`: logical messages pass every row \
                 filter, so each shard would send them"
                    .into(),
            );
        }
        if self.previous_slot.is_some() {
            return Some(
                "shards cannot be combined with `previous_slot`: finish the migration with one \
                 relay, and remove that setting before you reshard"
                    .into(),
            );
        }
        self.table_configs().find_map(|table| self.sharding.table_conflict(table))
    }
}

impl Sharding {
    /// Returns the reason why the settings of `table` rule out several shards, or `None` if they do
    /// not.
    fn table_conflict(&self, table: &TableConfig) -> Option<String> {
        let name = format!("{}.{}", table.schema, table.table);
        // To warn or halt on an update or delete, the relay needs that operation in its
        // publication. PostgreSQL then rejects such statements if the shard's row filter
        // uses a column outside the replica identity.
        let must_be_published =
            |operation: &Operation| table.policy_for(*operation) != OnOperation::Ignore;
        if let Some(operation) =
            [Operation::Update, Operation::Delete].into_iter().find(must_be_published)
        {
            return Some(format!(
                "shards require `on_{0}: ignore` for `{name}`: with a row filter, publishing this \
                 operation makes the application's {0} statements fail",
                operation.name()
            ));
        }

        // The hashed column must be part of the ordering key. Either may be given as a role, so
        // roles are resolved to column names first. An unconfigured role's column has two
        // possible names, such as `aggregate_id` and `aggregateid`. Only the database knows which
        // of them exists, so names are compared without underscores.
        let normalized_column = |part: &str| match table.columns.get(part) {
            Some(ColumnConfig::Name(column)) => column.replace('_', ""),
            _ => part.replace('_', ""),
        };
        let shard_column = self.hash_column(table);
        let key = table.ordering_key();
        let is_outside_key =
            key.iter().all(|part| normalized_column(part) != normalized_column(shard_column));
        is_outside_key.then(|| {
            format!(
                "shard column `{shard_column}` is not part of the ordering key of `{name}` (`{}`), so \
                 several shards would send one key",
                key.join("`, `")
            )
        })
    }
}

impl Config {
    /// Fails if there are several shards and none is selected.
    pub fn require_shard_index(&self) -> Result<(), Failure> {
        let sharding = self.source.sharding();
        if sharding.has_index {
            return Ok(());
        }
        let shard = sharding.own_shard;
        Err(Failure::configuration(format!(
            "`shard.of` is {}, but no shard is selected",
            shard.count
        ))
        .fix(format!("add `--shard` or set `{INDEX_VARIABLE}`, from 0 to {}", shard.count - 1)))
    }

    /// Returns the configuration of each shard that a command applies to. For Cassandra, the result
    /// has only `self`, because each Cassandra shard is configured separately.
    pub fn selected_shards(&self) -> Vec<Self> {
        match self.postgres() {
            Some(config) => config.selected_shards().iter().map(Config::to_generic).collect(),
            None => vec![self.clone()],
        }
    }
}

impl Config<PostgresConfig> {
    /// Returns a copy with the slot, the publication and the HTTP port of `shard`.
    #[must_use]
    pub fn for_shard(&self, shard: Shard) -> Self {
        let mut config = Self { source: self.source.for_shard(shard), ..self.clone() };
        let old_offset = std::mem::replace(&mut config.source.sharding.port_offset, shard.index);
        config.replace_port_offset(old_offset, shard.index);
        config
    }

    /// Returns the configuration of every shard of the set.
    pub fn all_shards(&self) -> Vec<Self> {
        Shard::all(self.source.sharding.own_shard.count).map(|it| self.for_shard(it)).collect()
    }

    /// Returns the configuration of each shard that a command applies to: all, unless `--shard`
    /// selects one.
    pub fn selected_shards(&self) -> Vec<Self> {
        if self.shard_flag.is_some() { vec![self.clone()] } else { self.all_shards() }
    }
}

impl<S> Config<S> {
    /// Replaces `old_offset`, which the HTTP port already includes, with `new_offset`. Port 0 is
    /// left alone, because it asks the operating system for a free port.
    pub(super) fn replace_port_offset(&mut self, old_offset: u32, new_offset: u32) {
        if let Some(listen) = &mut self.http_listen
            && listen.port() != 0
        {
            let port = (u32::from(listen.port()) + new_offset).saturating_sub(old_offset);
            listen.set_port(u16::try_from(port).unwrap_or(u16::MAX));
        }
    }
}

/// Parses the `shard` of a PostgreSQL source. The caller fills in the set's name and the
/// publication.
pub(super) fn parse_for_postgres(source: &Fields<'_>) -> Result<Sharding, ConfigError> {
    let fields = source.read("shard", |field| field.map_with_keys(&["index", "of", "column"]))?;
    let mut sharding = parse_index_and_count(source, fields.as_ref(), MAX_SHARDS)?;
    if let Some(fields) = fields {
        sharding.column = fields.read("column", Field::non_empty_text)?;
    }
    // The index is added to the HTTP port, whether it comes from the environment or the file.
    sharding.port_offset = sharding.own_shard.index;
    Ok(sharding)
}

/// Parses the `shard` of a Cassandra source, which can have at most one shard per outbox partition.
/// An index in the file does not change the HTTP port, because such a file belongs to one shard and
/// can set its own port.
#[cfg(feature = "cassandra")]
pub(super) fn parse_for_cassandra(
    source: &Fields<'_>,
    partitions: u32,
) -> Result<Sharding, ConfigError> {
    let fields = source.read("shard", |field| field.map_with_keys(&["index", "of"]))?;
    if fields.is_none() && (source.field.context.env)(COUNT_VARIABLE).is_none() {
        // This only records the default, so that `config show` prints it.
        source.read_or("shard", "{index: 0, of: 1}", |_| Ok(()))?;
    }
    let sharding = parse_index_and_count(source, fields.as_ref(), partitions)?;
    if !sharding.has_index
        && let Some(fields) = fields
    {
        // This fails with the usual error for a missing key.
        fields.need("index")?;
    }
    Ok(sharding)
}

/// Determines the shard's index and the number of shards from the environment and the file. `shard`
/// is the `shard` section of `source`, if there is one. The flag `--shard` arrives here as the
/// value of [`INDEX_VARIABLE`].
///
/// The result's `port_offset` is the index from that variable, or 0 if the variable is unset.
fn parse_index_and_count(
    source: &Fields<'_>,
    shard: Option<&Fields<'_>>,
    max_shards: u32,
) -> Result<Sharding, ConfigError> {
    let variable = |name| (source.field.context.env)(name).filter(|value| !value.is_empty());
    let invalid = |message| ConfigError::invalid(shard.unwrap_or(source).field.location, message);

    let requirement = format!("must be an integer from 1 to {max_shards}");
    let parse_count =
        |text: &str| text.parse::<u32>().ok().filter(|count| (1..=max_shards).contains(count));
    let invalid_count = || invalid(format!("`{COUNT_VARIABLE}` {requirement}"));
    let env_count = variable(COUNT_VARIABLE)
        .map(|text| parse_count(&text).ok_or_else(invalid_count))
        .transpose()?;
    let count_field = match shard {
        Some(shard) if env_count.is_none() => Some(shard.need("of")?),
        Some(shard) => shard.get("of"),
        None => None,
    };
    let file_count =
        count_field.map(|field| field.parse_text(&requirement, parse_count)).transpose()?;
    if let Some(env_count) = env_count
        && let Some(file_count) = file_count
        && env_count != file_count
    {
        return Err(invalid(format!(
            "`{COUNT_VARIABLE}` is {env_count}, but `shard.of` is {file_count}"
        )));
    }
    let count = env_count.or(file_count).unwrap_or(1);

    // An index from the environment overrides the one in the file.
    let requirement = format!("must be an integer from 0 to {}", count - 1);
    let parse_index = |text: &str| text.parse::<u32>().ok().filter(|index| *index < count);
    let invalid_index = || {
        invalid(format!(
            "`--shard` or `{INDEX_VARIABLE}` {requirement}, because `shard.of` is {count}"
        ))
    };
    let env_index = variable(INDEX_VARIABLE)
        .map(|text| parse_index(&text).ok_or_else(invalid_index))
        .transpose()?;
    let index = match shard.and_then(|shard| shard.get("index")) {
        Some(field) if env_index.is_none() => Some(field.parse_text(&requirement, parse_index)?),
        _ => env_index,
    };

    Ok(Sharding {
        own_shard: Shard { index: index.unwrap_or(0), count },
        has_index: index.is_some() || count == 1,
        column: None,
        set_name: None,
        publication: String::new(),
        port_offset: env_index.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a source with the slot `orders` and the YAML entries `source`, in an environment with
    /// `variables`.
    fn parse(source: &str, variables: &[(&str, &str)]) -> Result<Config<PostgresConfig>, String> {
        let text = format!("source: {{postgres: {{url: x, slot: orders, {source}}}}}");
        let env = |name: &str| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        };
        let file = None;
        Config::parse(&text, file, &env)
            .map(|it| it.postgres().unwrap())
            .map_err(|error| error.to_string())
    }

    fn slot_publication_and_port(config: &Config<PostgresConfig>) -> (&str, &str, u16) {
        let source = &config.source;
        (source.slot.as_deref().unwrap(), &source.publication, config.http_listen.unwrap().port())
    }

    #[test]
    fn the_slot_publication_and_port_are_derived_from_the_shard() {
        // The variable overrides the index in the file. Each port is the default of 7432 plus the
        // shard's index. An unsharded relay has the default publication, `pgoutbox`.
        let config = parse("shard: {index: 1, of: 4}", &[(INDEX_VARIABLE, "2")]).unwrap();
        assert_eq!(slot_publication_and_port(&config), ("orders_2of4", "orders_2of4", 7434));
        assert_eq!(
            slot_publication_and_port(&config.all_shards()[3]),
            ("orders_3of4", "orders_3of4", 7435)
        );
        assert_eq!(
            slot_publication_and_port(&config.for_shard(Shard::UNSHARDED)),
            ("orders", "pgoutbox", 7432)
        );
        let config = parse("", &[(COUNT_VARIABLE, "3")]).unwrap();
        let (slot, _, _) = slot_publication_and_port(&config);
        assert_eq!(slot, "orders_0of3");
        assert!(!config.source.sharding.has_index);
    }

    #[test]
    fn invalid_shard_settings_are_rejected() {
        for (source, variables, reason) in [
            ("shard: {of: 2}, messages: [{prefix: a}]", &[][..], "logical messages"),
            ("shard: {of: 2, column: id}", &[], "not part of the ordering key"),
            ("shard: {of: 2}, tables: [{table: a.b, on_delete: warn}]", &[], "on_delete: ignore"),
            ("shard: {of: 2, index: 2}", &[], "from 0 to 1"),
            ("shard: {of: 65}", &[], "from 1 to 64"),
            ("shard: {of: 2}", &[(COUNT_VARIABLE, "3")], "is 3, but"),
            ("", &[(INDEX_VARIABLE, "1")], "`shard.of` is 1"),
        ] {
            let error = parse(source, variables).unwrap_err();
            assert!(error.contains(reason), "{source}: {error}");
        }
    }
}
