//! The server's clock beside the relay's: ages are differences of the two.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::postgres::preflight::Context;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

const NOW: &str = "SELECT extract(epoch FROM clock_timestamp())::float8";

/// Seconds by which clocks may differ.
const TOLERATED: f64 = 1.0;

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut readings = Vec::new();
    for _ in 0..3 {
        let before = now();
        let row = context.session.query_one("reading the server's clock", NOW, &[]).await?;
        readings.push([before, row.get(0), now()]);
    }
    // The quickest answer says most.
    let trip = |[before, _, after]: &[f64; 3]| after - before;
    let quickest = readings.into_iter().min_by(|one, other| trip(one).total_cmp(&trip(other)));
    Ok(quickest.map(judge).into_iter().collect())
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Compares our clock before and after the server read its own, in seconds: the difference is known
/// give or take half a round trip.
fn judge([before, theirs, after]: [f64; 3]) -> Finding {
    let difference = theirs - f64::midpoint(before, after);
    let off = difference.abs();
    let half_trip = (after - before).abs() / 2.0;
    if off - half_trip <= TOLERATED {
        let millis = ((off + half_trip) * 1000.0).ceil();
        let message = format!("differs from the server clock by at most {millis} ms");
        return Finding::ok("clock", message);
    }
    let side = if difference > 0.0 { "ahead of" } else { "behind" };
    let message = format!(
        "the server clock is {off:.1} s {side} the relay's: `delivery_seconds`, ages, lag times \
         and their alerts are off by the same amount"
    );
    Finding::warning("clock", message)
        .fix("`timedatectl set-ntp true` on both machines (`chronyc tracking` shows the offset)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::finding::Level;

    #[track_caller]
    fn check(before: f64, theirs: f64, after: f64, severity: Level) -> String {
        let finding = judge([before, theirs, after]);
        assert_eq!(finding.severity, severity);
        finding.message
    }

    #[test]
    fn a_slow_answer_is_no_difference() {
        check(100.0, 100.1, 100.2, Level::Ok);
        check(100.0, 104.9, 105.0, Level::Ok);
        check(100.0, 100.9, 100.0, Level::Ok);
    }

    #[test]
    fn a_difference_beyond_the_round_trip_is_told() {
        let ahead = check(100.0, 105.0, 100.2, Level::Warning);
        assert!(ahead.starts_with("the server clock is 4.9 s ahead of"), "{ahead}");
        let behind = check(100.0, 97.0, 100.0, Level::Warning);
        assert!(behind.starts_with("the server clock is 3.0 s behind"), "{behind}");
    }
}
