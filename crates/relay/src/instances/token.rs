//! Defines the HTTP token that a relay keeps in its database, where its instances and the commands
//! read it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use pgoutbox_config::Secret;
use ring::digest::{SHA256, digest};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredToken {
    pub secret: Secret,
    /// A public digest of the token and of the database that it was read from. A relay and a
    /// command that compute the same one use the same database.
    pub fingerprint: String,
}

impl StoredToken {
    /// `database` must tell the database from its copies, which have the same token.
    pub fn new(secret: Secret, database: &str) -> Self {
        let hash = digest(&SHA256, format!("{} {database}", secret.expose()).as_bytes());
        Self { secret, fingerprint: BASE64_URL_SAFE_NO_PAD.encode(hash) }
    }

    /// Returns the secret for a new token: 128 random bits in hexadecimal.
    pub fn random_secret() -> Secret {
        Secret::new(format!("{:032x}", rand::random::<u128>()))
    }
}
