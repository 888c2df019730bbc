//! Tests optional features of the WAL source: status columns, logical messages, the filter on
//! replication origins, and tables that a pattern selects.

mod status_columns;
mod logical_messages;
mod origin;
mod tenants;
