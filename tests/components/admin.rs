//! Tests the quoting of the SQL that the commands generate.

mod quoting;
