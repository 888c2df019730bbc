//! The marker: one row in `pgoutbox.relay` that says a slot has existed, how far it may have got, and
//! which rows are published.
//!
//! A slot that is gone (dropped, lost in a failover, left behind by a restore) looks just like one that
//! was never made, and another one that was made under its name looks like the old one. Only the marker
//! distinguishes them, and so keeps the relay from starting at "now" and losing what lies between
//! (docs/guarantees.md, 12 and 13). It is not a position: that is in the slot alone.

mod format;
mod rollback;
mod decision;
mod unsent;
mod write;

pub use decision::{Decision, Mismatch, judge, refusal};
pub use format::{ADD_VERSION, StateFormat};
pub use rollback::set_rollback_probe;
pub use unsent::{Unsent, made_after_slot};
pub use write::{
    LEAST_AHEAD, begin_polling, close, forget_places, keep, raise_limit, set_last_limit, set_limit,
    set_places, set_published, wal_end, write,
};

use serde::Deserialize;

use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication::Places;
use crate::postgres::schema::ask;
pub use crate::postgres::schema::{TableState, table_states};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Creates the schema and the relay's tables, or adds what tables of an earlier release lack.
pub const CREATE: &str = concat!(
    include_str!("../../../migrations/0002_relay.sql"),
    include_str!("../../../migrations/0005_parked.sql"),
    include_str!("../../../migrations/0010_format.sql")
);

const READ: &str = "\
SELECT system_identifier, timeline, created_lsn, created_at::text, $limit$ AS limit,
       home::bigint, polled IS NOT NULL AS polls,
       CASE WHEN published_to IS NOT NULL AND published_at IS NOT NULL THEN json_build_object(
           'snapshot', published_to::text,
           'at', published_at::text,
           'of', coalesce(published_of::json, '{}')
       ) END AS published
FROM pgoutbox.relay
WHERE slot = $1";

const READ_V0: &str = "\
SELECT system_identifier, timeline, created_lsn, created_at::text, false AS polls
FROM pgoutbox.relay
WHERE slot = $1";

// The second part of a place is the publication.
const OTHER_READER: &str = "\
SELECT relay.slot
FROM pgoutbox.relay
JOIN pg_replication_slots AS other ON other.slot_name = relay.slot
CROSS JOIN LATERAL json_each_text(published_of::json) AS place
JOIN pg_publication AS publication ON publication.oid::text = split_part(place.value, '/', 2)
WHERE publication.pubname = $2::text::name
  AND NOT EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $1)
LIMIT 1";

// The timeline of the WAL being written; `pg_control_checkpoint` gives the last checkpoint's, which
// for a while after a promotion is the old one.
const SERVER: &str = "\
SELECT system_identifier::text,
       ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint AS timeline,
       (SELECT pg_class.oid::bigint
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname = 'pgoutbox' AND relname = 'relay') AS home
FROM pg_control_system()";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Marker {
    /// The system in which the slot was made.
    pub system_identifier: String,
    /// The timeline it was last seen on.
    pub timeline: u32,
    /// The slot's position when it was made or adopted.
    pub created_lsn: Lsn,
    /// When it was made, as PostgreSQL prints it in UTC; `None` for a slot that was adopted.
    pub created_at: Option<String>,
    /// The relay has confirmed nothing past this; `None` until it has read the slot.
    pub limit: Option<Lsn>,
    /// What is known to be published, if anything is.
    pub published: Option<Published>,
    /// The marker table's oid when it was written.
    pub home: Option<u32>,
    /// The relay has polled its tables last, and had no slot.
    pub polls: bool,
}

impl Marker {
    /// Whether the relay ended properly with the slot at `position`: the limit is then exact, apart from the
    /// writes that set it.
    pub fn was_closed_at(&self, position: Option<Lsn>) -> bool {
        let (Some(limit), Some(position)) = (self.limit, position) else { return false };
        limit.bytes_since(position) < LEAST_AHEAD / 2
    }
}

/// Rows that are published, or were there before the slot.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Published {
    /// Those that this `pg_snapshot` sees.
    pub snapshot: String,
    /// When it was taken, as PostgreSQL prints it in UTC.
    pub at: String,
    /// Where the tables stood in the publication.
    pub of: Places,
}

/// Which cluster a session is connected to.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Server {
    /// Made by `initdb`; the same on every physical copy.
    pub system_identifier: String,
    /// One more after each promotion.
    pub timeline: u32,
    /// The marker table's oid, if there is one.
    pub home: Option<u32>,
}

pub async fn read(session: &SqlSession, slot: &str) -> Result<Option<Marker>, Failure> {
    let doing = format!("reading the relay state of slot `{slot}`");
    match StateFormat::read(session, slot).await? {
        StateFormat::V0 => Ok(session.read(&doing, READ_V0, &[&slot]).await?.pop()),
        StateFormat::V1 => {
            let sql = READ.replace("$limit$", rollback::EFFECTIVE_LIMIT);
            ask(session, &doing, &sql, &[&slot]).await
        }
    }
}

#[derive(Deserialize)]
struct OtherReader {
    slot: String,
}

/// Another slot that is read with `publication`, if `slot` itself has no marker yet.
pub async fn other_reader(
    session: &SqlSession,
    slot: &str,
    publication: &str,
) -> Result<Option<String>, Failure> {
    let doing = format!("checking for other readers of publication `{publication}`");
    let other: Option<OtherReader> =
        ask(session, &doing, OTHER_READER, &[&slot, &publication]).await?;
    Ok(other.map(|other| other.slot))
}

/// Which cluster this is; fails on a server in recovery.
pub async fn server(session: &SqlSession) -> Result<Server, Failure> {
    let doing = "identifying the server";
    let server = session.read(doing, SERVER, &[]).await?.pop();
    server.ok_or_else(|| Failure::transient(format!("{doing}: the query returned no rows")))
}

/// The warning that a table, or its place in the publication, is not what it was.
pub fn created_again(unsent: &Unsent) -> Failure {
    Failure::fixable(format!(
        "an outbox table or its publication entry was recreated or added late, so earlier rows \
         may not have been delivered: {unsent}"
    ))
    .fix(
        "`pgoutbox recover` backfills these rows and redelivers later ones; `pgoutbox init` \
          treats them as settled",
    )
}
