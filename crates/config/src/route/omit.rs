//! Parses `routes[].omit`, the JSON members that a route removes from its events.
//!
//! A path that removed nothing would send personal data unnoticed. So a path must lie within what
//! the route sends, and must not look like the syntax of another tool, such as `items[*].email`.

use super::RouteConfig;
use crate::field::Field;
use crate::{ColumnConfig, ConfigError, Location, TableConfig, TemplateText};

/// The most member names in one path. This bounds the recursion that removes the member.
const MAX_PATH_DEPTH: usize = 64;

/// One entry of `omit`, such as `payload.customer.email`.
#[derive(Clone, Debug)]
pub struct OmittedMember {
    /// The role or column that holds the JSON.
    pub column: String,
    /// The names that lead to the member. There is at least one.
    pub path: Vec<String>,
    pub location: Location,
}

/// Parses one path or a list of them, for the otherwise complete `route`. `tables` has the settings
/// of all tables and message prefixes.
pub(super) fn parse_omit(
    field: &Field<'_>,
    route: &RouteConfig,
    tables: &[&TableConfig],
) -> Result<Vec<OmittedMember>, ConfigError> {
    let mut members = Vec::new();
    for item in field.one_or_more() {
        let template = item.column_template()?;
        let reference = template.column_names().next().unwrap_or_default();
        check_is_sent(item, reference, route)?;
        let (column, path) = split_reference(reference);
        check_names(item, &path)?;
        check_is_unused(item, reference, route, tables)?;

        let path = path.into_iter().map(str::to_owned).collect();
        members.push(OmittedMember { column: column.to_owned(), path, location: item.location });
    }
    Ok(members)
}

/// Fails unless `reference` is a member of something that the route sends as its value.
fn check_is_sent(
    item: &Field<'_>,
    reference: &str,
    route: &RouteConfig,
) -> Result<(), ConfigError> {
    let sent = route.message.value_references();
    let contains_member =
        |name: &&str| reference.strip_prefix(*name).is_some_and(|rest| rest.starts_with('.'));
    if sent.iter().any(contains_member) {
        return Ok(());
    }
    let prefixes = Vec::from_iter(sent.iter().map(|name| format!("`{name}.`")));
    let requirement = "must name a member of what the route sends";
    Err(match prefixes.as_slice() {
        [] => item.invalid(&format!("{requirement}, but its `value` has no column")),
        _ => item.invalid(&format!("{requirement}: start it with {}", prefixes.join(" or "))),
    })
}

fn check_names(item: &Field<'_>, path: &[&str]) -> Result<(), ConfigError> {
    let is_plain = |name: &&str| {
        let is_index_or_empty = name.bytes().all(|byte| byte.is_ascii_digit());
        let has_syntax = name.contains(['[', ']', '*', ',', '|', '"', '\\']);
        !is_index_or_empty && !has_syntax && name.trim() == *name
    };
    if !path.iter().all(is_plain) {
        return Err(item.invalid(
            "must be member names with dots between them, without indexes or wildcards: \
             `payload.items.email` applies to every item of the array `items`",
        ));
    }
    if path.len() > MAX_PATH_DEPTH {
        return Err(item.invalid(&format!("can have at most {MAX_PATH_DEPTH} member names")));
    }
    Ok(())
}

/// Fails if a template of the route needs the omitted member, and so would always find NULL.
///
/// The value and the headers may use an object that contains the member, because they are built
/// after its removal. The destination, key and partition may not, because commands compute those
/// from the stored row.
fn check_is_unused(
    item: &Field<'_>,
    omitted: &str,
    route: &RouteConfig,
    tables: &[&TableConfig],
) -> Result<(), ConfigError> {
    let targets = [&route.target].into_iter().chain(route.dead_letter());
    let targets = targets.flat_map(|target| target.templates()).map(|(template, _)| template);
    let addresses: Vec<&TemplateText> = targets.chain(&route.message.partition).collect();

    for template in addresses.iter().copied().chain(route.content_templates()) {
        let is_address = addresses.contains(&template);
        for used in template.column_names() {
            let needs_member = is_within(used, omitted, tables);
            let contains_member = is_within(omitted, used, tables);
            if needs_member || (is_address && contains_member) {
                return Err(item.invalid(&format!(
                    "removes `{omitted}`, but the route also sends `{used}`: remove one of them"
                )));
            }
        }
    }
    Ok(())
}

/// Returns whether the reference `inner` means `outer` or one of its members, in any of `tables`.
fn is_within(inner: &str, outer: &str, tables: &[&TableConfig]) -> bool {
    let (inner_column, inner_path) = split_reference(inner);
    let (outer_column, outer_path) = split_reference(outer);
    let is_same_column =
        |table: &&TableConfig| column_name(inner_column, table) == column_name(outer_column, table);
    inner_path.starts_with(&outer_path) && tables.iter().any(is_same_column)
}

/// Returns the column of `table` that `name` stands for, which may be a role or be in quotes.
fn column_name<'a>(name: &'a str, table: &'a TableConfig) -> &'a str {
    match table.columns.get(name) {
        Some(ColumnConfig::Name(column)) => column,
        _ => name.trim_matches('"'),
    }
}

/// Splits `column.member.nested` into the column and the member names.
fn split_reference(reference: &str) -> (&str, Vec<&str>) {
    let mut names = reference.split('.');
    (names.next().unwrap_or_default(), names.collect())
}
