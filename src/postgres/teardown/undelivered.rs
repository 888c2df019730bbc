//! What would be lost.

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::types::ToSql;

use super::leaving::Leaving;
use crate::config::{LogicalConfig, Origin, SourceConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::publication;
use crate::postgres::store::marker::{self, Unsent};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

/// The slot itself knows best: the marker may lack the rows of the last seconds. A logical message has its prefix,
/// ended by a zero, after ten bytes.
const WAITING: &str = "\
SELECT count(*)
FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, $4, VARIADIC $2::text[])
WHERE get_byte(data, 0) = ascii('I')
   OR get_byte(data, 0) = ascii('M')
      AND EXISTS (SELECT FROM unnest($3::text[]) AS prefix
                  WHERE position(convert_to(prefix, 'UTF8') || '\\x00'::bytea IN substr(data, 11)) = 1)";

/// Of a relay of which only the slot is known.
const UNKNOWN: &str = "may have undelivered events: its relay state does not record its sources";

const PARKED: &str = "SELECT count(*) FROM pgoutbox.parked WHERE slot = $1 AND fate <> 'skipped'";

impl Leaving {
    /// Why the relay should not go yet, if that is so. The fix ends where the command that does it all the same is
    /// named.
    pub async fn refusal(&self, session: &SqlSession) -> Result<Option<Failure>, Failure> {
        let Some(name) = &self.name else { return Ok(None) };
        if let Some(holder) = self.slot.as_ref().and_then(|slot| slot.holder.as_ref()) {
            let application = holder.application_name.as_deref().unwrap_or("no application name");
            // A slot that stays may have any other reader.
            if self.drops_slot || application.starts_with("pgoutbox:") {
                let pid = holder.pid;
                let message = format!("slot `{name}` is in use by pid {pid} ({application})");
                return Ok(Some(
                    Failure::fixable(message)
                        .fix("stop that process first, or terminate its connection:"),
                ));
            }
        }
        let parked = self.parked(session, name).await?;
        let (lost, fix) = if parked > 0 {
            let lost = format!("has {} in `pgoutbox.parked`", counted(parked, "event"));
            (
                Some(lost),
                "deliver them first (`pgoutbox parked list` shows the causes), or discard them:",
            )
        } else if self.slot.as_ref().is_some_and(|slot| !slot.is_lost()) {
            let waiting = self.waiting(session, name).await?;
            (waiting, "run the relay until all events are delivered, or discard them:")
        } else {
            let missing = self.missing(session, name).await?;
            (missing, "deliver them with `pgoutbox recover`, or discard them:")
        };
        let failure = |lost| Failure::fixable(format!("the relay with slot `{name}` {lost}"));
        Ok(lost.map(|lost| failure(lost).fix(fix)))
    }

    async fn parked(&self, session: &SqlSession, name: &str) -> Result<u64, Failure> {
        if !self.tables.contains(&"parked") {
            return Ok(0);
        }
        let row = session.query_one("counting parked events", PARKED, &[&name]).await?;
        Ok(row.get::<_, i64>(0).unsigned_abs())
    }

    /// What the slot has not brought yet. One that stays will bring it to somebody else.
    async fn waiting(&self, session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
        if !self.drops_slot {
            return Ok(None);
        }
        let Some(source) = &self.source else { return Ok(Some(UNKNOWN.to_owned())) };
        if !publication::exists(session, &source.publication).await? {
            return self.missing(session, name).await;
        }
        Ok(match brought(session, name, source).await {
            Ok(0) => None,
            Ok(events) => Some(format!("has at least {} to deliver", counted(events, "event"))),
            Err(failure) => Some(format!("may have undelivered events: {failure}")),
        })
    }

    /// What no slot will bring, as far as the marker tells.
    async fn missing(&self, session: &SqlSession, name: &str) -> Result<Option<String>, Failure> {
        if !self.has_marker {
            return Ok(None);
        }
        let Some(source) = &self.source else { return Ok(Some(UNKNOWN.to_owned())) };
        let marker = marker::read(session, name).await?;
        let unsent = Unsent::count(session, source, marker.as_ref()).await?;
        Ok((!unsent.is_none()).then(|| format!("may have undelivered rows: {unsent}")))
    }
}

/// How many events the slot would bring, or the first of them.
async fn brought(session: &SqlSession, name: &str, source: &SourceConfig) -> Result<u64, Failure> {
    let publication = escape_identifier(&source.publication);
    let mut options = vec!["proto_version", "1", "publication_names", &publication];
    if source.origin == Origin::None {
        options.extend(["origin", "none"]);
    }
    let prefixes: Vec<&str> = source.messages.iter().map(LogicalConfig::prefix).collect();
    if !prefixes.is_empty() {
        options.extend(["messages", "true"]);
    }
    // Mostly the first changes have some. If not, all must be looked at: they may be updates, or others' messages.
    for changes in [Some(1000_i32), None] {
        let parameters: [&(dyn ToSql + Sync); 4] = [&name, &options, &prefixes, &changes];
        let row =
            session.query_one("counting pending events in the slot", WAITING, &parameters).await?;
        let events: i64 = row.get(0);
        if events > 0 {
            return Ok(events.unsigned_abs());
        }
    }
    Ok(0)
}
