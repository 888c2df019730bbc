//! Lists the changes to a route's settings that `pgoutbox verify --migration` tries when a record
//! differs from Debezium's.
//!
//! The first candidate that makes the records match is suggested as the fix, so each list has the
//! smallest changes first.

use pgoutbox_config::{Converter, Decimals, MessageConfig, TimePrecision};

/// A new value for one setting of a route.
#[derive(Clone, Copy, Debug)]
pub(super) enum SettingChange {
    KeyConverter(Converter),
    HeaderConverter(Converter),
    ValueConverter(Converter),
    /// Whether the payload is sent as structured JSON instead of a string.
    ExpandPayload(bool),
    /// Whether an expanded payload keeps its null members.
    KeepNulls(bool),
    /// Whether an expanded payload keeps its empty arrays.
    KeepEmptyArrays(bool),
    /// How dates and times are encoded, like Debezium's `time.precision.mode`.
    Times(TimePrecision),
    /// How `numeric` values are encoded, like Debezium's `decimal.handling.mode`.
    Decimals(Decimals),
    /// Whether an empty payload is sent as a tombstone.
    Tombstones(bool),
}

/// Changes that are tried together, as one candidate fix.
pub(super) type ChangeSet = Vec<SettingChange>;

const CONVERTERS: [Converter; 3] = [Converter::String, Converter::Json, Converter::JsonWithSchema];

/// Every way to encode times and decimals. These settings can affect keys, headers and values.
const TYPE_MODES: [SettingChange; 6] = [
    SettingChange::Times(TimePrecision::Adaptive),
    SettingChange::Times(TimePrecision::AdaptiveTimeMicroseconds),
    SettingChange::Times(TimePrecision::Connect),
    SettingChange::Decimals(Decimals::Precise),
    SettingChange::Decimals(Decimals::Double),
    SettingChange::Decimals(Decimals::String),
];

pub(super) fn key_fixes() -> Vec<ChangeSet> {
    CONVERTERS
        .map(SettingChange::KeyConverter)
        .into_iter()
        .chain(TYPE_MODES)
        .map(|it| vec![it])
        .collect()
}

pub(super) fn header_fixes() -> Vec<ChangeSet> {
    // `Simple` is Kafka Connect's `SimpleHeaderConverter`, its default for headers.
    let converters = [Converter::Simple].into_iter().chain(CONVERTERS);
    converters.map(SettingChange::HeaderConverter).chain(TYPE_MODES).map(|it| vec![it]).collect()
}

pub(super) fn value_fixes() -> Vec<ChangeSet> {
    use SettingChange::{ExpandPayload, KeepEmptyArrays, KeepNulls, Tombstones, ValueConverter};
    let mut fixes = Vec::new();
    for boolean_setting in [ExpandPayload, KeepNulls, KeepEmptyArrays, Tombstones] {
        fixes.push(vec![boolean_setting(true)]);
        fixes.push(vec![boolean_setting(false)]);
    }
    fixes.extend(CONVERTERS.map(|converter| vec![ValueConverter(converter)]));
    fixes.extend(TYPE_MODES.map(|mode| vec![mode]));

    // Expanding the payload requires a JSON converter, so the two settings may have to change
    // together.
    for converter in CONVERTERS {
        fixes.push(vec![ValueConverter(converter), ExpandPayload(true)]);
        fixes.push(vec![ValueConverter(converter), ExpandPayload(false)]);
    }
    fixes
}

impl SettingChange {
    /// Returns the setting's path within the route, and its new value.
    pub(super) fn path_and_value(self) -> (&'static str, &'static str) {
        let flag = |is_set| if is_set { "true" } else { "false" };
        match self {
            Self::KeyConverter(converter) => ("converters.key", converter.name()),
            Self::HeaderConverter(converter) => ("converters.headers", converter.name()),
            Self::ValueConverter(converter) => ("converters.value", converter.name()),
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
            (Self::KeyConverter(converter), _) => converters.key = Some(converter),
            (Self::HeaderConverter(converter), _) => converters.headers = Some(converter),
            (Self::ValueConverter(converter), _) => converters.value = Some(converter),
            // An expansion that is already enabled keeps its options.
            (Self::ExpandPayload(true), expansion) => {
                *expansion = Some(expansion.unwrap_or_default());
            }
            (Self::ExpandPayload(false), expansion) => *expansion = None,
            (Self::KeepNulls(is_set), Some(expansion)) => expansion.keeps_nulls = is_set,
            (Self::KeepEmptyArrays(is_set), Some(expansion)) => {
                expansion.keeps_empty_arrays = is_set;
            }
            (Self::KeepNulls(_) | Self::KeepEmptyArrays(_), None) => {}
            (Self::Times(mode), _) => converters.types.time_precision = mode,
            (Self::Decimals(mode), _) => converters.types.decimals = mode,
            (Self::Tombstones(is_set), _) => message.makes_tombstones = is_set,
        }
    }
}

/// Returns whether changed settings are still a valid configuration: `expand_payload` requires a
/// JSON value converter.
pub(super) fn is_valid(MessageConfig { converters, .. }: &MessageConfig) -> bool {
    converters.expand_payload.is_none() || converters.value.is_some_and(Converter::is_json)
}
