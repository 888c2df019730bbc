//! Tests a directory of relays under one `pgoutbox run`.

mod overview;
mod second;
