//! Builds a table's [`Shape`] from its configuration and its columns, by finding the column for
//! each role.

use bytes::Bytes;
use pgoutbox_config::{ColumnConfig, TableConfig, did_you_mean, most_similar};
use pgoutbox_primitives::failure::Failure;

use super::{Binding, Column, ColumnBindings, Role, RoleSource, Shape};

impl Shape {
    /// Builds the shape of the configured table `config`, whose rows have these `columns` in this
    /// order.
    ///
    /// A role's column is the one that `config` names, or else the one with pgoutbox's or
    /// Debezium's default name.
    ///
    /// Fails if there is no column for `id` or `payload`. Other roles may be missing, because a row
    /// may have been written before their column was added. A route that uses such a role
    /// decides whether that is an error.
    pub fn resolve(config: &TableConfig, columns: Vec<Column>) -> Result<Self, Failure> {
        let shape = Self::resolve_lenient(config, columns);
        shape.check_required_roles(config)?;
        Ok(shape)
    }

    /// Fails if there is no column for `id` or `payload`.
    pub fn check_required_roles(&self, config: &TableConfig) -> Result<(), Failure> {
        for (role, source) in Role::ALL.into_iter().zip(&self.roles) {
            if role.is_required() && *source == RoleSource::Missing {
                // If the table has a column hold, report the hold instead of the missing column.
                return Err(match &self.bindings.hold {
                    Some(hold) => hold.to_failure(),
                    None => missing_column_failure(config, role, &self.columns),
                });
            }
        }
        Ok(())
    }

    /// Builds the shape like [`Shape::resolve`], but does not check that the required roles have
    /// columns.
    pub fn resolve_lenient(config: &TableConfig, columns: Vec<Column>) -> Self {
        Self::with_bindings(config, columns, ColumnBindings::default())
    }

    /// Builds the shape like [`Shape::resolve_lenient`], for columns that may no longer have their
    /// configured names.
    pub fn with_bindings(
        config: &TableConfig,
        columns: Vec<Column>,
        bindings: ColumnBindings,
    ) -> Self {
        let source_of_role = |role: Role| match config.columns.get(role.name()) {
            Some(ColumnConfig::Value(value)) => {
                RoleSource::Literal(Bytes::copy_from_slice(value.as_bytes()))
            }
            Some(ColumnConfig::Name(name)) => find_role_column(&columns, &bindings, &[name]),
            Some(ColumnConfig::Null) => RoleSource::Null,
            None => find_role_column(&columns, &bindings, &role.default_columns()),
        };
        let roles = Role::ALL.map(source_of_role);

        let created_at = super::created::created_at_column(&columns, &bindings);
        let receipt_time = super::receipt_time_column(config, &columns, &bindings);
        let schema = config.schema.clone();
        let table = config.table.clone();
        // This function does not read the catalog, so it leaves `declarations` empty for the caller
        // to fill in.
        Self {
            schema,
            table,
            columns,
            roles,
            created_at,
            receipt_time,
            declarations: Vec::new(),
            bindings,
        }
    }
}

/// Returns the column for the first of `names` that exists, or `RoleSource::Missing` if none does.
fn find_role_column(
    columns: &[Column],
    bindings: &ColumnBindings,
    names: &[impl AsRef<str>],
) -> RoleSource {
    match names.iter().find_map(|name| bindings.find(columns, name.as_ref())) {
        Some(Binding::Column(index)) => RoleSource::Column(index),
        Some(Binding::Null) => RoleSource::Null,
        None => RoleSource::Missing,
    }
}

/// Builds the failure for a table without a column for the required `role`. It suggests a column
/// with a similar name.
fn missing_column_failure(config: &TableConfig, role: Role, columns: &[Column]) -> Failure {
    let TableConfig { schema, table, .. } = config;
    let role = role.name();
    let column = match config.columns.get(role) {
        Some(ColumnConfig::Name(name)) => name,
        _ => role,
    };
    let similar_name = most_similar(column, columns.iter().map(|column| column.name.as_str()));
    Failure::fixable(format!(
        "table `{schema}.{table}` has no column `{column}` for the role `{role}`{}",
        did_you_mean(similar_name)
    ))
    .fix(format!(
        "add the column, or map an existing one with `columns: {{{role}: …}}` for \
         `{schema}.{table}`"
    ))
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Config;
    use pgoutbox_primitives::failure::FailureClass;

    use super::*;
    use crate::types;

    /// Returns the configuration of `public.outbox`, in which `columns` maps role names to their
    /// settings.
    fn table_config(columns: &[(&str, ColumnConfig)]) -> TableConfig {
        TableConfig {
            schema: "public".to_owned(),
            table: "outbox".to_owned(),
            columns: columns
                .iter()
                .map(|(role, setting)| ((*role).to_owned(), setting.clone()))
                .collect(),
            ..TableConfig::default()
        }
    }

    fn text_columns(names: &[&str]) -> Vec<Column> {
        names
            .iter()
            .map(|name| Column { name: (*name).to_owned(), type_oid: types::TEXT })
            .collect()
    }

    #[test]
    fn default_and_debezium_column_names_need_no_configuration() {
        // `shape.roles` is in the order ID, aggregate type, aggregate ID, event type, payload.
        // These columns reverse it.
        let ours = ["payload", "event_type", "aggregate_id", "aggregate_type", "id"];
        let debezium = ["payload", "type", "aggregateid", "aggregatetype", "id"];
        for names in [ours, debezium] {
            let shape = Shape::resolve(&table_config(&[]), text_columns(&names)).unwrap();
            assert_eq!(shape.roles, [4, 3, 2, 1, 0].map(RoleSource::Column));
        }
    }

    #[test]
    fn configured_names_and_values_override_the_defaults() {
        let config = table_config(&[
            ("id", ColumnConfig::Name("event_id".to_owned())),
            ("aggregate_type", ColumnConfig::Value("order".to_owned())),
        ]);
        let names = ["id", "event_id", "aggregate_type", "payload"];
        let shape = Shape::resolve(&config, text_columns(&names)).unwrap();
        assert_eq!(shape.role(Role::Id), &RoleSource::Column(1));
        let order = RoleSource::Literal(Bytes::from_static(b"order"));
        assert_eq!(shape.role(Role::AggregateType), &order);
        assert_eq!(shape.role(Role::AggregateId), &RoleSource::Missing);
    }

    #[test]
    fn a_missing_required_column_fails_and_suggests_a_similar_name() {
        let failure =
            Shape::resolve(&table_config(&[]), text_columns(&["id", "pay_load"])).unwrap_err();
        insta::assert_snapshot!(failure, @"table `public.outbox` has no column `payload` for the role `payload`, did you mean `pay_load`?");
        assert_eq!(failure.class(), FailureClass::Fixable);
        insta::assert_snapshot!(failure.known_fix().unwrap(), @"add the column, or map an existing one with `columns: {payload: …}` for `public.outbox`");
    }

    #[test]
    fn the_configuration_knows_every_role_by_its_name() {
        for role in Role::ALL {
            let columns = format!("columns: {{{}: x}}", role.name());
            let tables = format!("[{{table: public.outbox, {columns}}}]");
            let text = format!("source: {{postgres: {{url: x, tables: {tables}}}}}");
            let no_env = |_: &str| None;
            let config = Config::parse(&text, /* file */ None, &no_env).unwrap();
            let column = config.source.postgres().unwrap().tables[0].columns.get(role.name());
            assert_eq!(column, Some(&ColumnConfig::Name("x".to_owned())));
        }
    }

    #[test]
    fn column_names_are_case_sensitive() {
        let config = table_config(&[("id", ColumnConfig::Name("Id".to_owned()))]);
        let failure = Shape::resolve(&config, text_columns(&["id", "payload"])).unwrap_err();
        let message = failure.to_string();
        assert!(message.contains("no column `Id`"), "{message}");
        assert!(message.ends_with("did you mean `id`?"), "{message}");
    }
}
