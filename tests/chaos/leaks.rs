//! No payload may reach a log, an alert, a span or an open endpoint.

use std::fs;

use crate::Result;
use crate::actions::scheduling::SCHEDULE;
use crate::common::blocking::pause;
use crate::ledger::{Kind, MARKER};
use crate::walk::Walk;

const OPEN_ENDPOINTS: [&str; 4] = ["/status", "/alerts", "/readyz?verbose", "/metrics"];

/// A trigger can raise any SQLSTATE, also one whose usual message is harmless.
const SQLSTATES: [&str; 5] = ["P0001", "23514", "42501", "55P03", "40001"];

impl Walk<'_> {
    pub fn check_leaks(&mut self) -> Result {
        let mut outputs = Vec::new();
        for instance in self.relays.iter().flat_map(|it| &it.instances) {
            let bodies = OPEN_ENDPOINTS.iter().filter_map(|path| Some((path, instance.get(path)?)));
            outputs.extend(bodies.map(|(path, body)| ((*path).to_owned(), body.into_bytes())));
        }
        for path in fs::read_dir(&self.logs)?.flatten().map(|it| it.path()) {
            if path.to_string_lossy().ends_with("-run.log") {
                outputs.push((path.display().to_string(), fs::read(path)?));
            }
        }
        let spans = std::mem::take(&mut *self.collector.requests.lock());
        self.totals.add("walks", "span exports", spans.len());
        outputs.extend(spans.iter().map(|it| ("a span".to_owned(), it.body().to_vec())));
        for (name, output) in outputs {
            if let Some(line) =
                String::from_utf8_lossy(&output).lines().find(|it| it.contains(MARKER))
            {
                return Err(format!("leaked: a payload is in {name}: {line}").into());
            }
        }
        Ok(())
    }
}

/// For two seconds, a constraint or a trigger rejects the relay's moves, marks and deletions with a message that quotes the row.
pub fn quote_rows(walk: &mut Walk, _: usize) -> Result<bool> {
    if !walk.has_schedule() {
        return Ok(false);
    }
    walk.end_all_faults()?;
    let name = walk.tables[0].name.clone();
    let sqlstate = walk.pick(&SQLSTATES).unwrap_or_default();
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
    if !walk.alter(add)? {
        return Ok(false);
    }
    walk.write_to(Some(0), Kind::Plain, 2)?;
    super::actions::scheduling::schedule(walk, 0)?;
    walk.release_scheduled()?;
    for _ in 0..4 {
        pause(500);
        walk.check_leaks()?;
    }
    while !walk.alter(remove)? {}
    while !walk
        .alter(&format!("UPDATE {SCHEDULE} SET error = NULL WHERE schedule_retry_at IS NULL"))?
    {
    }
    Ok(true)
}
