//! What else than rows written here reaches the relay, or must not.

mod marks;
mod messages;
mod origin;
mod tenants;
