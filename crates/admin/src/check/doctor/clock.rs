//! Compares the server's clock with the relay's, for `pgoutbox check`.
//!
//! The relay computes ages and lag by subtracting a server time from its own, so any clock skew
//! distorts them.

use std::time::{SystemTime, UNIX_EPOCH};

use pgoutbox_postgres::preflight::Context;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

const NOW: &str = "SELECT extract(epoch FROM clock_timestamp())::float8";

/// The largest difference between the clocks that gets no warning.
const MAX_SKEW_SECONDS: f64 = 1.0;

const SAMPLE_COUNT: usize = 3;

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut readings = Vec::new();
    for _ in 0..SAMPLE_COUNT {
        let before = unix_seconds();
        let row = context.session.query_one("reading the server's clock", NOW, &[]).await?;
        let server_time: f64 = row.get(0);
        let after = unix_seconds();
        readings.push([before, server_time, after]);
    }

    // The reading with the shortest round trip is the most precise.
    let round_trip = |[before, _, after]: &[f64; 3]| after - before;
    let quickest =
        readings.into_iter().min_by(|one, other| round_trip(one).total_cmp(&round_trip(other)));
    Ok(quickest.map(skew_finding).into_iter().collect())
}

fn unix_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Compares the server's time with the local times before and after the query, all in seconds. The
/// skew is known only to within half the round trip, so this warns only if even the smallest
/// possible skew is too large.
fn skew_finding([before, server_time, after]: [f64; 3]) -> Finding {
    let difference = server_time - f64::midpoint(before, after);
    let skew = difference.abs();
    let half_trip = (after - before).abs() / 2.0;
    if skew - half_trip <= MAX_SKEW_SECONDS {
        let millis = ((skew + half_trip) * 1000.0).ceil();
        let message = format!("differs from the server clock by at most {millis} ms");
        return Finding::ok("clock", message);
    }
    let side = if difference > 0.0 { "ahead of" } else { "behind" };
    let message = format!(
        "the server clock is {skew:.1} s {side} the relay's: `delivery_seconds`, ages, lag times \
         and their alerts are off by the same amount"
    );
    Finding::warning("clock", message)
        .fix("`timedatectl set-ntp true` on both machines (`chronyc tracking` shows the offset)")
}

#[cfg(test)]
mod tests {
    use pgoutbox_report::finding::Level;

    use super::*;

    /// Asserts the severity of the finding for one reading, and returns its message.
    #[track_caller]
    fn assert_severity(before: f64, server_time: f64, after: f64, severity: Level) -> String {
        let finding = skew_finding([before, server_time, after]);
        assert_eq!(finding.severity, severity);
        finding.message
    }

    #[test]
    fn a_small_skew_or_a_slow_response_gets_no_warning() {
        // The server's time is exactly midway between the two local times.
        assert_severity(100.0, 100.1, 100.2, Level::Ok);
        // The server seems 2.4 s ahead of the midpoint, but a round trip of 5 s leaves an
        // uncertainty of 2.5 s.
        assert_severity(100.0, 104.9, 105.0, Level::Ok);
        // The skew is exactly 0.9 s, which is below the limit.
        assert_severity(100.0, 100.9, 100.0, Level::Ok);
    }

    #[test]
    fn a_skew_beyond_the_round_trip_gets_a_warning() {
        // The midpoint of the local times is 100.1, which is 4.9 s before the server's time.
        let ahead = assert_severity(100.0, 105.0, 100.2, Level::Warning);
        assert!(ahead.starts_with("the server clock is 4.9 s ahead of"), "{ahead}");
        let behind = assert_severity(100.0, 97.0, 100.0, Level::Warning);
        assert!(behind.starts_with("the server clock is 3.0 s behind"), "{behind}");
    }
}
