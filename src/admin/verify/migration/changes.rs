//! The changes to a route's settings that are tried as fixes.

use crate::config::{Converter, Decimals, MessageConfig, TimePrecision};

#[derive(Clone, Copy, Debug)]
pub(super) enum SettingChange {
    Key(Converter),
    Headers(Converter),
    Value(Converter),
    ExpandPayload(bool),
    KeepNulls(bool),
    KeepEmptyArrays(bool),
    Times(TimePrecision),
    Decimals(Decimals),
    Tombstones(bool),
}

/// Changes that are made together. Each list of these starts with the smallest.
pub(super) type ChangeSet = Vec<SettingChange>;

const CONVERTERS: [Converter; 3] = [Converter::String, Converter::Json, Converter::JsonWithSchema];

const TYPE_MODES: [SettingChange; 6] = [
    SettingChange::Times(TimePrecision::Adaptive),
    SettingChange::Times(TimePrecision::AdaptiveTimeMicroseconds),
    SettingChange::Times(TimePrecision::Connect),
    SettingChange::Decimals(Decimals::Precise),
    SettingChange::Decimals(Decimals::Double),
    SettingChange::Decimals(Decimals::String),
];

pub(super) fn key_fixes() -> Vec<ChangeSet> {
    CONVERTERS.map(SettingChange::Key).into_iter().chain(TYPE_MODES).map(|it| vec![it]).collect()
}

pub(super) fn header_fixes() -> Vec<ChangeSet> {
    let converters = [Converter::Simple].into_iter().chain(CONVERTERS);
    converters.map(SettingChange::Headers).chain(TYPE_MODES).map(|it| vec![it]).collect()
}

pub(super) fn value_fixes() -> Vec<ChangeSet> {
    use SettingChange::{ExpandPayload, KeepEmptyArrays, KeepNulls, Tombstones, Value};
    let flags = [ExpandPayload, KeepNulls, KeepEmptyArrays, Tombstones];
    let flags = flags.into_iter().flat_map(|flag| [flag(true), flag(false)]);
    let single = flags.chain(CONVERTERS.map(Value)).chain(TYPE_MODES).map(|it| vec![it]);
    let pairs =
        |converter| [true, false].map(|expands| vec![Value(converter), ExpandPayload(expands)]);
    single.chain(CONVERTERS.into_iter().flat_map(pairs)).collect()
}

impl SettingChange {
    /// The setting's path within the route, and its new value.
    pub(super) fn text(self) -> (&'static str, &'static str) {
        let flag = |is_set| if is_set { "true" } else { "false" };
        match self {
            Self::Key(converter) => ("converters.key", converter.name()),
            Self::Headers(converter) => ("converters.headers", converter.name()),
            Self::Value(converter) => ("converters.value", converter.name()),
            Self::ExpandPayload(is_set) => ("converters.expand_payload", flag(is_set)),
            Self::KeepNulls(is_set) => ("converters.keep_nulls", flag(is_set)),
            Self::KeepEmptyArrays(is_set) => ("converters.keep_empty_arrays", flag(is_set)),
            Self::Times(mode) => (
                "converters.time_precision",
                match mode {
                    TimePrecision::Adaptive => "adaptive",
                    TimePrecision::AdaptiveTimeMicroseconds => "adaptive_time_microseconds",
                    TimePrecision::Connect => "connect",
                },
            ),
            Self::Decimals(mode) => (
                "converters.decimals",
                match mode {
                    Decimals::Precise => "precise",
                    Decimals::Double => "double",
                    Decimals::String => "string",
                },
            ),
            Self::Tombstones(true) => ("empty_payload", "tombstone"),
            Self::Tombstones(false) => ("empty_payload", "keep"),
        }
    }

    pub(super) fn apply(self, message: &mut MessageConfig) {
        let converters = &mut message.converters;
        match (self, &mut converters.expand_payload) {
            (Self::Key(converter), _) => converters.key = Some(converter),
            (Self::Headers(converter), _) => converters.headers = Some(converter),
            (Self::Value(converter), _) => converters.value = Some(converter),
            (Self::ExpandPayload(is_set), it) => *it = is_set.then(|| it.unwrap_or_default()),
            (Self::KeepNulls(is_set), Some(it)) => it.keeps_nulls = is_set,
            (Self::KeepEmptyArrays(is_set), Some(it)) => it.keeps_empty_arrays = is_set,
            (Self::KeepNulls(_) | Self::KeepEmptyArrays(_), None) => {}
            (Self::Times(mode), _) => converters.types.time_precision = mode,
            (Self::Decimals(mode), _) => converters.types.decimals = mode,
            (Self::Tombstones(is_set), _) => message.makes_tombstones = is_set,
        }
    }
}

/// Whether the configuration accepts these settings after a change.
pub(super) fn is_valid(MessageConfig { converters, .. }: &MessageConfig) -> bool {
    converters.expand_payload.is_none() || converters.value.is_some_and(Converter::is_json)
}
