//! Chooses the server versions and the workload size of a test.
//!
//! An ordinary run saves time with one version and a small workload. A *soak run* (`make
//! test-soak`) uses both versions and the full workload.

use std::env;

pub fn is_soak() -> bool {
    env::var_os("PGOUTBOX_SOAK").is_some()
}

/// Returns the versions on which to run a test that does not depend on the version. A soak run uses
/// both. Otherwise a hash of the test's name selects one, so that the choice is repeatable and each
/// version gets about half of the tests.
pub fn versions_of<T: Copy>(test_name: &str, [oldest, newest]: [T; 2]) -> Vec<T> {
    if is_soak() {
        return vec![oldest, newest];
    }
    let hash =
        test_name.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    vec![if hash % 2 == 0 { oldest } else { newest }]
}

/// Returns `full` in a soak run, and otherwise `small`, which must still be enough to exercise the
/// behavior.
pub fn small_unless_soak<T>(small: T, full: T) -> T {
    if is_soak() { full } else { small }
}
