//! Tests the column history against a model of a table.
