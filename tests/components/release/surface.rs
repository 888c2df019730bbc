//! Tests the lists in `tests/surface` that only the code can produce.

mod monitoring;
