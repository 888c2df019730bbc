//! Renews the pooled connections, so that they follow a change in DNS or at a load balancer.

use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Client;
use tokio::time::Instant;

const MAX_AGE: Duration = Duration::from_secs(300);
/// One failing key must not cost the others a handshake per request.
const MAX_AGE_AFTER_FAILURE: Duration = Duration::from_secs(10);

type ClientFactory = Box<dyn Fn() -> reqwest::Result<Client> + Send + Sync>;

pub(super) struct RenewedPool {
    build: ClientFactory,
    current: Mutex<(Client, Instant)>,
}

impl RenewedPool {
    pub(super) fn new(build: ClientFactory) -> reqwest::Result<Self> {
        Ok(Self { current: Mutex::new((build()?, Instant::now())), build })
    }

    pub(super) fn client(&self) -> Client {
        self.younger_than(MAX_AGE)
    }

    pub(super) fn on_failure(&self) {
        self.younger_than(MAX_AGE_AFTER_FAILURE);
    }

    /// The requests in flight finish on the old connections.
    fn younger_than(&self, age: Duration) -> Client {
        let mut current = self.current.lock();
        if current.1.elapsed() >= age
            && let Ok(client) = (self.build)()
        {
            *current = (client, Instant::now());
        }
        current.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::net::tls::trusting_nobody;

    #[tokio::test(start_paused = true)]
    async fn a_failure_shortens_the_life_of_a_client() {
        let (built, builds) = mpsc::sync_channel(8);
        let build = move || {
            built.send(()).unwrap();
            Client::builder().tls_backend_preconfigured(trusting_nobody().unwrap()).build()
        };
        let pool = RenewedPool::new(Box::new(build)).unwrap();
        for (seconds, fails, new) in
            [(0, false, 1), (9, true, 0), (1, true, 1), (299, false, 0), (1, false, 1)]
        {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            pool.client();
            if fails {
                pool.on_failure();
            }
            assert_eq!(builds.try_iter().count(), new, "{seconds}");
        }
    }
}
