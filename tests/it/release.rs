//! Tests what a release ships: the example configurations (`connectors`), the deployment files and the manual (`deploy`),
//! and the installed program (`installed`). `upgrade` and `surface`, which covers the public interface, test the
//! compatibility with earlier releases.

pub(crate) mod connectors;
pub(crate) mod deploy;
pub(crate) mod installed;
pub(crate) mod upgrade;
pub(crate) mod surface;
