//! When the server was last reachable. Behind a hanging proxy, it gives the slot to a standby while the connection stays open.

use std::time::Duration;

use tokio::time::Instant;

/// A shorter `wal_sender_timeout` does not pause the relay sooner.
const MIN_SILENCE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct ServerContact {
    /// The last response on the SQL connection.
    response: Option<Instant>,
    /// When the server sent the last data that was read, by our clock and by its own.
    data: Option<(Instant, i64)>,
}

impl ServerContact {
    pub(super) fn on_response(&mut self, now: Instant) {
        self.response = Some(now);
    }

    /// Data can wait in socket buffers for minutes, so it counts only as far as the server's clock has advanced.
    pub(super) fn on_data(&mut self, sent_micros: i64, now: Instant) {
        let sent_at = self.data.map(|(at, earlier)| {
            at + Duration::from_micros(sent_micros.saturating_sub(earlier).try_into().unwrap_or(0))
        });
        self.data = Some((sent_at.map_or(now, |at| at.min(now)), sent_micros));
    }

    /// When to query the server, and when to stop sending. `None` if it cannot time out the connection, or no query has run.
    pub(super) fn deadlines(&self, wal_sender_timeout: Duration) -> Option<[Instant; 2]> {
        let response = self.response.filter(|_| !wal_sender_timeout.is_zero())?;
        let last = self.data.map_or(response, |(at, _)| at.max(response));
        let silence = (wal_sender_timeout / 2).max(MIN_SILENCE);
        Some([last + silence / 2, last + silence])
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
        let deadline = |it: &ServerContact| it.deadlines(Duration::from_secs(60)).unwrap()[1];
        contact.on_response(start);
        for (sent, read, expected) in [(500, 1, 31), (502, 20, 33), (524, 25, 55), (900, 26, 56)] {
            contact.on_data(sent * 1_000_000, at(read));
            assert_eq!(deadline(&contact), at(expected));
        }
        contact.on_response(at(40));
        assert_eq!(deadline(&contact), at(70));
        assert!(contact.deadlines(Duration::ZERO).is_none());
    }
}
