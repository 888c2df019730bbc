//! Encodes JSON text as Avro records, arrays, maps and unions, and leaves single values to
//! `Scalar`.
//!
//! Plain JSON does not say which branch of a union a value belongs to, so the encoder infers the
//! branch from the value's outer levels. A payload can also *name* the branch as Avro's JSON
//! encoding does: `{"long": 1}`. The encoder never backtracks, so its time is at most proportional
//! to the payload's depth × size.

use smallvec::SmallVec;

use super::binary::{write_bytes, write_count};
use super::defaults::Defaults;
use super::members::{Members, split_array};
use super::{AvroSchema, AvroType, RecordField, TypeIndex};
use crate::{MAX_DEPTH, OptionalMembers, Violation};

/// The size limit of the output. The fields' default values can make the output much larger than
/// the payload.
pub(super) const MAX_OUTPUT_BYTES: usize = 256 << 20;

/// The empty block that ends an array or a map. In an empty collection, the item count of 0 is
/// already that block.
const END_OF_BLOCKS: u8 = 0;

/// The context for encoding one value. Each nested value gets its own copy.
#[derive(Clone, Copy)]
pub(super) struct Encoder<'s> {
    schema: &'s AvroSchema,
    defaults: &'s Defaults,
    /// The number of arrays, maps and records around the value.
    depth: usize,
    /// Whether the JSON comes from a field's default in the schema, and so follows Avro's notation
    /// for defaults.
    is_default: bool,
    /// Whether members that are `null` or `[]` are skipped if the schema cannot hold them.
    optional: OptionalMembers,
}

/// A branch of a union, and the JSON to encode with it.
#[derive(Clone, Copy)]
struct BranchChoice<'j> {
    /// The branch's position in the union.
    position: usize,
    type_index: TypeIndex,
    json: &'j str,
}

impl<'s> Encoder<'s> {
    pub(super) fn new(
        schema: &'s AvroSchema,
        defaults: &'s Defaults,
        optional: OptionalMembers,
    ) -> Self {
        Self { schema, defaults, depth: 0, is_default: false, optional }
    }

    /// Encodes `json` as a value of the given type, and appends it to `out`.
    pub(super) fn write(
        self,
        type_index: TypeIndex,
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        if self.defaults.exceeds_limit(out) {
            let limit = self.defaults.max_output_bytes >> 20;
            return Err(Violation::new(format!("exceeds {limit} MiB in Avro")));
        }
        match &self.schema[type_index] {
            AvroType::Scalar(scalar) if self.is_default => {
                scalar.write_default(json, out).ok_or_else(|| scalar.violation(json))
            }
            AvroType::Scalar(scalar) => {
                scalar.write_json(json, out).ok_or_else(|| scalar.violation(json))
            }
            AvroType::Array(items) => self.nested()?.write_array(*items, json, out),
            AvroType::Map(values) => self.nested()?.write_map(*values, json, out),
            AvroType::Record(fields) => self.nested()?.write_record(fields, json, out),
            AvroType::Union(branches) => {
                let choice = self.choose_branch(branches, json)?;
                // If the payload names the branch, as in `{"bytes": "09"}`, then `choice.json` is
                // only the inner value, and so is shorter than `json`. Such a payload may follow
                // Avro's JSON encoding, which writes a decimal as a string of raw bytes. `"09"`
                // could then be the number 9 or the bytes 0x30 0x39, so a decimal is rejected if
                // both readings are possible.
                let is_named_branch = choice.json.len() < json.len();
                if is_named_branch && let AvroType::Scalar(scalar) = &self.schema[choice.type_index]
                {
                    scalar.reject_if_ambiguous(choice.json)?;
                }
                // Avro writes the index of the branch before the value, in the same encoding as a
                // count.
                write_count(choice.position, out);
                self.write(choice.type_index, choice.json, out)
            }
        }
    }

    /// Appends the default of a field that the payload lacks to `out`.
    pub(super) fn write_default(
        self,
        field: &RecordField,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        let Some(json) = &field.default else {
            return Err(Violation::new("is missing and has no default"));
        };
        let encoder = Self { is_default: true, ..self };
        let encode = |out: &mut Vec<u8>| encoder.write(field.type_index, json, out).ok();
        match self.defaults.write(field, self.depth, out, encode) {
            Some(()) => Ok(()),
            None if self.defaults.exceeds_limit(out) => Err(Violation::new(format!(
                "is missing, and its default takes the event above {} MiB in Avro",
                self.defaults.max_output_bytes >> 20
            ))),
            None => Err(Violation::new("is missing, and its default is invalid")),
        }
    }

    /// Returns the encoder for the next level of nesting, or fails at the depth limit.
    fn nested(self) -> Result<Self, Violation> {
        if self.depth < MAX_DEPTH {
            Ok(Self { depth: self.depth + 1, ..self })
        } else {
            Err(Violation::too_deep())
        }
    }

    fn write_array(
        self,
        type_index: TypeIndex,
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        let (count, items) = split_array(json)?;
        write_count(count, out);
        for (index, item) in items.enumerate() {
            self.write(type_index, item, out).map_err(|violation| violation.in_item(index))?;
        }
        if count > 0 {
            out.push(END_OF_BLOCKS);
        }
        Ok(())
    }

    fn write_map(
        self,
        type_index: TypeIndex,
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        let Members(mut members) = Members::parse(json)?;
        members.retain(|(_, value)| !self.skips_member(Some(type_index), value));
        write_count(members.len(), out);
        for (name, value) in &members {
            write_bytes(name.as_bytes(), out);
            self.write(type_index, value, out).map_err(|violation| violation.in_member(name))?;
        }
        if !members.is_empty() {
            out.push(END_OF_BLOCKS);
        }
        Ok(())
    }

    fn write_record(
        self,
        fields: &[RecordField],
        json: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), Violation> {
        let members = Members::parse(json)?;
        let mut matched_members = 0;
        for field in fields {
            let RecordField { name, type_index, .. } = field;
            let member = members.get(name);
            if member.is_some() {
                matched_members += 1;
            }
            let value = member.filter(|value| !self.skips_member(Some(*type_index), value));
            let written = match value {
                Some(value) => self.write(*type_index, value, out),
                None => self.write_default(field, out),
            };
            written.map_err(|violation| violation.in_member(name))?;
        }

        if matched_members < members.count()
            && let Some(name) = self.unknown_member(fields, &members)
        {
            return Err(Violation::new("is not a field of its record").in_member(name));
        }
        Ok(())
    }

    /// Selects the union branch for `json`, and fails if there is none or the choice is ambiguous.
    /// `branches` holds the name and type of each branch.
    fn choose_branch<'j>(
        self,
        branches: &[(String, TypeIndex)],
        json: &'j str,
    ) -> Result<BranchChoice<'j>, Violation> {
        // `sole_branch` is set if the value is not `null`, and the union has only one branch other
        // than `null`.
        let sole_branch = match self.schema.sole_non_null_branch(branches) {
            Some((position, type_index)) if json != "null" => {
                Some(BranchChoice { position, type_index, json })
            }
            _ => None,
        };
        let is_object = json.starts_with('{');
        let members = if is_object { Some(Members::parse(json)?) } else { None };
        let named = members.as_ref().and_then(|members| named_branch(branches, members));
        let is_candidate =
            |choice: &BranchChoice<'_>| match (&self.schema[choice.type_index], named) {
                // An object that names a branch could also be a map with one entry, if the map can
                // hold the inner value.
                (AvroType::Map(values), Some(named)) => self.may_hold(*values, named.json),
                _ => self.matches_top_level(choice.type_index, choice.json, members.as_ref()),
            };

        // The common union of `null` and one type needs no search, unless the value is an object
        // that does not match.
        if let Some(choice) = sole_branch
            && (!is_object || is_candidate(&choice))
        {
            return Ok(choice);
        }

        // Collect every possible reading: each branch that matches the value as a whole, and the
        // branch that the value names.
        let mut candidates = SmallVec::<BranchChoice<'_>, 2>::new();
        for (position, (_, type_index)) in branches.iter().enumerate() {
            let choice = BranchChoice { position, type_index: *type_index, json };
            if is_candidate(&choice) {
                candidates.push(choice);
            }
            if let Some(named) = named
                && named.position == position
            {
                candidates.push(named);
            }
        }

        // Several record branches can have the same field names, and differ only in a field's type,
        // such as an enum that serves as a tag. Narrow the candidates to those whose fields
        // accept the values, unless that would leave none.
        let accepts_values =
            |choice: &BranchChoice<'_>| self.fields_accept_values(choice, members.as_ref());
        if candidates.len() > 1 && !self.is_default && candidates.iter().any(accepts_values) {
            candidates.retain(|choice| accepts_values(choice));
        }

        match &*candidates {
            // Encoding with the only non-null branch will fail too, but with a more precise
            // violation.
            [] => sole_branch.ok_or_else(|| Violation::new("matches no branch of its union")),
            [only] => Ok(*only),
            // Avro specifies that a default belongs to the first branch that matches it.
            [first, ..] if self.is_default => Ok(*first),
            several => self.preferred_numeric_branch(several).ok_or_else(|| {
                Violation::new(
                    r#"matches several branches of its union; name one as `{"TYPE": VALUE}`"#,
                )
            }),
        }
    }

    /// Returns the first of `int`, `long`, `double` and `float` among `candidates`, or `None` if
    /// any has another type.
    fn preferred_numeric_branch<'j>(
        self,
        candidates: &[BranchChoice<'j>],
    ) -> Option<BranchChoice<'j>> {
        let mut best: Option<(usize, BranchChoice<'j>)> = None;
        for candidate in candidates {
            let AvroType::Scalar(scalar) = &self.schema[candidate.type_index] else { return None };
            let rank = scalar.numeric_rank()?;
            if best.is_none_or(|(best_rank, _)| rank < best_rank) {
                best = Some((rank, *candidate));
            }
        }
        best.map(|(_, choice)| choice)
    }

    /// Returns whether the type may accept `json`, judging by its top level. A union is assumed to
    /// accept anything.
    fn may_hold(self, type_index: TypeIndex, json: &str) -> bool {
        if matches!(self.schema[type_index], AvroType::Union(_)) {
            return true;
        }
        let members = Members::parse(json).ok();
        self.matches_top_level(type_index, json, members.as_ref())
    }

    /// Returns whether `json` matches a type other than a union, without checking nested values.
    /// `members` must be set if `json` is an object. A scalar is checked by encoding it into a
    /// scratch buffer.
    fn matches_top_level(
        self,
        type_index: TypeIndex,
        json: &str,
        members: Option<&Members<'_>>,
    ) -> bool {
        match (&self.schema[type_index], members) {
            (AvroType::Scalar(scalar), None) if self.is_default => {
                scalar.write_default(json, &mut Vec::new()).is_some()
            }
            (AvroType::Scalar(scalar), None) => scalar.write_json(json, &mut Vec::new()).is_some(),
            (AvroType::Array(_), None) => json.starts_with('['),
            (AvroType::Map(_), Some(_)) => true,
            (AvroType::Record(fields), Some(members)) => {
                let has_required_fields = fields
                    .iter()
                    .all(|field| field.default.is_some() || members.get(&field.name).is_some());
                has_required_fields && self.unknown_member(fields, members).is_none()
            }
            _ => false,
        }
    }

    /// Returns whether each field of a record branch may accept its member's value. It is true for
    /// any other branch.
    fn fields_accept_values(
        self,
        choice: &BranchChoice<'_>,
        members: Option<&Members<'_>>,
    ) -> bool {
        let (AvroType::Record(fields), Some(members)) = (&self.schema[choice.type_index], members)
        else {
            return true;
        };
        fields.iter().all(|field| {
            let json = members
                .get(&field.name)
                .filter(|value| !self.skips_member(Some(field.type_index), value));
            json.is_none_or(|json| self.may_hold(field.type_index, json))
        })
    }

    /// Returns whether to treat a member with the value `json` as absent. That is so if `optional`
    /// allows skipping the value, and `field_type` cannot hold it. `field_type` is `None` if
    /// the record has no field for the member.
    fn skips_member(self, field_type: Option<TypeIndex>, json: &str) -> bool {
        let OptionalMembers { nulls, empty_arrays } = self.optional;
        let is_optional = (nulls && json == "null") || (empty_arrays && json == "[]");
        if !is_optional {
            return false;
        }
        let Some(field_type) = field_type else { return true };

        let can_hold =
            |type_index| self.matches_top_level(type_index, json, /* members */ None);
        match &self.schema[field_type] {
            AvroType::Union(branches) => !branches.iter().any(|(_, branch)| can_hold(*branch)),
            _ => !can_hold(field_type),
        }
    }

    /// Returns the name of the first member that is not among `fields` and may not be skipped.
    fn unknown_member<'m>(
        self,
        fields: &[RecordField],
        members: &'m Members<'_>,
    ) -> Option<&'m str> {
        let Members(entries) = members;
        let required =
            entries.iter().filter(|(_, json)| !self.skips_member(/* field_type */ None, json));
        let mut names = required.map(|(name, _)| &**name);
        names.find(|name| fields.iter().all(|field| field.name != *name))
    }
}

/// If an object's only member has the name of a branch, as in `{"long": 1}`, returns that branch
/// and the inner value.
fn named_branch<'j>(
    branches: &[(String, TypeIndex)],
    members: &Members<'j>,
) -> Option<BranchChoice<'j>> {
    if members.count() != 1 {
        return None;
    }
    branches.iter().enumerate().find_map(|(position, (name, type_index))| {
        Some(BranchChoice { position, type_index: *type_index, json: members.get(name)? })
    })
}
