//! Tests the manual against the parser of the configuration.

mod examples;
