//! The submodules test that the files shipped with the binary agree with it: the manual, the Helm
//! chart and the systemd units.

mod docs;
pub(crate) mod helm;
mod units;
