//! Runs a test of `make test`, which has only the newest version of each server.

use super::{RabbitVersion, Server, is_soak};

/// A test function. `Signature` only tells the implementations apart.
pub(crate) trait QuickTest<Signature> {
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
