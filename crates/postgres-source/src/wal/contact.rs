//! Tracks when the WAL reader or the guard last had contact with the server.
//!
//! Behind a hanging proxy, the replication connection stays open although the server times it out
//! and gives the slot to a standby instance. The relay therefore stops sending after half of
//! `wal_sender_timeout` without contact.

use std::time::Duration;

use tokio::time::Instant;

/// The relay tolerates at least this much silence, however short `wal_sender_timeout` is.
const MIN_SILENCE: Duration = Duration::from_secs(3);

/// The times at which the relay reacts if the server stays silent.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContactDeadlines {
    /// When to query the server, in order to renew the contact.
    pub(super) query_at: Instant,
    pub(super) stop_sending_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct ServerContact {
    /// When the last response arrived on the SQL connection.
    response: Option<Instant>,
    /// When the server sent the last replication data that was read.
    data: Option<SendTime>,
}

/// When the server sent a replication message.
#[derive(Clone, Copy, Debug)]
struct SendTime {
    /// The estimated time by the relay's clock.
    local: Instant,
    /// The message's timestamp, which is by the server's clock.
    server_micros: i64,
}

impl ServerContact {
    pub(super) fn on_response(&mut self, now: Instant) {
        self.response = Some(now);
    }

    /// Records replication data with the server's timestamp `sent_micros`. Data can wait in socket
    /// buffers for minutes, so the time of contact advances only as much as that timestamp has,
    /// and never beyond `now`.
    pub(super) fn on_data(&mut self, sent_micros: i64, now: Instant) {
        let sent_at = match self.data {
            Some(previous) => {
                let elapsed_micros =
                    sent_micros.saturating_sub(previous.server_micros).try_into().unwrap_or(0);
                (previous.local + Duration::from_micros(elapsed_micros)).min(now)
            }
            None => now,
        };
        self.data = Some(SendTime { local: sent_at, server_micros: sent_micros });
    }

    /// Returns the deadlines that follow from the latest contact on either connection. Returns
    /// `None` if the server never times the replication connection out, or if no query has been
    /// answered yet.
    pub(super) fn deadlines(&self, wal_sender_timeout: Duration) -> Option<ContactDeadlines> {
        if wal_sender_timeout.is_zero() {
            return None;
        }
        let response = self.response?;
        let last_contact = self.data.map_or(response, |sent| sent.local.max(response));
        let max_silence = (wal_sender_timeout / 2).max(MIN_SILENCE);
        Some(ContactDeadlines {
            query_at: last_contact + max_silence / 2,
            stop_sending_at: last_contact + max_silence,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_data_does_not_extend_the_deadline() {
        let start = Instant::now();
        let mut contact = ServerContact::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        let deadline = |contact: &ServerContact| {
            contact.deadlines(Duration::from_secs(60)).unwrap().stop_sending_at
        };
        contact.on_response(start);

        // All times are seconds, and `sent` is by the server's clock. The deadline is 30 s after
        // the last contact. The second message was buffered: it is read 19 s after the
        // first, but counts as only 2 s later. The third was sent 22 s after the second,
        // and counts as contact at 25 s. The fourth has a timestamp far ahead, so it counts from
        // when it is read.
        for (sent, read, expected) in [(500, 1, 31), (502, 20, 33), (524, 25, 55), (900, 26, 56)] {
            contact.on_data(sent * 1_000_000, at(read));
            assert_eq!(deadline(&contact), at(expected));
        }
        contact.on_response(at(40));
        assert_eq!(deadline(&contact), at(70));
        assert!(contact.deadlines(Duration::ZERO).is_none());
    }
}
