//! Renews pooled HTTP connections, so that they follow a change in DNS or at a load balancer. Each
//! `reqwest` client owns a connection pool, so this is done by replacing the client.

use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Client;
use tokio::time::Instant;

/// How long a client is used before it is replaced.
pub(super) const MAX_AGE: Duration = Duration::from_secs(300);
/// A failed request replaces the client only if the client is at least this old. Otherwise, one
/// request that keeps failing would force all the other requests to make new handshakes.
const MAX_AGE_AFTER_FAILURE: Duration = Duration::from_secs(10);

type ClientFactory = Box<dyn Fn() -> reqwest::Result<Client> + Send + Sync>;

/// An HTTP client that is replaced, together with its pooled connections, when it gets too old.
pub struct RenewedPool {
    build: ClientFactory,
    /// The client in use, and when it was built.
    current: Mutex<(Client, Instant)>,
}

impl RenewedPool {
    pub fn new(build: ClientFactory) -> reqwest::Result<Self> {
        Ok(Self { current: Mutex::new((build()?, Instant::now())), build })
    }

    pub fn client(&self) -> Client {
        self.renew_if_older_than(MAX_AGE)
    }

    /// Replaces the client early after a failed request, because new connections may reach a
    /// healthy server.
    pub fn on_failure(&self) {
        self.renew_if_older_than(MAX_AGE_AFTER_FAILURE);
    }

    /// Returns the client, after replacing it if it has reached `max_age`. The requests in flight
    /// finish on the old connections. If no new client can be built, the old one stays in use.
    fn renew_if_older_than(&self, max_age: Duration) -> Client {
        let mut current = self.current.lock();
        let (client, built_at) = &mut *current;
        if built_at.elapsed() >= max_age
            && let Ok(new_client) = (self.build)()
        {
            *built_at = Instant::now();
            *client = new_client;
        }
        client.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::tls::config_without_roots;

    #[tokio::test(start_paused = true)]
    async fn a_failure_shortens_the_life_of_a_client() {
        let (built, builds) = mpsc::sync_channel(8);
        let build = move || {
            built.send(()).unwrap();
            Client::builder().tls_backend_preconfigured(config_without_roots().unwrap()).build()
        };
        let pool = RenewedPool::new(Box::new(build)).unwrap();
        // Each step advances the clock, takes the client, possibly reports a failure, and counts
        // the clients built since the previous step. The first step counts the client that `new`
        // has built. A failure replaces that client at `MAX_AGE_AFTER_FAILURE`, but not a second
        // earlier. Without a failure, the next client lasts for `MAX_AGE`.
        for (seconds, fails, expected_builds) in
            [(0, false, 1), (9, true, 0), (1, true, 1), (299, false, 0), (1, false, 1)]
        {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            pool.client();
            if fails {
                pool.on_failure();
            }
            assert_eq!(builds.try_iter().count(), expected_builds, "{seconds}");
        }
    }
}
