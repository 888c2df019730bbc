//! Provides the logging macros, which are those of `tracing` with a stable target.
//!
//! Operators filter and search the log by targets such as `pgoutbox::relay::core`. `tracing` would
//! use the module's path, `pgoutbox_relay::core`, which depends on where one crate ends and the
//! next begins. These macros write each `_` of the crate's name as `::` instead.

#[doc(hidden)]
pub use tracing;

pub use crate::{
    log_debug as debug, log_enabled as enabled, log_error as error, log_info as info,
    log_trace as trace, log_warn as warn,
};

#[doc(hidden)]
#[macro_export]
macro_rules! log_error {
    ($($event:tt)+) => { $crate::log::tracing::error!(target: $crate::log_target!(), $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_warn {
    ($($event:tt)+) => { $crate::log::tracing::warn!(target: $crate::log_target!(), $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_info {
    ($($event:tt)+) => { $crate::log::tracing::info!(target: $crate::log_target!(), $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_debug {
    ($($event:tt)+) => { $crate::log::tracing::debug!(target: $crate::log_target!(), $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_trace {
    ($($event:tt)+) => { $crate::log::tracing::trace!(target: $crate::log_target!(), $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_enabled {
    ($($event:tt)+) => { $crate::log::tracing::enabled!(target: $crate::log_target!(), $($event)+) };
}

/// Expands to the target of the calling module. That is a constant, because `tracing` stores it in
/// a static.
#[doc(hidden)]
#[macro_export]
macro_rules! log_target {
    () => {{
        const TARGET: &$crate::log::LogTarget = &$crate::log::LogTarget::of(module_path!());
        const { TARGET.as_str() }
    }};
}

/// A target that is too long for this fails to compile.
const MAX_TARGET_BYTES: usize = 96;

/// The target of a module's log events, computed at compile time.
#[doc(hidden)]
pub struct LogTarget {
    bytes: [u8; MAX_TARGET_BYTES],
    length: usize,
}

#[expect(clippy::indexing_slicing, reason = "this runs at compile time")]
impl LogTarget {
    pub const fn of(module_path: &str) -> Self {
        let mut target = Self { bytes: [0; MAX_TARGET_BYTES], length: 0 };
        let mut is_in_crate_name = true;
        let mut remaining = module_path.as_bytes();
        while let [byte, rest @ ..] = remaining {
            if *byte == b':' {
                is_in_crate_name = false;
            }
            if is_in_crate_name && *byte == b'_' {
                target.push(b':');
                target.push(b':');
            } else {
                target.push(*byte);
            }
            remaining = rest;
        }
        target
    }

    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.length).0) {
            Ok(text) => text,
            Err(_) => unreachable!(),
        }
    }

    const fn push(&mut self, byte: u8) {
        self.bytes[self.length] = byte;
        self.length += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_names_the_layers_of_its_crate_as_modules() {
        assert_eq!(log_target!(), "pgoutbox::primitives::log::tests");
        assert_eq!(
            LogTarget::of("pgoutbox_sink_kafka::tail_reader").as_str(),
            "pgoutbox::sink::kafka::tail_reader"
        );
    }
}
