//! Removes actions and settings from a failing history for as long as the same check fails (delta debugging).

use crate::actions::History;
use crate::checks::Violation;
use crate::world;

pub fn shrink(
    History { settings, actions }: History,
    violation: Violation,
) -> (History, Violation) {
    let fails = |settings: &[_], actions: &[_]| {
        world::run(&History { settings: settings.to_vec(), actions: actions.to_vec() }).err()
    };
    let (actions, violation) = shrink_list(actions, violation, |it| fails(&settings, it));
    let (settings, violation) = shrink_list(settings, violation, |it| fails(it, &actions));
    let (actions, violation) = shrink_list(actions, violation, |it| fails(&settings, it));
    (History { settings, actions }, violation)
}

pub fn shrink_list<T: Clone>(
    mut list: Vec<T>,
    mut violation: Violation,
    fails: impl Fn(&[T]) -> Option<Violation>,
) -> (Vec<T>, Violation) {
    let mut chunk = 16;
    loop {
        let length = list.len();
        for end in (1..=length).rev().step_by(chunk) {
            let mut candidate = list.clone();
            candidate.drain(end.saturating_sub(chunk)..end);
            if let Some(found) = fails(&candidate).filter(|it| it.check == violation.check) {
                list = candidate;
                violation = found;
            }
        }
        if chunk == 1 && list.len() == length {
            return (list, violation);
        }
        chunk = chunk.div_ceil(2);
    }
}
