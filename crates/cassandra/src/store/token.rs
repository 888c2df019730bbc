//! Reads and creates the token of the HTTP endpoint, which all relays of a consumer group share.
//!
//! The token is in the state of the group's first shard, so that `drop` deletes it.

use pgoutbox_config::Secret;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::instances::StoredToken;
use serde::{Deserialize, Serialize};

use super::registry::{ConsumerGroup, Registry};

/// The `kind` and the `name` of the token's row.
const TOKEN_KIND: &str = "token";
const TOKEN_NAME: &str = "http";

#[derive(Deserialize, Serialize)]
struct TokenDocument {
    token: String,
}

/// Returns the stored token, or `None` if no instance has stored one yet.
#[boxed]
pub async fn read(
    registry: &Registry,
    group: &ConsumerGroup,
) -> Result<Option<StoredToken>, Failure> {
    let state = registry.relay_state(group, 0);
    let Some(document) = state.get::<TokenDocument>(TOKEN_KIND, TOKEN_NAME).await? else {
        return Ok(None);
    };
    Ok(Some(StoredToken::new(Secret::new(document.token), &state.location().await?)))
}

/// Returns the stored token, after creating it if necessary. The first writer wins.
pub async fn read_or_create(
    registry: &Registry,
    group: &ConsumerGroup,
) -> Result<Option<StoredToken>, Failure> {
    if let Some(token) = read(registry, group).await? {
        return Ok(Some(token));
    }
    let document = TokenDocument { token: StoredToken::random_secret().expose().to_owned() };
    let expected = None;
    let state = registry.relay_state(group, 0);
    state.compare_and_set(TOKEN_KIND, TOKEN_NAME, expected, &document).await?;
    read(registry, group).await
}
