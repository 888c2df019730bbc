//! Removes actions and settings from a failing history for as long as the same check fails (delta debugging).

use crate::actions::History;
use crate::checks::Violation;
use crate::world;

pub fn shrink(mut history: History, mut violation: Violation) -> (History, Violation) {
    let mut chunk = 16;
    loop {
        let has_shrunk = remove_chunks(&mut history, &mut violation, chunk, |it| &mut it.actions)
            | remove_chunks(&mut history, &mut violation, 1, |it| &mut it.settings);
        if chunk == 1 && !has_shrunk {
            return (history, violation);
        }
        chunk = chunk.div_ceil(2);
    }
}

fn remove_chunks<T>(
    history: &mut History,
    violation: &mut Violation,
    chunk: usize,
    list: fn(&mut History) -> &mut Vec<T>,
) -> bool {
    let length = list(history).len();
    for end in (1..=length).rev().step_by(chunk) {
        let mut candidate = history.clone();
        list(&mut candidate).drain(end.saturating_sub(chunk)..end);
        if let Err(found) = world::run(&candidate)
            && found.check == violation.check
        {
            (*history, *violation) = (candidate, found);
        }
    }
    list(history).len() < length
}
