//! Limits the work of one JSON Schema validation, which could otherwise stall every other event.
//!
//! The validator reads the payload only through the [`Metered`] view, which implements the JSON
//! traits of the crate `jsonschema`. Each nested value and each error costs one step of a budget.
//! Once the budget is exceeded, all objects and arrays appear empty, so the validation ends
//! quickly, and the caller must discard its result. Unlike a timeout, counting steps gives the same
//! result on a busy machine.

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::ControlFlow;
use std::slice;

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, Node, NodeIdentity, Object, SerdeJson};
use serde_json::{Map, Number, Value, map};

/// The marker type that makes a validator take [`MeteredValue`]s as its input.
pub(super) struct MeteredJson;

pub(super) struct StepBudget {
    /// The remaining steps, or `None` once the budget is exceeded.
    remaining_steps: Cell<Option<usize>>,
    /// Iterating over an object costs this many extra steps for each byte of a member's name. They
    /// pay for matching the name against patterns.
    steps_per_name_byte: usize,
}

/// A part of the payload, or an iterator over parts, whose use is charged to a budget.
#[derive(Clone, Copy)]
pub(super) struct Metered<'a, T> {
    pub(super) inner: T,
    budget: &'a StepBudget,
}

pub(super) type MeteredValue<'a> = Metered<'a, &'a Value>;

impl StepBudget {
    pub(super) fn new(steps: usize, steps_per_name_byte: usize) -> Self {
        Self { remaining_steps: Cell::new(Some(steps)), steps_per_name_byte }
    }

    /// Wraps `value` so that reading it is charged to this budget.
    pub(super) fn meter<'a>(&'a self, value: &'a Value) -> MeteredValue<'a> {
        Metered { inner: value, budget: self }
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.remaining_steps.get().is_none()
    }
}

impl<'a, T> Metered<'a, T> {
    /// Deducts `steps` from the budget. Returns `false` if the budget is exceeded.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.budget.remaining_steps.update(|remaining| remaining?.checked_sub(steps));
        !self.budget.is_exceeded()
    }

    /// Marks the budget as exceeded, which makes the whole validation inconclusive.
    pub(super) fn exhaust_budget(&self) {
        self.budget.remaining_steps.set(None);
    }

    fn with_same_budget<U>(&self, inner: U) -> Metered<'a, U> {
        Metered { inner, budget: self.budget }
    }

    /// Charges one step for a nested value, and wraps it. Returns `None` if the budget is exceeded.
    fn visit_child(&self, value: &'a Value) -> Option<MeteredValue<'a>> {
        self.spend(1).then(|| self.with_same_budget(value))
    }
}

impl Json for MeteredJson {
    type Node<'a> = MeteredValue<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    // `KEYS_PER_LOOKUP` tunes how the validator looks up an object's members. The payload is a
    // `serde_json` value, so the crate's own tuning for that type applies. `ACYCLIC` promises
    // that no value contains itself.
    const KEYS_PER_LOOKUP: usize = SerdeJson::KEYS_PER_LOOKUP;
    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    /// Is never called. The trait passes no budget here, so work on the string could not be
    /// charged. The only caller is the default [`Object::try_for_each_name_node`], which is
    /// therefore overridden below.
    fn with_string_node<T>(
        (): &mut (),
        _string: &str,
        _visit: impl FnOnce(MeteredValue<'_>) -> T,
    ) -> T {
        unreachable!("member names are visited by `try_for_each_name_node`")
    }
}

impl<'a> Node<'a, MeteredJson> for MeteredValue<'a> {
    type Object = Metered<'a, &'a Map<String, Value>>;
    type Array = Metered<'a, &'a [Value]>;
    type Number = &'a Number;

    fn as_object(&self) -> Option<Self::Object> {
        Some(self.with_same_budget(Value::as_object(self.inner)?))
    }

    fn as_array(&self) -> Option<Self::Array> {
        Some(self.with_same_budget(Value::as_array(self.inner)?.as_slice()))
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

    /// Charges one step, and returns `null` in place of the value. The validator calls this only to
    /// build an error, which must not copy the payload.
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
        self.visit_child(Map::get(self.inner, key)?)
    }

    fn members(&self) -> Self::MembersIter {
        self.with_same_budget(self.inner.iter())
    }

    /// Presents each member's name as a JSON string with the object's budget, for the keyword
    /// `propertyNames`.
    fn try_for_each_name_node<B>(
        &self,
        (): &mut (),
        mut visit: impl FnMut(MeteredValue<'_>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        for (name, _) in self.members() {
            let name = Value::from(name);
            visit(self.budget.meter(&name))?;
        }
        ControlFlow::Continue(())
    }
}

impl<'a> Array<'a, MeteredJson> for Metered<'a, &'a [Value]> {
    type Node = MeteredValue<'a>;
    type ElementsIter = Metered<'a, slice::Iter<'a, Value>>;

    fn len(&self) -> usize {
        <[Value]>::len(self.inner)
    }

    fn elements(&self) -> Self::ElementsIter {
        self.with_same_budget(self.inner.iter())
    }

    /// Checks the keyword `uniqueItems`, at the cost of one step per item.
    fn is_unique(&self) -> bool {
        self.spend(Array::len(self)) && self.inner.is_unique()
    }
}

impl<'a> Iterator for Metered<'a, map::Iter<'a>> {
    type Item = (&'a str, MeteredValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = self.inner.next()?;
        let name_steps = self.budget.steps_per_name_byte.saturating_mul(name.len());
        // If this exceeds the budget, `visit_child` ends the iteration.
        self.spend(name_steps);
        Some((name, self.visit_child(value)?))
    }
}

impl<'a> Iterator for Metered<'a, slice::Iter<'a, Value>> {
    type Item = MeteredValue<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let value = self.inner.next()?;
        self.visit_child(value)
    }
}
