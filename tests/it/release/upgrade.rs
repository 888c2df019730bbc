//! Tests the upgrade to the current binary from each released commit in `tests/upgrade/releases.txt`.
//!
//! The module `live` runs the released binaries (`make test-upgrade`). The module `stored` needs neither those binaries nor
//! git history. It starts from the schema and state that each release wrote, which `dev/test-upgrade record` saves in `tests/upgrade`.

mod release;
mod unfinished_work;
mod deployment;
mod fixture;
mod scenario;
mod live;
mod stored;
mod record;
