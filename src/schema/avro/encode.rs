//! Encodes records, collections and unions. It never backtracks, so its time is at most depth × size.

use serde_json::value::RawValue;
use smallvec::SmallVec;

use super::binary::{write_bytes, write_count};
use super::members::Members;
use super::{AvroSchema, AvroType, RecordField, TypeIndex};
use crate::schema::{MAX_DEPTH, OptionalMembers, Violation};

/// Defaults can make the output much larger than the payload.
pub(super) const MAX_OUTPUT: usize = 256 << 20;

#[derive(Clone, Copy)]
pub(super) struct Encoder<'s> {
    schema: &'s AvroSchema,
    depth: usize,
    /// The JSON is a field's default.
    is_default: bool,
    optional: OptionalMembers,
}

/// A branch of a union, and the JSON to encode with it.
#[derive(Clone, Copy)]
struct Choice<'j> {
    position: usize,
    kind: TypeIndex,
    json: &'j str,
}

impl<'s> Encoder<'s> {
    pub(super) fn new(schema: &'s AvroSchema, optional: OptionalMembers) -> Self {
        Self { schema, depth: 0, is_default: false, optional }
    }

    pub(super) fn write(
        self,
        kind: TypeIndex,
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        match &self.schema[kind] {
            _ if out.len() > MAX_OUTPUT => {
                Err(Violation::new(format!("exceeds {} MiB in Avro", MAX_OUTPUT >> 20)))
            }
            AvroType::Scalar(it) if self.is_default => {
                it.write_default(json, out).ok_or_else(|| it.violation(json))
            }
            AvroType::Scalar(it) => it.write_json(json, out).ok_or_else(|| it.violation(json)),
            AvroType::Array(items) => self.nested()?.write_array(*items, json, out),
            AvroType::Map(values) => self.nested()?.write_map(*values, json, out),
            AvroType::Record(fields) => self.nested()?.write_record(fields, json, out),
            AvroType::Union(branches) => {
                let choice = self.choose(branches, json)?;
                if choice.json.len() < json.len()
                    && let AvroType::Scalar(scalar) = &self.schema[choice.kind]
                {
                    scalar.reject_if_ambiguous(choice.json)?;
                }
                write_count(choice.position, out);
                self.write(choice.kind, choice.json, out)
            }
        }
    }

    fn nested(self) -> Result<Self, Violation> {
        if self.depth < MAX_DEPTH {
            Ok(Self { depth: self.depth + 1, ..self })
        } else {
            Err(Violation::too_deep())
        }
    }

    fn write_array(self, kind: TypeIndex, json: &str, out: &mut Vec<u8>) -> Result<(), Violation> {
        let items: Vec<&RawValue> =
            serde_json::from_str(json).map_err(|_| Violation::new("must be an array"))?;
        write_count(items.len(), out);
        for (index, item) in items.iter().enumerate() {
            self.write(kind, item.get(), out).map_err(|it| it.in_item(index))?;
        }
        out.extend((!items.is_empty()).then_some(0));
        Ok(())
    }

    fn write_map(self, kind: TypeIndex, json: &str, out: &mut Vec<u8>) -> Result<(), Violation> {
        let Members(mut members) = Members::parse(json)?;
        members.retain(|(_, value)| !self.omits(Some(kind), value));
        write_count(members.len(), out);
        for (name, value) in &members {
            write_bytes(name.as_bytes(), out);
            self.write(kind, value, out).map_err(|it| it.in_member(name))?;
        }
        out.extend((!members.is_empty()).then_some(0));
        Ok(())
    }

    fn write_record(
        self,
        fields: &[RecordField],
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        let members = Members::parse(json)?;
        let mut used = 0;
        for RecordField { name, kind, default } in fields {
            let written = match (
                members.get(name).inspect(|_| used += 1).filter(|it| !self.omits(Some(*kind), it)),
                default,
            ) {
                (Some(value), _) => self.write(*kind, value, out),
                (None, Some(default)) => Self { is_default: true, ..self }
                    .write(*kind, default, out)
                    .map_err(|_| Violation::new("is missing, and its default is invalid")),
                (None, None) => Err(Violation::new("is missing and has no default")),
            };
            written.map_err(|it| it.in_member(name))?;
        }
        let unknown =
            (used < members.0.len()).then(|| self.unknown_member(fields, &members)).flatten();
        unknown.map_or(Ok(()), |name| {
            Err(Violation::new("is not a field of its record").in_member(name))
        })
    }

    fn choose<'j>(
        self,
        branches: &[(String, TypeIndex)],
        json: &'j str,
    ) -> Result<Choice<'j>, Violation> {
        let optional = self.schema.optional_branch(branches).filter(|_| json != "null");
        let optional = optional.map(|(position, kind)| Choice { position, kind, json });
        let members = json.starts_with('{').then(|| Members::parse(json)).transpose()?;
        // Avro's own JSON encoding names the branch: `{"long": 1}`.
        let named = members.as_ref().filter(|it| it.0.len() == 1).and_then(|members| {
            branches.iter().enumerate().find_map(|(position, (name, kind))| {
                Some(Choice { position, kind: *kind, json: members.get(name)? })
            })
        });
        let fits = |choice: &Choice<'_>| match (&self.schema[choice.kind], named) {
            // That is also a map, but only if the map can hold the value.
            (AvroType::Map(values), Some(named)) => self.may_hold(*values, named.json),
            _ => self.fits(choice, members.as_ref()),
        };
        if let Some(only) = optional.filter(|it| members.is_none() || fits(it)) {
            return Ok(only);
        }
        let mut fitting = SmallVec::<[Choice<'_>; 2]>::new();
        for (position, (_, kind)) in branches.iter().enumerate() {
            fitting.extend(Some(Choice { position, kind: *kind, json }).filter(fits));
            fitting.extend(named.filter(|it| it.position == position));
        }
        // Records may differ only in a tag.
        let holds_members = |it: &Choice<'_>| self.holds_members(it, members.as_ref());
        if fitting.len() > 1 && !self.is_default && fitting.iter().any(holds_members) {
            fitting.retain(|it| holds_members(it));
        }
        let rank = |it: &&Choice<'_>| {
            if let AvroType::Scalar(it) = &self.schema[it.kind] { it.numeric_rank() } else { None }
        };
        match &*fitting {
            // The only branch gives a more precise error.
            [] => optional.ok_or_else(|| Violation::new("matches no branch of its union")),
            [only] => Ok(*only),
            [first, ..] if self.is_default => Ok(*first),
            several => several
                .iter()
                .min_by_key(rank)
                .filter(|it| rank(it).is_some())
                .copied()
                .ok_or_else(|| {
                    Violation::new(
                        r#"matches several branches of its union; name one as `{"TYPE": VALUE}`"#,
                    )
                }),
        }
    }

    fn may_hold(self, kind: TypeIndex, json: &str) -> bool {
        matches!(self.schema[kind], AvroType::Union(_))
            || self.fits(&Choice { position: 0, kind, json }, Members::parse(json).ok().as_ref())
    }

    /// Looks at one level only. `members` is set if the JSON is an object.
    fn fits(self, choice: &Choice<'_>, members: Option<&Members<'_>>) -> bool {
        match (&self.schema[choice.kind], members) {
            (AvroType::Scalar(it), None) if self.is_default => {
                it.write_default(choice.json, &mut Vec::new()).is_some()
            }
            (AvroType::Scalar(it), None) => it.write_json(choice.json, &mut Vec::new()).is_some(),
            (AvroType::Array(_), None) => choice.json.starts_with('['),
            (AvroType::Map(_), Some(_)) => true,
            (AvroType::Record(fields), Some(members)) => {
                fields.iter().all(|it| it.default.is_some() || members.get(&it.name).is_some())
                    && self.unknown_member(fields, members).is_none()
            }
            _ => false,
        }
    }

    /// Whether a record's fields accept the values of the members, as far as one level shows.
    fn holds_members(self, choice: &Choice<'_>, members: Option<&Members<'_>>) -> bool {
        let (AvroType::Record(fields), Some(members)) = (&self.schema[choice.kind], members) else {
            return true;
        };
        fields.iter().all(|field| {
            let json = members.get(&field.name).filter(|it| !self.omits(Some(field.kind), it));
            json.is_none_or(|json| self.may_hold(field.kind, json))
        })
    }

    /// Whether a member is optional, and has no field, or one of a `kind` that cannot hold it.
    fn omits(self, kind: Option<TypeIndex>, json: &str) -> bool {
        let OptionalMembers { nulls, empty_arrays } = self.optional;
        let fits = |kind| self.fits(&Choice { position: 0, kind, json }, None);
        (nulls && json == "null" || empty_arrays && json == "[]")
            && !kind.is_some_and(|kind| match &self.schema[kind] {
                AvroType::Union(branches) => branches.iter().any(|it| fits(it.1)),
                _ => fits(kind),
            })
    }

    fn unknown_member<'m>(
        self,
        fields: &[RecordField],
        members: &'m Members<'_>,
    ) -> Option<&'m str> {
        let required = members.0.iter().filter(|(_, json)| !self.omits(None, json));
        required.map(|(name, _)| &**name).find(|name| fields.iter().all(|it| it.name != *name))
    }
}
