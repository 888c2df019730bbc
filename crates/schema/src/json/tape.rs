//! Holds a parsed JSON payload in a few flat lists, which take a fraction of the memory of a
//! [`serde_json::Value`].
//!
//! A [`Tape`] has one [`Entry`] for each value and each member name, in the order of the text. It
//! presents the payload exactly as a `Value` would: `serde_json` parses it, an object's members are
//! sorted by name, and only the last of several members with one name exists.
//!
//! The crate `jsonschema` has such a representation too, but that takes 32 bytes per entry, and
//! searches an object's members one by one.

use std::{fmt, mem, ptr, slice};

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Number;

pub(super) struct Tape {
    entries: Vec<Entry>,
    /// The unescaped text of all strings and member names.
    strings: String,
    /// For each object, its number of members, followed by the positions of their names in sorted
    /// order. A member's value is the entry after its name.
    member_lists: Vec<u32>,
}

/// A value or a member's name. The entries of a container's content follow it, up to the position
/// `end`.
#[derive(Clone, Copy)]
enum Entry {
    Null,
    Boolean(bool),
    Unsigned(Unaligned<u64>),
    Signed(Unaligned<i64>),
    Float(Unaligned<f64>),
    /// A range of [`Tape::strings`].
    String {
        start: Unaligned<u32>,
        end: Unaligned<u32>,
    },
    Array {
        len: Unaligned<u32>,
        end: Unaligned<u32>,
    },
    /// `member_list` is an index into [`Tape::member_lists`].
    Object {
        member_list: Unaligned<u32>,
        end: Unaligned<u32>,
    },
}

/// A number that needs no padding before it, which keeps an [`Entry`] small.
#[derive(Clone, Copy)]
#[repr(C, packed)]
struct Unaligned<T: Copy>(T);

// The manual's figures for the memory of validation depend on this size.
const _: () = assert!(size_of::<Entry>() == 9);

/// A reference to one value on a tape.
#[derive(Clone, Copy)]
pub(super) struct TapeValue<'a> {
    tape: &'a Tape,
    position: u32,
}

/// What a [`TapeValue`] refers to.
pub(super) enum Content<'a> {
    Null,
    Boolean(bool),
    Number(Number),
    String(&'a str),
    Array(Items<'a>),
    Object(ObjectMembers<'a>),
}

/// The items of an array, as an iterator.
#[derive(Clone)]
pub(super) struct Items<'a> {
    next: TapeValue<'a>,
    remaining: usize,
}

/// The members of an object, as an iterator over pairs of a name and a value, sorted by name.
#[derive(Clone)]
pub(super) struct ObjectMembers<'a> {
    tape: &'a Tape,
    name_positions: slice::Iter<'a, u32>,
}

impl Tape {
    pub(super) fn parse(text: &str) -> serde_json::Result<Self> {
        let mut builder = Builder { tape: Self::with_room_for(text), open_names: Vec::new() };
        let mut deserializer = serde_json::Deserializer::from_str(text);
        (&mut builder).deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(builder.tape)
    }

    /// Returns an empty tape whose lists need not grow, because a growing list is briefly in memory
    /// twice. The capacity that stays unused is never touched.
    fn with_room_for(text: &str) -> Self {
        // Every entry but the first follows one of these characters, and each takes two bytes.
        let separators = text.bytes().filter(|it| matches!(it, b'[' | b'{' | b',' | b':')).count();
        let max_entries = 1 + separators.min(text.len() / 2);
        Self {
            entries: Vec::with_capacity(max_entries),
            strings: String::with_capacity(text.len()),
            member_lists: Vec::with_capacity(max_entries),
        }
    }

    pub(super) fn root(&self) -> TapeValue<'_> {
        self.value_at(0)
    }

    fn value_at(&self, position: u32) -> TapeValue<'_> {
        TapeValue { tape: self, position }
    }

    fn name_at(&self, position: u32) -> &str {
        self.value_at(position).as_str().unwrap_or_default()
    }
}

#[expect(clippy::indexing_slicing, reason = "the builder records only indexes of its own lists")]
impl<'a> TapeValue<'a> {
    #[inline]
    pub(super) fn content(self) -> Content<'a> {
        let tape = self.tape;
        match *self.entry() {
            Entry::Null => Content::Null,
            Entry::Boolean(value) => Content::Boolean(value),
            Entry::Unsigned(Unaligned(number)) => Content::Number(number.into()),
            Entry::Signed(Unaligned(number)) => Content::Number(number.into()),
            // JSON has no infinity and no NaN, so the conversion always succeeds.
            Entry::Float(Unaligned(number)) => {
                Number::from_f64(number).map_or(Content::Null, Content::Number)
            }
            Entry::String { start: Unaligned(start), end: Unaligned(end) } => {
                Content::String(&tape.strings[start as usize..end as usize])
            }
            Entry::Array { len: Unaligned(len), .. } => {
                let next = tape.value_at(self.position + 1);
                Content::Array(Items { next, remaining: len as usize })
            }
            Entry::Object { member_list: Unaligned(start), .. } => {
                let list = &tape.member_lists[start as usize..];
                let name_positions = list[1..=list[0] as usize].iter();
                Content::Object(ObjectMembers { tape, name_positions })
            }
        }
    }

    #[inline]
    pub(super) fn as_str(self) -> Option<&'a str> {
        if let Content::String(text) = self.content() { Some(text) } else { None }
    }

    /// Returns an address that no other value has.
    pub(super) fn address(self) -> usize {
        ptr::from_ref(self.entry()).addr()
    }

    #[inline]
    fn entry(self) -> &'a Entry {
        &self.tape.entries[self.position as usize]
    }

    /// Returns the position after this value and its content.
    #[inline]
    fn end(self) -> u32 {
        match *self.entry() {
            Entry::Array { end: Unaligned(end), .. }
            | Entry::Object { end: Unaligned(end), .. } => end,
            _ => self.position + 1,
        }
    }
}

impl<'a> Items<'a> {
    /// Returns whether no two items are equal by `compare`, which must be a total order. It sorts
    /// their positions, which takes much less memory than a hash set.
    pub(super) fn are_distinct_by(
        self,
        compare: impl Fn(TapeValue<'a>, TapeValue<'a>) -> std::cmp::Ordering,
    ) -> bool {
        let tape = self.next.tape;
        let compare_at =
            |left: &u32, right: &u32| compare(tape.value_at(*left), tape.value_at(*right));
        let mut positions = Vec::from_iter(self.map(|item| item.position));
        positions.sort_unstable_by(compare_at);
        positions.is_sorted_by(|left, right| compare_at(left, right).is_lt())
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = TapeValue<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        let item = self.next;
        self.next.position = item.end();
        Some(item)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for Items<'_> {}

impl<'a> ObjectMembers<'a> {
    /// Returns the value of the member with this name.
    pub(super) fn get(&self, name: &str) -> Option<TapeValue<'a>> {
        let positions = self.name_positions.as_slice();
        let index = positions.binary_search_by(|it| self.tape.name_at(*it).cmp(name)).ok()?;
        Some(self.tape.value_at(positions.get(index)? + 1))
    }

    /// Returns the members' names as string values.
    pub(super) fn names(&self) -> impl Iterator<Item = TapeValue<'a>> + use<'a> {
        let tape = self.tape;
        self.name_positions.clone().map(move |position| tape.value_at(*position))
    }
}

impl<'a> Iterator for ObjectMembers<'a> {
    type Item = (&'a str, TapeValue<'a>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let position = *self.name_positions.next()?;
        Some((self.tape.name_at(position), self.tape.value_at(position + 1)))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.name_positions.size_hint()
    }
}

impl ExactSizeIterator for ObjectMembers<'_> {}

/// Appends each value that the parser visits to a tape.
struct Builder {
    tape: Tape,
    /// The positions of the member names of all unfinished objects, outermost first.
    open_names: Vec<u32>,
}

impl Builder {
    /// Appends `entry`, and returns its position.
    fn push<E: de::Error>(&mut self, entry: Entry) -> Result<u32, E> {
        let position = narrow(self.tape.entries.len())?;
        self.tape.entries.push(entry);
        Ok(position)
    }

    /// Replaces the placeholder at `position`, once the container's content is on the tape.
    fn finish_container(&mut self, position: u32, entry: Entry) {
        if let Some(placeholder) = self.tape.entries.get_mut(position as usize) {
            *placeholder = entry;
        }
    }

    /// Moves the `open_names` from the index `first` onwards to a new member list, and returns the
    /// index of that list.
    fn add_member_list<E: de::Error>(&mut self, first: usize) -> Result<u32, E> {
        let mut lists = mem::take(&mut self.tape.member_lists);
        let tape = &self.tape;
        let names = self.open_names.get_mut(first..).unwrap_or_default();
        names.sort_unstable_by_key(|position| (tape.name_at(*position), *position));
        let by_name = names.chunk_by(|left, right| tape.name_at(*left) == tape.name_at(*right));

        let start = lists.len();
        lists.push(0);
        lists.extend(by_name.filter_map(<[u32]>::last));
        let member_count = narrow(lists.len() - start - 1)?;
        if let Some(count) = lists.get_mut(start) {
            *count = member_count;
        }

        self.open_names.truncate(first);
        self.tape.member_lists = lists;
        narrow(start)
    }
}

/// Converts an index or a count to the size in which a tape stores it.
fn narrow<E: de::Error>(number: usize) -> Result<u32, E> {
    number.try_into().map_err(|_| E::custom("the payload exceeds 4 GiB"))
}

/// Each deserialized value yields its position on the tape.
impl<'de> DeserializeSeed<'de> for &mut Builder {
    type Value = u32;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<u32, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Builder {
    type Value = u32;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<u32, E> {
        self.push(Entry::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<u32, E> {
        self.push(Entry::Boolean(value))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<u32, E> {
        self.push(Entry::Unsigned(Unaligned(number)))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<u32, E> {
        self.push(Entry::Signed(Unaligned(number)))
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<u32, E> {
        self.push(Entry::Float(Unaligned(number)))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u32, E> {
        let start = Unaligned(narrow::<E>(self.tape.strings.len())?);
        self.tape.strings.push_str(text);
        let end = Unaligned(narrow::<E>(self.tape.strings.len())?);
        self.push(Entry::String { start, end })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<u32, A::Error> {
        let position = self.push::<A::Error>(Entry::Null)?;
        let mut len = 0;
        while items.next_element_seed(&mut *self)?.is_some() {
            len += 1;
        }
        let end = Unaligned(narrow::<A::Error>(self.tape.entries.len())?);
        self.finish_container(position, Entry::Array { len: Unaligned(len), end });
        Ok(position)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<u32, A::Error> {
        let position = self.push::<A::Error>(Entry::Null)?;
        let first_name = self.open_names.len();
        while let Some(name) = members.next_key_seed(&mut *self)? {
            self.open_names.push(name);
            members.next_value_seed(&mut *self)?;
        }
        let member_list = Unaligned(self.add_member_list::<A::Error>(first_name)?);
        let end = Unaligned(narrow::<A::Error>(self.tape.entries.len())?);
        self.finish_container(position, Entry::Object { member_list, end });
        Ok(position)
    }
}
