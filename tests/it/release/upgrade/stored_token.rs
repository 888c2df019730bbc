//! Checks that the current binary accepts the HTTP token that a release has generated, so that the
//! links and scripts that have it keep working.

use serde_json::Value;

use crate::common::http::exchange_with_token;
use crate::support::{Database, wait_until};

/// A token as the release stored it. Read it before the current binary can replace it.
pub(super) struct StoredToken(String);

impl StoredToken {
    /// Reads the token of a loaded PostgreSQL fixture.
    pub(super) async fn read(database: &Database) -> Self {
        let query = "SELECT polled FROM pgoutbox.relay WHERE slot LIKE '%/token/state'";
        let json = database.sql().value(query).await;
        Self::from_json(&json.expect("the fixture has no token: run `dev/test-upgrade record`"))
    }

    /// Takes the token from the document in which a relay stores it.
    pub(super) fn from_json(json: &str) -> Self {
        let document: Value = serde_json::from_str(json).unwrap();
        Self(document["token"].as_str().unwrap().to_owned())
    }

    /// Waits until the token gets the unredacted status at `path`, and returns that status.
    pub(super) async fn wait_accepted(&self, port: u16, path: &str) -> Value {
        wait_until("the release's token to be accepted", async || {
            let (code, body) = exchange_with_token(port, Some(&self.0), "GET", path, "").await?;
            let status: Value = serde_json::from_str(&body).ok()?;
            (code == 200 && status["is_redacted"] != true).then_some(status)
        })
        .await
    }
}
