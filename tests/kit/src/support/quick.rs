//! Runs the test functions that the `in_fast_suite!` macro registers for `make test`.
//!
//! A function that takes a PostgreSQL version ([`Server`]) or a [`RabbitVersion`] runs on the
//! newest one, which is the only one that `make test` has. In a soak run (`make test-soak`), it
//! runs on the oldest version too.

use super::{RabbitVersion, Server, is_soak};

/// A function that `in_fast_suite!` can register. `Signature` is a marker type for each kind of
/// function, without which the blanket implementations below would overlap.
#[expect(async_fn_in_trait, reason = "a test awaits it on its own thread")]
pub trait QuickTest<Signature> {
    async fn run(self);
}

impl<F: Fn()> QuickTest<fn()> for F {
    async fn run(self) {
        self();
    }
}

impl<F: AsyncFn()> QuickTest<()> for F {
    async fn run(self) {
        self().await;
    }
}

impl<F: AsyncFn(Server)> QuickTest<Server> for F {
    async fn run(self) {
        self(Server::Newest).await;
        if is_soak() {
            self(Server::Oldest).await;
        }
    }
}

impl<F: AsyncFn(RabbitVersion)> QuickTest<RabbitVersion> for F {
    async fn run(self) {
        self(RabbitVersion::Newest).await;
        if is_soak() {
            self(RabbitVersion::Oldest).await;
        }
    }
}
