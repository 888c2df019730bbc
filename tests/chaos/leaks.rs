//! Checks that no payload reaches a log, an alert, a span or the status during a
//! chaos walk. Every payload contains a marker, for which the check searches. The action
//! [`quote_rows`] tries to provoke a leak.

use std::fs;

use crate::Result;
use crate::actions::scheduling::SCHEDULE_TABLE;
use crate::common::blocking::pause_ms;
use crate::ledger::{Kind, PAYLOAD_MARKER};
use crate::walk::Walk;

const REPORTING_ENDPOINTS: [&str; 4] = ["/status", "/alerts", "/readyz?verbose", "/metrics"];

/// The SQLSTATEs that the trigger in [`quote_rows`] raises. A trigger can put row data into an
/// error with any code, so the relay must not trust a message because of its code.
/// These are `raise_exception`, `check_violation`, `insufficient_privilege`, `lock_not_available`
/// and `serialization_failure`.
const SQLSTATES: [&str; 5] = ["P0001", "23514", "42501", "55P03", "40001"];

impl Walk<'_> {
    pub fn check_leaks(&mut self) -> Result {
        let mut outputs = Vec::new();
        for instance in self.relays.iter().flat_map(|it| &it.instances) {
            for path in REPORTING_ENDPOINTS {
                if let Some(body) = instance.http_get(path) {
                    outputs.push((path.to_owned(), body.into_bytes()));
                }
            }
        }
        for path in fs::read_dir(&self.log_dir)?.flatten().map(|it| it.path()) {
            // Check only the logs of `pgoutbox run`, and not those of PostgreSQL or of other
            // commands.
            if path.to_string_lossy().ends_with("-run.log") {
                outputs.push((path.display().to_string(), fs::read(path)?));
            }
        }
        let spans = std::mem::take(&mut *self.span_collector.requests.lock());
        self.totals.add("walks", "span exports", spans.len());
        outputs.extend(spans.iter().map(|it| ("a span".to_owned(), it.body().to_vec())));

        for (name, output) in outputs {
            if let Some(line) =
                String::from_utf8_lossy(&output).lines().find(|it| it.contains(PAYLOAD_MARKER))
            {
                return Err(format!("leaked: a payload is in {name}: {line}").into());
            }
        }
        Ok(())
    }
}

/// Makes PostgreSQL include row contents in its errors. For two seconds, a constraint or a trigger
/// rejects the relay's writes to the first table: moves of scheduled events, marks and deletions.
/// Returns whether the action was possible.
pub fn quote_rows(walk: &mut Walk, _relay_index: usize) -> Result<bool> {
    walk.end_all_faults()?;
    let name = walk.tables[0].name.clone();
    let sqlstate = walk.pick(&SQLSTATES).unwrap_or_default();

    // Each pair is the SQL that adds the fault and the SQL that removes it. The constraint's cast
    // fails, quoting the payload.
    let constraint = (
        format!(
            "ALTER TABLE {name} ADD CONSTRAINT quoting CHECK (CASE current_user WHEN 'relay' THEN payload::int > 0 END) NOT VALID"
        ),
        format!("ALTER TABLE {name} DROP CONSTRAINT quoting"),
    );
    let trigger = (
        format!(
            "CREATE FUNCTION quoting() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE WARNING '% %', OLD, NEW; \
             RAISE '% %', OLD, NEW USING ERRCODE = '{sqlstate}', DETAIL = concat(OLD, NEW), HINT = concat(OLD, NEW); END$$; \
             CREATE TRIGGER quoting BEFORE INSERT OR UPDATE OR DELETE ON {name} FOR EACH ROW \
             WHEN (current_user = 'relay') EXECUTE FUNCTION quoting()"
        ),
        "DROP FUNCTION quoting CASCADE".to_owned(),
    );
    let (add, remove) = walk.pick(&[&constraint, &trigger]).ok_or("no choice")?;
    if !walk.execute_unless_locked(add)? {
        return Ok(false);
    }

    let first_table = Some(0);
    let event_count = 2;
    walk.write_to(first_table, Kind::Plain, event_count)?;
    // Like every action, `schedule` takes a relay's index, but it does not use it.
    let ignored_relay = 0;
    super::actions::scheduling::schedule(walk, ignored_relay)?;
    walk.make_scheduled_events_due()?;
    for _ in 0..4 {
        pause_ms(500);
        walk.check_leaks()?;
    }

    // Remove the fault. Then clear the error of the scheduled rows that have no retry time, so that
    // the relays try to move them again. `execute_unless_locked` returns false after a lock
    // timeout, so each statement is repeated until it succeeds.
    while !walk.execute_unless_locked(remove)? {}
    let clear_errors =
        format!("UPDATE {SCHEDULE_TABLE} SET error = NULL WHERE schedule_retry_at IS NULL");
    while !walk.execute_unless_locked(&clear_errors)? {}
    Ok(true)
}
