//! Builds the SQL predicate that selects one shard's rows, from a hash of the *shard column*.
//!
//! The predicate serves as the row filter of the shard's publication, and in its queries. The shard
//! column must be part of the ordering key, so that all events of a key belong to one shard.

use pgoutbox_config::{Shard, Sharding, TableConfig};
use pgoutbox_outbox::{Role, RoleSource, Shape, types};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::Table;
use super::column::TableColumn;

/// The column and the hash function that assign a table's rows to shards.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ShardKey {
    pub column: String,
    /// `pg_attribute.attnum`.
    number: i16,
    /// The name of PostgreSQL's hash function for the column's type. Hash partitioning depends on
    /// these functions, so their results do not change between server versions.
    pub function: String,
}

impl ShardKey {
    /// Determines a table's shard key. Fails unless the column is part of the ordering key, and a
    /// row filter can hash it. `columns` has the catalog's details of the columns of `shape`,
    /// in the same order.
    pub(super) fn of(
        sharding: &Sharding,
        config: &TableConfig,
        shape: &Shape,
        columns: &[TableColumn],
    ) -> Result<Self, Failure> {
        // The configuration can name a column by its role or by its own name.
        let column_index = |name: &str| {
            let role = Role::ALL.into_iter().find(|role| role.name() == name);
            match role.map(|role| shape.role(role)) {
                Some(RoleSource::Column(index)) => Some(*index),
                // The configuration gives the role a constant value, so it has no column.
                Some(RoleSource::Literal(_) | RoleSource::Null) => None,
                // The table lacks the role, or `name` is not a role.
                Some(RoleSource::Missing) | None => shape.column_index(name),
            }
        };
        let shard_column = sharding.hash_column(config);
        let table = TableName::from(config);
        let invalid_column = |problem: &str| {
            Failure::fixable(format!("shard column `{shard_column}` of table `{table}` {problem}")).fix(
                "set `shard.column` to a text, uuid or integer column of the table's ordering key \
                 (`order_by`)",
            )
        };

        let index = column_index(shard_column);
        let column =
            index.and_then(|it| columns.get(it)).ok_or_else(|| invalid_column("does not exist"))?;
        let is_in_ordering_key =
            config.ordering_key().into_iter().any(|part| column_index(part) == index);
        if !is_in_ordering_key {
            return Err(invalid_column("is not part of its ordering key"));
        }
        if column.is_custom {
            return Err(invalid_column(
                "has a domain or a user-defined collation, which a row filter cannot hash",
            ));
        }

        let function = match column.type_oid {
            types::TEXT | types::VARCHAR | types::BPCHAR => "hashtextextended",
            types::UUID => "uuid_hash_extended",
            types::INT2 | types::INT4 | types::INT8 => "hashint8extended",
            _ => return Err(invalid_column("has an unsupported type")),
        };
        Ok(Self { column: column.name.clone(), number: column.number, function: function.into() })
    }

    /// Returns the SQL condition for the rows of one shard. Every row belongs to exactly one shard:
    /// the hash is masked with 2^31 - 1 so that its remainder is never negative, and a row
    /// whose shard column is NULL goes to shard 0.
    pub fn predicate(&self, Shard { index, count: shard_count }: Shard) -> String {
        let function = &self.function;
        let column = escape_identifier(&self.column);
        // The inner 0 is the hash function's seed.
        format!("(COALESCE({function}({column}, 0), 0) & 2147483647) % {shard_count} = {index}")
    }

    /// Whether both keys assign every row to the same shard. Columns are compared by `attnum`,
    /// because a renamed column keeps its values, whereas a new column with the old name does
    /// not.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.function == other.function && self.number == other.number
    }

    /// Adapts the key to `table` in a logical copy of the database, such as a restored dump, which
    /// keeps column names but not their numbers. A missing column gets the number 0, which
    /// matches no column.
    #[must_use]
    pub fn for_logical_copy(&self, table: &Table) -> Self {
        Self {
            number: table
                .column(table.resolver.current_name(&self.column))
                .map_or(0, |it| it.number),
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres_replication::publication::is_same_filter;

    use super::*;

    #[test]
    fn the_predicate_is_recognized_as_the_server_prints_it() {
        let key = ShardKey { column: "key".into(), number: 1, function: "hashtextextended".into() };
        let printed = "((COALESCE(hashtextextended((key)::text, (0)::bigint), (0)::bigint) & \
                       (2147483647)::bigint) % (4)::bigint) = 1";
        let matches =
            |index, count| is_same_filter(printed, &key.predicate(Shard { index, count }));
        // `printed` is the filter of shard 1 of 4, so it must match neither another index nor
        // another number of shards.
        assert_eq!([matches(1, 4), matches(2, 4), matches(1, 3)], [true, false, false]);
    }
}
