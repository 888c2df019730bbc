//! Tests the rules.
