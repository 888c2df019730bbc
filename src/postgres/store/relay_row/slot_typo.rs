//! Offers to correct a mistyped `slot`.
//!
//! A relay with an unknown name counts as new, so the usual fixes set up a second relay. After a
//! typo, that one would not continue from the first, whose slot would keep retaining WAL.

use super::stored::StoredState;
use crate::config::PostgresConfig;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Like [`offer_correction_among`], for all relays of the database. If they cannot be read,
/// `failure` stays as it is.
pub async fn offer_correction(
    session: &SqlSession,
    source: &PostgresConfig,
    failure: Failure,
) -> Failure {
    let Some(configured) = &source.sharding.set_name else { return failure };
    let relays = StoredState::all(session).await.unwrap_or_default();
    offer_correction_among(&relays, configured, failure)
}

/// Begins the fix of `failure` with the [`correction`], if there is one.
pub fn offer_correction_among(
    relays: &[StoredState],
    configured: &str,
    failure: Failure,
) -> Failure {
    let Some(correction) = correction(relays, configured) else { return failure };
    let fix = failure.known_fix().unwrap_or_default();
    let fix = format!("{correction}; only for a separate relay: {fix}");
    failure.fix(fix)
}

/// Returns the advice to change `slot`, if its `configured` value may be a typo for the name of one
/// of `relays`.
pub fn correction(relays: &[StoredState], configured: &str) -> Option<String> {
    let existing = relays.iter().map(StoredState::set_name).find(|it| is_typo(configured, it))?;
    Some(format!(
        "if this configuration is for the existing relay `{existing}`, change `{configured}` to \
         `{existing}` in `source.postgres.slot`"
    ))
}

/// Whether the names differ by one character, or by two that are swapped. A looser test would match
/// relays that are separate on purpose, and one of them must not take over the other's position.
fn is_typo(configured: &str, existing: &str) -> bool {
    strsim::damerau_levenshtein(configured, existing) == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_slip_is_a_typo() {
        for name in ["order", "orderss", "ordres", "orfers"] {
            assert!(is_typo(name, "orders"), "{name}");
        }
        for name in ["orders", "orders_2", "orders_search", "billing"] {
            assert!(!is_typo(name, "orders"), "{name}");
        }
        assert!(!is_typo("orders_eu", "orders_us"));
    }
}
