//! Limits the work of one JSON Schema validation, which could otherwise stall every other event.
//!
//! The validator reads the payload only through the [`Metered`] view, which implements the JSON
//! traits of the crate `jsonschema`. Each nested value and each error costs one step of a budget.
//! Once the budget is exceeded, all objects and arrays appear empty, so the validation ends
//! quickly, and the caller must discard its result. Unlike a timeout, counting steps gives the same
//! result on a busy machine.
//!
//! The budget also limits the memory of the validator's errors, and ends the validation in the same
//! way.

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::ControlFlow;

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, Node, NodeIdentity, Object, SerdeJson};
use serde_json::{Number, Value};

use super::equality;
use super::tape::{Content, Items, ObjectMembers, TapeValue};

/// The limit for the estimated memory of the errors of one validation.
const MAX_TOTAL_ERROR_BYTES: usize = 8 << 20;
/// The estimated memory of one error, without its path.
const BYTES_PER_ERROR: usize = 400;
/// The estimated memory of a member's name in an error, without its text.
const BYTES_PER_LISTED_NAME: usize = 48;

/// The marker type that makes a validator take [`MeteredValue`]s as its input.
pub(super) struct MeteredJson;

pub(super) struct StepBudget {
    /// The first limit that was exceeded, if any.
    exceeded: Cell<Option<Limit>>,
    remaining_steps: Cell<usize>,
    remaining_error_bytes: Cell<usize>,
    /// The length of the payload's longest path. Each error is charged for a copy of it.
    longest_path_bytes: usize,
    /// Iterating over an object costs this many extra steps for each byte of a member's name. They
    /// pay for matching the name against patterns.
    steps_per_name_byte: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Steps,
    ErrorMemory,
}

/// A part of the payload, or an iterator over parts, whose use is charged to a budget.
#[derive(Clone, Copy)]
pub(super) struct Metered<'a, T> {
    pub(super) inner: T,
    budget: &'a StepBudget,
}

pub(super) type MeteredValue<'a> = Metered<'a, TapeValue<'a>>;

impl StepBudget {
    pub(super) fn new(steps: usize, steps_per_name_byte: usize) -> Self {
        Self {
            exceeded: Cell::new(None),
            remaining_steps: Cell::new(steps),
            remaining_error_bytes: Cell::new(MAX_TOTAL_ERROR_BYTES),
            longest_path_bytes: 0,
            steps_per_name_byte,
        }
    }

    pub(super) fn with_longest_path(self, longest_path_bytes: usize) -> Self {
        Self { longest_path_bytes, ..self }
    }

    /// Wraps `value` so that reading it is charged to this budget.
    pub(super) fn meter<'a>(&'a self, value: TapeValue<'a>) -> MeteredValue<'a> {
        Metered { inner: value, budget: self }
    }

    pub(super) fn exceeded_limit(&self) -> Option<Limit> {
        self.exceeded.get()
    }

    /// Deducts `amount` from what remains of `limit`. Returns `false` if the budget is exceeded.
    #[inline]
    fn deduct(&self, limit: Limit, amount: usize) -> bool {
        let remaining = match limit {
            Limit::Steps => &self.remaining_steps,
            Limit::ErrorMemory => &self.remaining_error_bytes,
        };
        match remaining.get().checked_sub(amount) {
            Some(rest) => remaining.set(rest),
            None => self.exceed(limit),
        }
        self.exceeded.get().is_none()
    }

    fn exceed(&self, limit: Limit) {
        self.exceeded.update(|earlier| earlier.or(Some(limit)));
    }
}

impl<'a, T> Metered<'a, T> {
    /// Deducts `steps` from the budget. Returns `false` if the budget is exceeded.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.budget.deduct(Limit::Steps, steps)
    }

    /// Marks the budget as exceeded, which makes the whole validation inconclusive.
    pub(super) fn exhaust_budget(&self) {
        self.budget.exceed(Limit::Steps);
    }

    fn with_same_budget<U>(&self, inner: U) -> Metered<'a, U> {
        Metered { inner, budget: self.budget }
    }

    /// Charges one step for a nested value, and wraps it. Returns `None` if the budget is exceeded.
    fn visit_child(&self, value: TapeValue<'a>) -> Option<MeteredValue<'a>> {
        self.spend(1).then(|| self.with_same_budget(value))
    }

    /// Charges for the name and the value of a member that an iteration has reached.
    fn visit_member(&self, name: &str, value: TapeValue<'a>) -> Option<MeteredValue<'a>> {
        // If this exceeds the budget, `visit_child` ends the iteration.
        self.spend(self.budget.steps_per_name_byte.saturating_mul(name.len()));
        self.visit_child(value)
    }
}

impl Json for MeteredJson {
    type Node<'a> = MeteredValue<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    // `KEYS_PER_LOOKUP` tunes how the validator looks up an object's members. They are sorted as in
    // a `serde_json` value, so the crate's own tuning for that type applies. `ACYCLIC` promises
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
    type Object = Metered<'a, ObjectMembers<'a>>;
    type Array = Metered<'a, Items<'a>>;
    type Number = Number;

    fn as_object(&self) -> Option<Self::Object> {
        let Content::Object(members) = self.inner.content() else { return None };
        Some(self.with_same_budget(members))
    }

    fn as_array(&self) -> Option<Self::Array> {
        let Content::Array(items) = self.inner.content() else { return None };
        Some(self.with_same_budget(items))
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        self.inner.as_str().map(Cow::Borrowed)
    }

    fn as_number(&self) -> Option<Number> {
        if let Content::Number(number) = self.inner.content() { Some(number) } else { None }
    }

    fn as_boolean(&self) -> Option<bool> {
        if let Content::Boolean(value) = self.inner.content() { Some(value) } else { None }
    }

    fn is_null(&self) -> bool {
        matches!(self.inner.content(), Content::Null)
    }

    fn json_type(&self) -> JsonType {
        match self.inner.content() {
            Content::Null => JsonType::Null,
            Content::Boolean(_) => JsonType::Boolean,
            Content::Number(_) => JsonType::Number,
            Content::String(_) => JsonType::String,
            Content::Array(_) => JsonType::Array,
            Content::Object(_) => JsonType::Object,
        }
    }

    fn equals_value(&self, expected: &Value) -> bool {
        equality::equals(self.inner, expected)
    }

    /// Charges one step and the memory of an error, and returns `null` in place of the value. The
    /// validator calls this only to build an error, which must not copy the payload.
    fn to_value(&self) -> Cow<'a, Value> {
        if self.spend(1) {
            let mut bytes = BYTES_PER_ERROR + self.budget.longest_path_bytes;
            // An error about an object may list all of its members as unexpected.
            if let Content::Object(members) = self.inner.content() {
                bytes += members.map(|(name, _)| BYTES_PER_LISTED_NAME + name.len()).sum::<usize>();
            }
            self.budget.deduct(Limit::ErrorMemory, bytes);
        }
        Cow::Owned(Value::Null)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        Some(NodeIdentity::new(self.inner.address()))
    }
}

impl<'a> Object<'a, MeteredJson> for Metered<'a, ObjectMembers<'a>> {
    type Node = MeteredValue<'a>;
    type MemberName = &'a str;
    type MembersIter = Self;

    fn len(&self) -> usize {
        self.inner.len()
    }

    fn get(&self, key: &String) -> Option<MeteredValue<'a>> {
        self.visit_child(self.inner.get(key)?)
    }

    fn members(&self) -> Self {
        self.clone()
    }

    /// Presents each member's name as a JSON string with the object's budget, for the keyword
    /// `propertyNames`.
    fn try_for_each_name_node<B>(
        &self,
        (): &mut (),
        mut visit: impl FnMut(MeteredValue<'_>) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        // Iterating over the members charges for them, and ends once the budget is exceeded.
        for (name, _member) in self.inner.names().zip(self.members()) {
            visit(self.with_same_budget(name))?;
        }
        ControlFlow::Continue(())
    }
}

impl<'a> Array<'a, MeteredJson> for Metered<'a, Items<'a>> {
    type Node = MeteredValue<'a>;
    type ElementsIter = Self;

    fn len(&self) -> usize {
        self.inner.len()
    }

    fn elements(&self) -> Self {
        self.clone()
    }

    /// Checks the keyword `uniqueItems`, at the cost of one step per item.
    fn is_unique(&self) -> bool {
        self.spend(self.inner.len()) && equality::are_unique(self.inner.clone())
    }
}

impl<'a> Iterator for Metered<'a, ObjectMembers<'a>> {
    type Item = (&'a str, MeteredValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = self.inner.next()?;
        Some((name, self.visit_member(name, value)?))
    }
}

impl<'a> Iterator for Metered<'a, Items<'a>> {
    type Item = MeteredValue<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let value = self.inner.next()?;
        self.visit_child(value)
    }
}
