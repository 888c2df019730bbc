//! Validates the keys of a connection string for `Settings`. Each of libpq's keys is honored,
//! accepted because it changes nothing, or rejected. A setting that would matter is thus never
//! ignored silently.

use pgoutbox_config::conninfo::keys::{HARMLESS, HONORED, is_libpq_key, list_contains};
use pgoutbox_config::most_similar;
use pgoutbox_primitives::failure::Failure;

/// Fails if `key` is unknown, or if the relay cannot honor its `value`. As in libpq, an empty value
/// counts as unset.
pub(super) fn check(key: &str, value: &str) -> Result<(), Failure> {
    if !is_libpq_key(key) {
        // The unknown key may be part of a password with an unescaped separator, so it is not known
        // to be safe to print.
        let is_printable = false;
        return Err(unknown_key_failure(key, is_printable));
    }
    if value.is_empty() || list_contains(HONORED, key) {
        return Ok(());
    }
    let message = match HARMLESS.iter().find(|(harmless_key, _)| *harmless_key == key) {
        None => format!("`{key}` is not supported"),
        Some((_, [])) => return Ok(()),
        Some((_, values)) if values.iter().any(|it| it.eq_ignore_ascii_case(value)) => {
            return Ok(());
        }
        Some((_, values)) => format!("`{key}` is supported only as {}", values.join(", ")),
    };
    Err(Failure::configuration(message).fix("remove it from the connection string"))
}

/// Builds the failure for an unknown key, which may be a stray part of a password. The message
/// names the key only if it resembles a known one, or if the caller has established that it
/// `is_printable`.
pub(super) fn unknown_key_failure(key: &str, is_printable: bool) -> Failure {
    let keys: Vec<_> = HONORED.split_whitespace().collect();
    let failure_with_key =
        Failure::configuration(format!("unknown key `{key}` in the connection string"));
    match most_similar(key, keys.iter().copied()) {
        Some(known) => failure_with_key.fix(format!("did you mean `{known}`?")),
        None if is_printable => {
            failure_with_key.fix(format!("remove it; supported keys: {}", keys.join(", ")))
        }
        None => Failure::configuration("the connection string has an unknown key").fix(format!(
            "supported keys: {}; enclose values that contain spaces in single quotes",
            keys.join(", ")
        )),
    }
}
