//! Tests optional features of the WAL source: status columns, logical messages, the filter on replication origins, and
//! tables that a pattern selects.

mod marks;
mod messages;
mod origin;
mod tenants;
