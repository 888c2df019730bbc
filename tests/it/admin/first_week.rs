//! Tests that the fixes printed for a new user's likeliest mistakes work the first time.
//!
//! The submodules `postgres`, `kafka` and `rabbitmq` are tables of cases. Each case is a test of
//! its own, and has these parts:
//!
//! | Part | Meaning |
//! |---|---|
//! | `given` | The servers and the configuration before the mistake |
//! | `mistake` | What the user does wrong. Afterwards the application commits events, if `init` has run |
//! | `reported_by` | The command that prints the fix, and words of the problem that it must report |
//! | `apply` | What the user does, once, with the printed fix. It adds only what pgoutbox cannot know, such as a password |
//!
//! After that, `check` must pass, and every committed event must reach the consumer.

/// Defines a test for each case of a table.
macro_rules! cases {
    ($($(#[$comment:meta])* $name:ident {
        given: $given:expr,
        mistake: $mistake:expr,
        reported_by: $reporter:expr,
        apply: $apply:expr,
    })+) => {
        $(
            $(#[$comment])*
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                super::run_case($given.await, $mistake, $reporter, $apply).await;
            }
        )+
    };
}

mod fix;
mod deployment;
mod reporter;
mod applying;
mod postgres;
mod kafka;
mod rabbitmq;

use deployment::Deployment;
use fix::Fix;
use reporter::Reporter;

use super::setup::check;

/// The aggregates that get an event while the mistake is in place.
const EARLY_AGGREGATES: [&str; 3] = ["a", "b", "c"];

/// The aggregates that get an event after the fix. One is new, which exposes a fix that helps only
/// the aggregates that pgoutbox had seen.
const LATE_AGGREGATES: [&str; 4] = ["a", "b", "c", "d"];

async fn run_case(
    mut deployment: Deployment,
    mistake: impl AsyncFnOnce(&mut Deployment),
    reporter: Reporter,
    apply: impl AsyncFnOnce(&mut Deployment, Fix),
) {
    mistake(&mut deployment).await;
    // The first `init` would demand a choice about existing rows, so a new outbox stays empty.
    if deployment.is_initialized {
        deployment.commit_events(&EARLY_AGGREGATES).await;
    }

    let fix = reporter.read_fix(&mut deployment).await;
    eprintln!("{reporter:?}: {fix:?}");
    let configuration_before_fix = deployment.settings.text();
    apply(&mut deployment, fix).await;
    if deployment.settings.text() != configuration_before_fix {
        deployment.stop_relay().await;
    }

    let late_events = deployment.commit_events(&LATE_AGGREGATES).await;
    assert_eq!(check(&deployment.settings).await.findings("error"), [""; 0]);
    deployment.assert_all_events_arrive(&late_events).await;

    deployment.stop_relay().await;
    reporter.assert_nothing_is_left_to_fix(&deployment);
}
