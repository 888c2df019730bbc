//! Tests the upgrade to the current binary from each released commit in `tests/upgrade/releases.txt`.
//!
//! `live` runs the released binaries (`make test-upgrade`). `stored` needs neither them nor git history: it starts
//! from the schema and state that they wrote, which `dev/test-upgrade record` saves in `tests/upgrade`.

mod release;
mod unfinished_work;
mod deployment;
mod fixture;
mod scenario;
mod live;
mod stored;
mod record;
