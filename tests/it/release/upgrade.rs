//! Tests that the current binary opens the data of each release in `tests/upgrade/releases.txt`,
//! and can take turns with the previous release, which is the last one there.
//!
//! The module `live` runs that release's binary (`make test-upgrade`). The module `stored` needs
//! neither a released binary nor git history. It starts from the schema and state that each release
//! wrote, which `dev/test-upgrade record` saves in `tests/upgrade`. The module `cassandra` does the
//! same for a Cassandra source, and `member` for a relay in a directory.
//!
//! A `Deployment` is the database, topics and configuration on which a release and the current
//! binary take turns. `install_release` starts the release, and lets it process the *seed*, a fixed
//! set of events. The seed's orders are only delivered. Its shipments are also resent, and the
//! release is stopped during that resend. Its payments are parked, because Kafka rejects them until
//! `drain_parked_and_resend`. `migrate` runs the current binary's `init`. A *workload* writes a
//! given number of random transactions, and returns their *history*: the events that must be in
//! Kafka.
//!
//! The other modules support `live` and `stored`:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `release` | Describes each release and its features |
//! | `unfinished_work` | Makes a release leave an incomplete key and a parked dead letter, and checks that the upgrade finishes both |
//! | `renamed_key` | Makes a release store a column history with a rename, and checks that the upgrade keeps it |
//! | `stored_schedule` | Makes a release leave scheduled events, and checks that the current binary delivers each when it is due |
//! | `deployment` | Provides the environment in which a released binary and the current one run in turn |
//! | `stored_pause` | Makes a release leave a pause, and checks that the current binary obeys it |
//! | `stored_token` | Checks that the current binary accepts the HTTP token that a release has generated |
//! | `fixture` | Saves the schema and state of a stopped release as SQL, and loads them into another server |
//! | `scenario` | Writes numbered events for the live tests, and checks for missing, reordered and duplicate deliveries |
//! | `record` | Runs a released binary to produce its files in `tests/upgrade` |

mod release;
mod unfinished_work;
mod renamed_key;
mod stored_schedule;
mod deployment;
mod stored_pause;
mod stored_token;
mod fixture;
mod scenario;
mod live;
mod stored;
mod cassandra;
mod member;
mod record;
