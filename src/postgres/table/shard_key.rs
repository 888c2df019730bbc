//! The row predicate of a shard.

use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::Table;
use super::column::TableColumn;
use crate::config::{Shard, Sharding, TableConfig};
use crate::outbox::{Role, RoleSource, Shape, types};
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

/// What assigns a table's rows to shards.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ShardKey {
    pub column: String,
    /// `pg_attribute.attnum`.
    number: i16,
    /// Hash partitioning depends on these functions, so their results do not change between server versions.
    pub function: String,
}

impl ShardKey {
    /// Fails unless the shard column is part of the ordering key, and a row filter can hash it.
    pub(super) fn of(
        sharding: &Sharding,
        config: &TableConfig,
        shape: &Shape,
        columns: &[TableColumn],
    ) -> Result<Self, Failure> {
        let position = |name: &str| {
            let role = Role::ALL.into_iter().find(|role| role.name() == name);
            match role.map(|role| shape.role(role)) {
                Some(RoleSource::Column(index)) => Some(*index),
                Some(RoleSource::Literal(_) | RoleSource::Null) => None,
                Some(RoleSource::Missing) | None => shape.column(name),
            }
        };
        let wanted = sharding.column_of(config);
        let table = TableName::from(config);
        let refuse = |problem: &str| {
            Failure::fixable(format!("shard column `{wanted}` of table `{table}` {problem}")).fix(
                "set `shard.column` to a text, uuid or integer column of the table's ordering key \
                 (`order_by`)",
            )
        };
        let index = position(wanted);
        let column =
            index.and_then(|it| columns.get(it)).ok_or_else(|| refuse("does not exist"))?;
        if config.ordering_key().into_iter().all(|part| position(part) != index) {
            return Err(refuse("is not part of its ordering key"));
        }
        if column.is_custom {
            return Err(refuse(
                "has a domain or a user-defined collation, which a row filter cannot hash",
            ));
        }
        let function = match column.type_oid {
            types::TEXT | types::VARCHAR | types::BPCHAR => "hashtextextended",
            types::UUID => "uuid_hash_extended",
            types::INT2 | types::INT4 | types::INT8 => "hashint8extended",
            _ => return Err(refuse("has an unsupported type")),
        };
        Ok(Self { column: column.name.clone(), number: column.number, function: function.into() })
    }

    /// An SQL condition that holds for exactly one shard. The mask avoids negative remainders; NULL belongs to shard 0.
    pub fn predicate(&self, Shard { index, of }: Shard) -> String {
        let function = &self.function;
        let column = escape_identifier(&self.column);
        format!("(COALESCE({function}({column}, 0), 0) & 2147483647) % {of} = {index}")
    }

    /// Whether both assign every row alike. A rename keeps the number; a column that replaces it has other values.
    pub fn agrees_with(&self, other: &Self) -> bool {
        (&self.function, self.number) == (&other.function, other.number)
    }

    /// The same key in a logical copy of the database, which keeps names but not numbers.
    #[must_use]
    pub fn in_copy(&self, table: &Table) -> Self {
        Self { number: table.column(&self.column).map_or(0, |it| it.number), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::replication::publication::is_same_filter;

    #[test]
    fn the_predicate_is_recognized_as_the_server_prints_it() {
        let key = ShardKey { column: "key".into(), number: 1, function: "hashtextextended".into() };
        let printed = "((COALESCE(hashtextextended((key)::text, (0)::bigint), (0)::bigint) & \
                       (2147483647)::bigint) % (4)::bigint) = 1";
        let matches = |index, of| is_same_filter(printed, &key.predicate(Shard { index, of }));
        assert_eq!([matches(1, 4), matches(2, 4), matches(1, 3)], [true, false, false]);
    }
}
