//! Shrunk histories that once violated a guarantee.

#![allow(clippy::enum_glob_use, reason = "histories are pasted as the simulation prints them")]

use crate::actions::{
    Action::{self, *},
    Broker::*,
    Execution::*,
    History,
    Kind::*,
    Setting::{self, *},
};
use crate::world;

#[track_caller]
fn replay(settings: &[Setting], actions: &[Action]) {
    world::run_verbose(&History { settings: settings.to_vec(), actions: actions.to_vec() })
        .unwrap();
}
