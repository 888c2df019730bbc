//! Compares the values of a payload for the keywords `const`, `enum` and `uniqueItems`.
//!
//! JSON Schema's equality is mathematical, so `1` equals `1.0`, and it ignores the order of
//! members.

use std::cmp::Ordering;

use jsonschema::json::cmp::equal_numbers;
use serde_json::{Number, Value};

use super::tape::{Content, Items, TapeValue};

/// Returns whether a value of the payload equals a value of the schema.
pub(super) fn equals(value: TapeValue<'_>, expected: &Value) -> bool {
    match (value.content(), expected) {
        (Content::Null, Value::Null) => true,
        (Content::Boolean(value), Value::Bool(expected)) => value == *expected,
        (Content::Number(number), Value::Number(expected)) => equal_numbers(&number, expected),
        (Content::String(text), Value::String(expected)) => text == expected,
        (Content::Array(items), Value::Array(expected)) => {
            items.len() == expected.len()
                && items.zip(expected).all(|(item, expected)| equals(item, expected))
        }
        (Content::Object(mut members), Value::Object(expected)) => {
            members.len() == expected.len()
                && members
                    .all(|(name, value)| expected.get(name).is_some_and(|it| equals(value, it)))
        }
        _ => false,
    }
}

pub(super) fn are_unique(items: Items<'_>) -> bool {
    items.are_distinct_by(compare)
}

/// Orders values in an arbitrary way, in which exactly the equal ones tie.
fn compare(left: TapeValue<'_>, right: TapeValue<'_>) -> Ordering {
    match (left.content(), right.content()) {
        (Content::Boolean(left), Content::Boolean(right)) => left.cmp(&right),
        (Content::Number(left), Content::Number(right)) => {
            NumberKey::of(&left).cmp(&NumberKey::of(&right))
        }
        (Content::String(left), Content::String(right)) => left.cmp(right),
        (Content::Array(left), Content::Array(right)) => {
            let by_length = left.len().cmp(&right.len());
            let by_item = left.zip(right).map(|(left, right)| compare(left, right));
            by_length.then_with(|| first_difference(by_item))
        }
        (Content::Object(left), Content::Object(right)) => {
            let by_length = left.len().cmp(&right.len());
            let by_member = left.zip(right).map(|((left_name, left), (right_name, right))| {
                left_name.cmp(right_name).then_with(|| compare(left, right))
            });
            by_length.then_with(|| first_difference(by_member))
        }
        (left, right) => type_rank(&left).cmp(&type_rank(&right)),
    }
}

fn first_difference(mut orderings: impl Iterator<Item = Ordering>) -> Ordering {
    orderings.find(|it| it.is_ne()).unwrap_or(Ordering::Equal)
}

fn type_rank(content: &Content<'_>) -> u8 {
    match content {
        Content::Null => 0,
        Content::Boolean(_) => 1,
        Content::Number(_) => 2,
        Content::String(_) => 3,
        Content::Array(_) => 4,
        Content::Object(_) => 5,
    }
}

/// A number in a form that does not depend on how it was written.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum NumberKey {
    Integer(i128),
    /// The bits of a double that equals no 64-bit integer.
    Other(u64),
}

impl NumberKey {
    fn of(number: &Number) -> Self {
        if let Some(integer) = number.as_i128() {
            return Self::Integer(integer);
        }
        let double = number.as_f64().unwrap_or_default();
        if double.fract() == 0.0 && double.abs() <= u64::MAX as f64 {
            Self::Integer(double as i128)
        } else {
            Self::Other(double.to_bits())
        }
    }
}
