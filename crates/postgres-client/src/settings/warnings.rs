//! Holds the warnings about connection settings that are accepted, but are unsafe. They
//! are collected while the settings are parsed, and logged at the first login.

use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;

/// The warnings that have not been logged yet. All clones of a `Settings` share them. Any two
/// values compare as equal, so that comparing settings ignores them.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<Vec<Failure>>>);

impl Warnings {
    pub(super) fn add(&self, warning: Failure) {
        self.0.lock().push(warning);
    }

    /// Logs each warning once, however many connections use the settings.
    pub(crate) fn log(&self) {
        for warning in self.take() {
            warn!(fix = warning.known_fix(), "{warning}");
        }
    }

    fn take(&self) -> Vec<Failure> {
        std::mem::take(&mut self.0.lock())
    }
}

impl PartialEq for Warnings {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Warnings {}
