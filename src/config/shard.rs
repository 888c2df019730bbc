//! `shard`: which part of an outbox a process relays, and the names that follow from that.

use super::field::{Field, Fields};
use super::{
    ColumnConfig, Config, ConfigError, OnOperation, Operation, PostgresConfig, TableConfig,
};
use crate::primitives::failure::Failure;

/// Override `index` and set `of`, so that all shards can use one file.
pub const INDEX_VARIABLE: &str = "PGOUTBOX_SHARD";
const COUNT_VARIABLE: &str = "PGOUTBOX_SHARDS";

/// Each PostgreSQL shard costs a walsender or a poller.
pub const MAX_SHARDS: u32 = 64;

/// Slot names have at most 63 bytes, and a shard's name ends in up to `_63of64`.
const MAX_SET_NAME: usize = 56;

/// The keys whose hash, or the partitions whose number, modulo `of` is `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    pub index: u32,
    pub of: u32,
}

/// An ordinary relay is shard 0 of 1.
#[derive(Clone, Debug)]
pub struct Sharding {
    /// Its index is 0 if none was given.
    pub own: Shard,
    pub has_index: bool,
    /// The column or role to hash, if the file names one.
    pub column: Option<String>,
    /// `slot` and `publication` as the file has them.
    pub set: Option<String>,
    pub(super) publication: String,
    /// What was added to the port of `http.listen`.
    pub(super) port_offset: u32,
}

impl Shard {
    pub const WHOLE: Self = Self { index: 0, of: 1 };

    pub fn all(of: u32) -> impl Iterator<Item = Self> {
        (0..of).map(move |index| Self { index, of })
    }

    #[cfg(feature = "cassandra")]
    pub fn has(self, partition: u32) -> bool {
        partition % self.of == self.index
    }

    /// The value of the `shard` label; an ordinary relay has none.
    pub fn label(self) -> Option<String> {
        (self.of > 1).then(|| self.index.to_string())
    }

    /// The name of its slot and its state in the set `set`.
    pub fn name_in(self, set: &str) -> String {
        if self.of == 1 { set.to_owned() } else { format!("{set}_{}of{}", self.index, self.of) }
    }
}

impl Sharding {
    pub fn is_split(&self) -> bool {
        self.own.of > 1
    }

    /// Whether a shard of this set has that slot.
    pub fn has_slot(&self, name: &str) -> bool {
        self.set
            .as_ref()
            .is_some_and(|set| Shard::all(self.own.of).any(|it| it.name_in(set) == name))
    }

    /// The column or role whose hash assigns the rows of `table`.
    pub fn column_of<'a>(&'a self, table: &'a TableConfig) -> &'a str {
        self.column.as_ref().or(table.order_by.first()).map_or("aggregate_id", String::as_str)
    }
}

impl PostgresConfig {
    /// The same source for another member of the set, or of a set with another count.
    #[must_use]
    pub fn for_shard(&self, own: Shard) -> Self {
        let slot = self.sharding.set.as_deref().map(|set| own.name_in(set));
        let publication = slot.clone().filter(|_| own.of > 1);
        Self {
            publication: publication.unwrap_or_else(|| self.sharding.publication.clone()),
            slot,
            sharding: Sharding { own, ..self.sharding.clone() },
            ..self.clone()
        }
    }

    /// Why this PostgreSQL source cannot have several shards, if it cannot.
    pub fn obstacle_to_shards(&self) -> Option<String> {
        let Some(set) = &self.sharding.set else { return Some("shards require `slot`".into()) };
        if set.len() > MAX_SET_NAME {
            return Some(format!("shards require a `slot` of at most {MAX_SET_NAME} characters"));
        }
        if !self.messages.is_empty() {
            return Some(
                "shards cannot be combined with `messages`: logical messages pass every row \
                 filter, so each shard would send them"
                    .into(),
            );
        }
        self.kinds().find_map(|table| self.sharding.obstacle_in(table))
    }
}

impl Sharding {
    fn obstacle_in(&self, table: &TableConfig) -> Option<String> {
        let name = format!("{}.{}", table.schema, table.table);
        let is_watched = |it: &Operation| table.on(*it) != OnOperation::Ignore;
        if let Some(operation) = [Operation::Update, Operation::Delete].into_iter().find(is_watched)
        {
            return Some(format!(
                "shards require `on_{0}: ignore` for `{name}`: with a row filter, publishing this \
                 operation makes the application's {0} statements fail",
                operation.name()
            ));
        }
        // Without the table, a role stands for both of its default spellings.
        let column = |part: &str| match table.columns.get(part) {
            Some(ColumnConfig::Name(column)) => column.replace('_', ""),
            _ => part.replace('_', ""),
        };
        let wanted = self.column_of(table);
        let key = table.ordering_key();
        key.iter().all(|part| column(part) != column(wanted)).then(|| {
            format!(
                "shard column `{wanted}` is not part of the ordering key of `{name}` (`{}`), so \
                 several shards would send one key",
                key.join("`, `")
            )
        })
    }
}

impl Config {
    /// Fails if there are several shards and none is selected.
    pub fn require_shard_index(&self) -> Result<(), Failure> {
        let Sharding { own, has_index, .. } = *self.source.sharding();
        let missing = || {
            Failure::configuration(format!("`shard.of` is {}, but no shard is selected", own.of))
                .fix(format!("add `--shard` or set `{INDEX_VARIABLE}`, from 0 to {}", own.of - 1))
        };
        has_index.then_some(()).ok_or_else(missing)
    }

    /// The relays that a command addresses. Each Cassandra shard has its own configuration.
    pub fn selected_shards(&self) -> Vec<Self> {
        let shards = |set: Config<PostgresConfig>| {
            set.selected_shards().iter().map(Config::generic).collect()
        };
        self.postgres().map_or_else(|| vec![self.clone()], shards)
    }
}

impl Config<PostgresConfig> {
    /// The configuration of another PostgreSQL shard.
    #[must_use]
    pub fn for_shard(&self, shard: Shard) -> Self {
        let mut config = Self { source: self.source.for_shard(shard), ..self.clone() };
        let before = std::mem::replace(&mut config.source.sharding.port_offset, shard.index);
        config.move_port(before, shard.index);
        config
    }

    /// Every member of the PostgreSQL set.
    pub fn all_shards(&self) -> Vec<Self> {
        Shard::all(self.source.sharding.own.of).map(|it| self.for_shard(it)).collect()
    }

    /// The members that a command covers: all, unless `--shard` selects one.
    pub fn selected_shards(&self) -> Vec<Self> {
        if self.shard_flag.is_some() { vec![self.clone()] } else { self.all_shards() }
    }
}

impl<S> Config<S> {
    /// Replaces the offset `before` in the HTTP port. Port 0 stays.
    pub(super) fn move_port(&mut self, before: u32, offset: u32) {
        if let Some(listen) = self.http_listen.as_mut().filter(|it| it.port() != 0) {
            let port = (u32::from(listen.port()) + offset).saturating_sub(before);
            listen.set_port(u16::try_from(port).unwrap_or(u16::MAX));
        }
    }
}

/// Reads `shard` of a PostgreSQL source and the variables.
pub(super) fn of_postgres(source: &Fields<'_>) -> Result<Sharding, ConfigError> {
    let fields = source.read("shard", |field| field.fields(&["index", "of", "column"]))?;
    let mut sharding = read(source, fields.as_ref(), MAX_SHARDS)?;
    sharding.column = fields.map(|it| it.read("column", Field::filled_text)).transpose()?.flatten();
    sharding.port_offset = sharding.own.index;
    Ok(sharding)
}

/// The same for Cassandra. An index in the file moves no port: each such file has its own.
#[cfg(feature = "cassandra")]
pub(super) fn of_cassandra(source: &Fields<'_>, partitions: u32) -> Result<Sharding, ConfigError> {
    let fields = source.read("shard", |field| field.fields(&["index", "of"]))?;
    if fields.is_none() && (source.field.expander.env)(COUNT_VARIABLE).is_none() {
        source.read_or("shard", "{index: 0, of: 1}", |_| Ok(()))?;
    }
    let sharding = read(source, fields.as_ref(), partitions)?;
    if let Some(fields) = fields.filter(|_| !sharding.has_index) {
        fields.need("index")?;
    }
    Ok(sharding)
}

fn read(
    source: &Fields<'_>,
    shard: Option<&Fields<'_>>,
    most: u32,
) -> Result<Sharding, ConfigError> {
    let variable = |name| (source.field.expander.env)(name).filter(|it| !it.is_empty());
    let invalid = |message| ConfigError::invalid(shard.unwrap_or(source).field.location, message);
    let must = format!("must be an integer from 1 to {most}");
    let count = |text: &str| text.parse().ok().filter(|of| (1..=most).contains(of));
    let given = variable(COUNT_VARIABLE)
        .map(|text| count(&text).ok_or_else(|| invalid(format!("`{COUNT_VARIABLE}` {must}"))))
        .transpose()?;
    let written = match shard {
        Some(shard) if given.is_none() => Some(shard.need("of")?),
        _ => shard.and_then(|shard| shard.get("of")),
    };
    let written = written.map(|field| field.parsed(&must, count)).transpose()?;
    if let Some((given, written)) = given.zip(written).filter(|(given, written)| given != written) {
        return Err(invalid(format!("`{COUNT_VARIABLE}` is {given}, but `shard.of` is {written}")));
    }
    let of = given.or(written).unwrap_or(1);
    let must = format!("must be an integer from 0 to {}", of - 1);
    let index = |text: &str| text.parse().ok().filter(|index| *index < of);
    let wrong =
        || invalid(format!("`--shard` or `{INDEX_VARIABLE}` {must}, because `shard.of` is {of}"));
    let given = variable(INDEX_VARIABLE).map(|text| index(&text).ok_or_else(wrong)).transpose()?;
    let index = match shard.and_then(|shard| shard.get("index")) {
        Some(field) if given.is_none() => Some(field.parsed(&must, index)?),
        _ => given,
    };
    Ok(Sharding {
        own: Shard { index: index.unwrap_or(0), of },
        has_index: index.is_some() || of == 1,
        column: None,
        set: None,
        publication: String::new(),
        port_offset: given.unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(source: &str, variables: &[(&str, &str)]) -> Result<Config<PostgresConfig>, String> {
        let text = format!("source: {{postgres: {{url: x, slot: orders, {source}}}}}");
        let env = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        Config::parse(&text, None, &env)
            .map(|it| it.postgres().unwrap())
            .map_err(|error| error.to_string())
    }

    fn names(config: &Config<PostgresConfig>) -> (&str, &str, u16) {
        let source = &config.source;
        (source.slot.as_deref().unwrap(), &source.publication, config.http_listen.unwrap().port())
    }

    #[test]
    fn names_and_port_follow_from_the_shard() {
        let config = parse("shard: {index: 1, of: 4}", &[(INDEX_VARIABLE, "2")]).unwrap();
        assert_eq!(names(&config), ("orders_2of4", "orders_2of4", 7434));
        assert_eq!(names(&config.all_shards()[3]), ("orders_3of4", "orders_3of4", 7435));
        assert_eq!(names(&config.for_shard(Shard::WHOLE)), ("orders", "pgoutbox", 7432));
        let config = parse("", &[(COUNT_VARIABLE, "3")]).unwrap();
        assert_eq!(names(&config).0, "orders_0of3");
        assert!(!config.source.sharding.has_index);
    }

    #[test]
    fn what_cannot_be_sharded_is_refused() {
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
