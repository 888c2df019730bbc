//! Explains why the sequence of an order column may not follow the order of the inserts.

use serde::Deserialize;

/// A sequence whose `INCREMENT` or `CACHE` is not 1.
#[derive(Clone, Debug, Deserialize)]
pub struct UnorderedSequence {
    /// The `attnum` of the column that uses the sequence.
    pub(super) column: i16,
    /// The name of the sequence, quoted for SQL.
    name: String,
    increment: i64,
    cache: i64,
}

impl UnorderedSequence {
    /// Says what is wrong with the sequence.
    pub fn describe(&self) -> String {
        let Self { name, increment, cache, .. } = self;
        match increment {
            1 => format!(
                "sequence `{name}` has CACHE {cache}, so each connection takes a block of values"
            ),
            ..=0 => format!("sequence `{name}` descends"),
            _ => format!(
                "sequence `{name}` has INCREMENT BY {increment}, so each application instance may take a block of values"
            ),
        }
    }

    /// Returns the fix for a sequence whose only fault is its cache. Otherwise the table needs
    /// another serial column. The increment must not change, because an application that allocates
    /// blocks of IDs depends on it.
    pub fn cache_fix(&self) -> Option<String> {
        (self.increment == 1).then(|| format!("`ALTER SEQUENCE {} CACHE 1`", self.name))
    }
}
