//! Decides which files of a scan may be applied, so that no two members reserve the same stream.
//!
//! If several files name one stream, the member that already has it keeps it. If none has it, all
//! are refused, because the wrong one would consume the other's events.

use std::collections::BTreeMap;

use pgoutbox_config::StreamKey;
use pgoutbox_primitives::failure::Failure;

use super::member::{FileRefusal, PlannedMember, Revision};
use super::scans::RelayFiles;

pub(super) struct AdmittedFile<T> {
    pub(super) revision: Revision<T>,
    /// Whether another file takes over one of this member's streams. Its child must then be
    /// replaced, because a reload may be refused, and in a swap each would wait for the other.
    pub(super) must_yield: bool,
}

/// A refusal comes with its failure, for the log.
pub(super) type FileVerdict<T> = Result<AdmittedFile<T>, (FileRefusal, Failure)>;

/// Judges each of the `files`. The `members` whose files are gone must already have been removed.
pub(super) fn decide<T: Clone>(
    members: &BTreeMap<String, PlannedMember<T>>,
    files: RelayFiles<T>,
) -> BTreeMap<String, FileVerdict<T>> {
    let mut owners = BTreeMap::new();
    for (name, member) in members {
        owners.extend(member.reserved().map(|stream| (stream, name)));
    }
    let mut candidates = BTreeMap::<&StreamKey, Vec<&String>>::new();
    for (name, file) in &files {
        if let Ok(Revision { stream: Some(stream), .. }) = file {
            candidates.entry(stream).or_default().push(name);
        }
    }

    // This maps the name of each file that has lost its stream to the name of its rival.
    let mut rivals = BTreeMap::<String, String>::new();
    for (stream, names) in &candidates {
        let owner = owners.get(stream).copied();
        for name in names.iter().copied().filter(|name| owner != Some(*name)) {
            if let Some(rival) = names.iter().copied().find(|other| *other != name) {
                rivals.insert(name.clone(), rival.clone());
            }
        }
    }

    // A member whose file is refused keeps its streams. That refuses the files which wanted to take
    // them over, whose members then keep their streams too.
    let invalid = files.iter().filter(|(_, file)| file.is_err()).map(|(name, _)| name);
    let mut keepers: Vec<String> = invalid.chain(rivals.keys()).cloned().collect();
    while let Some(keeper) = keepers.pop() {
        let streams = members.get(&keeper).into_iter().flat_map(PlannedMember::reserved);
        for name in streams.filter_map(|stream| candidates.get(stream)).flatten().copied() {
            if *name != keeper && !rivals.contains_key(name) {
                rivals.insert(name.clone(), keeper.clone());
                keepers.push(name.clone());
            }
        }
    }

    let mut yielders = Vec::new();
    for (stream, owner) in &owners {
        let mut names = candidates.get(stream).into_iter().flatten().copied();
        if names.any(|name| name != *owner && !rivals.contains_key(name)) {
            yielders.push((*owner).clone());
        }
    }

    let verdicts = files.into_iter().map(|(name, file)| {
        let verdict = match (file, rivals.get(&name)) {
            (Err(failure), _) => Err((FileRefusal::Invalid, failure)),
            (Ok(_), Some(rival)) => Err(conflict(&name, rival)),
            (Ok(revision), None) => {
                Ok(AdmittedFile { revision, must_yield: yielders.contains(&name) })
            }
        };
        (name, verdict)
    });
    verdicts.collect()
}

/// Refuses the file of `name`, which wants the stream of `rival`.
pub(super) fn conflict(name: &str, rival: &str) -> (FileRefusal, Failure) {
    let message = format!("the relays `{name}` and `{rival}` have the same slot or consumer group");
    let failure = Failure::configuration(message).fix("give each relay its own `slot` or `group`");
    (FileRefusal::Conflict { rival: rival.to_owned() }, failure)
}
