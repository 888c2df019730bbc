//! A view of the payload that limits the work of one validation, which would otherwise stall every other event.
//!
//! The validator reads the payload only through this view. Each nested value and each error costs a step. Once no step is left, all
//! objects and arrays appear empty, so the validation ends, and its result is void. Unlike a timeout, the count gives the same
//! result on a busy machine.

use std::borrow::Cow;
use std::cell::Cell;
use std::slice;

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, Node, NodeIdentity, Object, SerdeJson};
use serde_json::{Map, Number, Value, map};

pub(super) struct MeteredJson;

pub(super) struct StepBudget {
    /// `None` once it is exceeded.
    left: Cell<Option<usize>>,
    /// The steps for each byte of a member's name.
    name_cost: usize,
}

/// A part of the payload, or an iterator over parts. A member's name has no budget.
#[derive(Clone, Copy)]
pub(super) struct Metered<'a, T> {
    pub(super) inner: T,
    budget: Option<&'a StepBudget>,
}

pub(super) type MeteredValue<'a> = Metered<'a, &'a Value>;

impl StepBudget {
    pub(super) fn new(steps: usize, name_cost: usize) -> Self {
        Self { left: Cell::new(Some(steps)), name_cost }
    }

    pub(super) fn view<'a>(&'a self, value: &'a Value) -> MeteredValue<'a> {
        Metered { inner: value, budget: Some(self) }
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.left.get().is_none()
    }
}

impl<'a, T> Metered<'a, T> {
    /// Returns whether the budget had these steps.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.budget.is_none_or(|budget| {
            budget.left.update(|left| left?.checked_sub(steps));
            !budget.is_exceeded()
        })
    }

    fn with<U>(&self, inner: U) -> Metered<'a, U> {
        Metered { inner, budget: self.budget }
    }

    fn child(&self, value: &'a Value) -> Option<MeteredValue<'a>> {
        self.spend(1).then(|| self.with(value))
    }
}

impl Json for MeteredJson {
    type Node<'a> = MeteredValue<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    const KEYS_PER_LOOKUP: usize = SerdeJson::KEYS_PER_LOOKUP;
    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    fn with_string_node<T>(
        (): &mut (),
        string: &str,
        visit: impl FnOnce(MeteredValue<'_>) -> T,
    ) -> T {
        visit(Metered { inner: &string.into(), budget: None })
    }
}

impl<'a> Node<'a, MeteredJson> for MeteredValue<'a> {
    type Object = Metered<'a, &'a Map<String, Value>>;
    type Array = Metered<'a, &'a [Value]>;
    type Number = &'a Number;

    fn as_object(&self) -> Option<Self::Object> {
        Some(self.with(Value::as_object(self.inner)?))
    }

    fn as_array(&self) -> Option<Self::Array> {
        Some(self.with(Value::as_array(self.inner)?.as_slice()))
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        self.inner.as_str().map(Cow::Borrowed)
    }

    fn as_number(&self) -> Option<&'a Number> {
        Value::as_number(self.inner)
    }

    fn as_boolean(&self) -> Option<bool> {
        self.inner.as_bool()
    }

    fn is_null(&self) -> bool {
        Value::is_null(self.inner)
    }

    fn json_type(&self) -> JsonType {
        self.inner.json_type()
    }

    fn equals_value(&self, expected: &Value) -> bool {
        self.inner.equals_value(expected)
    }

    /// Only errors use this, and they must not copy the payload.
    fn to_value(&self) -> Cow<'a, Value> {
        self.spend(1);
        Cow::Owned(Value::Null)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        self.inner.identity()
    }
}

impl<'a> Object<'a, MeteredJson> for Metered<'a, &'a Map<String, Value>> {
    type Node = MeteredValue<'a>;
    type MemberName = &'a str;
    type MembersIter = Metered<'a, map::Iter<'a>>;

    fn len(&self) -> usize {
        Map::len(self.inner)
    }

    fn get(&self, key: &String) -> Option<MeteredValue<'a>> {
        self.child(Map::get(self.inner, key)?)
    }

    fn members(&self) -> Self::MembersIter {
        self.with(self.inner.iter())
    }
}

impl<'a> Array<'a, MeteredJson> for Metered<'a, &'a [Value]> {
    type Node = MeteredValue<'a>;
    type ElementsIter = Metered<'a, slice::Iter<'a, Value>>;

    fn len(&self) -> usize {
        <[Value]>::len(self.inner)
    }

    fn elements(&self) -> Self::ElementsIter {
        self.with(self.inner.iter())
    }

    fn is_unique(&self) -> bool {
        self.spend(Array::len(self)) && self.inner.is_unique()
    }
}

impl<'a> Iterator for Metered<'a, map::Iter<'a>> {
    type Item = (&'a str, MeteredValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = self.inner.next()?;
        self.spend(self.budget.map_or(0, |it| it.name_cost.saturating_mul(name.len())));
        Some((name, self.child(value)?))
    }
}

impl<'a> Iterator for Metered<'a, slice::Iter<'a, Value>> {
    type Item = MeteredValue<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let value = self.inner.next()?;
        self.child(value)
    }
}
