//! Implements a route's `omit` setting, which removes members from the JSON in a row.
//!
//! The router builds every part of a message from a copy of the row that lacks those members. No
//! encoding, header or error about the message can therefore contain them. Conditions and the
//! ordering key read the original row, and that is also the one that is parked.
//!
//! `members` removes the members from one JSON text.

mod members;

use std::borrow::Cow;

use pgoutbox_config::RouteConfig;
use pgoutbox_outbox::{OutboxEvent, Role, Shape, Transaction, Tuple, Value, types};

use self::members::{MemberTree, RemovalError};
use super::error::RoutingError;
use super::row::{Row, ValueSource, table_name};

/// The `omit` setting of one route, with its columns resolved for one shape.
#[derive(Debug)]
pub(super) struct Omission {
    /// The members to remove from each column.
    columns: Vec<(ValueSource, MemberTree)>,
    /// Whether blank text passes although it is not JSON, because it stands for a tombstone.
    allows_blank: bool,
}

impl Omission {
    /// Returns `None` if the route omits nothing.
    pub(super) fn bind(config: &RouteConfig, shape: &Shape) -> Option<Self> {
        if config.omit.is_empty() {
            return None;
        }

        let mut columns: Vec<(ValueSource, MemberTree)> = Vec::new();
        for member in &config.omit {
            let source = ValueSource::resolve(&member.column, shape);
            let index = source.column_index();
            let listed =
                columns.iter_mut().find(|(it, _)| index.is_some() && it.column_index() == index);
            let (_, tree) = match listed {
                Some(listed) => listed,
                None => columns.push_mut((source, MemberTree::default())),
            };
            tree.insert(&member.path);
        }

        // A placeholder for a member sends a string's content. That may well be JSON with the
        // omitted members in it.
        for name in config.message.value_references() {
            let ValueSource::JsonMember(index, path) = ValueSource::resolve(name, shape) else {
                continue;
            };
            for (source, tree) in &mut columns {
                if source.column_index() == Some(index) {
                    tree.reject_string_at(&path);
                }
            }
        }
        Some(Self { columns, allows_blank: config.message.makes_tombstones })
    }

    /// Returns a copy of the row's event without the members, or `None` if it has none of them.
    /// Fails if that cannot be ensured, as for a column that is not JSON.
    pub(super) fn apply(&self, row: &Row<'_>) -> Result<Option<OutboxEvent>, RoutingError> {
        let mut reduced: Option<OutboxEvent> = None;
        for (source, tree) in &self.columns {
            let Some(text) = self.reduce_column(row, source, tree)? else { continue };
            let event = reduced.as_ref().unwrap_or(row.event);
            let values = event.tuple.values().enumerate().map(|(index, value)| {
                if source.column_index() == Some(index) { Value::Text(&text) } else { value }
            });
            reduced = Some(OutboxEvent { tuple: Tuple::from_values(values), ..event.clone() });
        }
        Ok(reduced)
    }

    /// Returns the new text of one column in the source's format, or `None` if it is unchanged.
    fn reduce_column(
        &self,
        row: &Row<'_>,
        source: &ValueSource,
        tree: &MemberTree,
    ) -> Result<Option<Vec<u8>>, RoutingError> {
        let Some(json) = row.message_bytes(source)? else { return Ok(None) };
        if self.allows_blank && json.iter().all(|byte| *byte <= b' ') {
            return Ok(None);
        }

        let reduced = tree.remove_from(&json).map_err(|error| match error {
            RemovalError::NotJson => RoutingError::not_json(row.source_name(source), &json),
            RemovalError::InString => RoutingError::OmitFromString(row.source_name(source)),
        })?;
        Ok(match source {
            ValueSource::Column { type_oid: types::BYTEA, .. } => reduced.as_deref().map(to_bytea),
            _ => reduced,
        })
    }
}

/// Returns the payload of `event` for display, without the members that any of `routes` omits from
/// the events of its table. This also serves for an event whose route is unknown.
///
/// A payload from which the members cannot be removed is replaced by a remark. `None` is NULL.
pub fn displayed_payload<'e>(
    event: &'e OutboxEvent,
    routes: &[RouteConfig],
) -> Option<Cow<'e, [u8]>> {
    const REMARK: &[u8] = b"(not shown, because `omit` cannot be applied to it)";

    let table = table_name(&event.shape);
    let mut reduced: Option<OutboxEvent> = None;
    for route in routes.iter().filter(|route| route.matches_table(&table)) {
        let Some(omission) = Omission::bind(route, &event.shape) else { continue };
        let current = reduced.as_ref().unwrap_or(event);
        let result = omission.apply(&Row::new(current, &Transaction::default()));
        let Ok(changed) = result else { return Some(REMARK.into()) };
        reduced = changed.or(reduced);
    }
    match reduced {
        Some(reduced) => reduced.text(Role::Payload).map(|text| text.to_vec().into()),
        None => event.text(Role::Payload).map(Cow::Borrowed),
    }
}

/// Encodes `bytes` as PostgreSQL prints a `bytea`.
fn to_bytea(bytes: &[u8]) -> Vec<u8> {
    let digit = |nibble: u8| if nibble < 10 { b'0' + nibble } else { b'a' + nibble - 10 };
    let mut text = br"\x".to_vec();
    text.extend(bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 0x0F)]));
    text
}
