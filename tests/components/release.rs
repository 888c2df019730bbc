//! Compares the files of a release with the metrics, rules and settings that the code defines.

mod deploy;
mod surface;
