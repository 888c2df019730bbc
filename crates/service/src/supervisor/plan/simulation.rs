//! Checks the plan's invariants against seeded random histories of edits, renames, swaps, reloads
//! and crashes. The simulated processes keep their own records, apart from the plan's.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::tests::{parse, revision};
use super::*;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// A text starts with its stream, or with `!` if it is invalid.
const TEXT_PREFIXES: [char; 6] = ['v', 'w', 'x', 'y', 'z', '!'];

const SEEDS: u64 = 300;
const STEPS: u32 = 300;

/// The texts of a directory's files, by name.
type Texts = BTreeMap<String, String>;

struct Process {
    text: String,
    /// The text of the scan for which it was asked to reload.
    reload: Option<String>,
    is_stopping: bool,
    /// Whether it has applied a text from the disk that the plan had not admitted.
    has_strayed: bool,
}

struct World {
    seed: u64,
    rng: SmallRng,
    now: Instant,
    plan: FleetPlan<()>,
    watches: bool,
    /// Whether children may reload a text that is newer than the latest scan.
    has_races: bool,
    disk: Texts,
    edits: u32,
    is_reload_requested: bool,
    /// What the scan in progress has read.
    reading: Option<Texts>,
    previous_scan: Texts,
    applied_scan: Texts,
    /// Each name and text that a reload has covered.
    approved: BTreeSet<(String, String)>,
    processes: BTreeMap<String, Process>,
    questions: Vec<String>,
}

fn stream_of(text: &str) -> Option<char> {
    text.chars().next()
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let now = Instant::now();
        let watches = rng.random_bool(0.3);
        let has_races = rng.random_bool(0.3);
        Self {
            seed,
            rng,
            now,
            plan: FleetPlan::new(now, RelayFiles::new(), watches),
            watches,
            has_races,
            disk: Texts::new(),
            edits: 0,
            is_reload_requested: false,
            reading: None,
            previous_scan: Texts::new(),
            applied_scan: Texts::new(),
            approved: BTreeSet::new(),
            processes: BTreeMap::new(),
            questions: Vec::new(),
        }
    }

    fn any_name(&mut self) -> String {
        NAMES[self.rng.random_range(0..NAMES.len())].to_owned()
    }

    fn do_anything(&mut self) {
        let name = self.any_name();
        match self.rng.random_range(0..20) {
            0..=2 => {
                let prefix = TEXT_PREFIXES[self.rng.random_range(0..TEXT_PREFIXES.len())];
                self.write(name, prefix);
            }
            3 => {
                self.disk.remove(&name);
            }
            4 | 5 => self.swap_or_rename(name),
            6..=8 => self.request_reload(),
            9..=12 => self.finish_scan(),
            13 | 14 => self.finish_reload(&name),
            15 | 16 => self.exit(&name),
            17 => self.plan.child_listens(&name),
            18 => {
                let has_state = [None, Some(false), Some(true)][self.rng.random_range(0..3_usize)];
                self.answer_questions(has_state);
            }
            _ => {
                self.plan.request_stop(&name);
            }
        }
    }

    fn write(&mut self, name: String, prefix: char) {
        self.edits += 1;
        self.disk.insert(name, format!("{prefix}{}", self.edits));
    }

    /// Exchanges the texts of two names, which is a rename if one of them has no file.
    fn swap_or_rename(&mut self, name: String) {
        let other = self.any_name();
        let (text, other_text) = (self.disk.remove(&name), self.disk.remove(&other));
        self.disk.extend(text.map(|text| (other, text)));
        self.disk.extend(other_text.map(|text| (name, text)));
    }

    fn request_reload(&mut self) {
        self.is_reload_requested = true;
        self.plan.request_reload();
    }

    fn finish_scan(&mut self) {
        let Some(texts) = self.reading.take() else { return };
        let files = texts.iter().map(|(name, text)| (name.clone(), parse(text)));
        let was_requested = self.is_reload_requested;
        let is_applied = self.plan.scanned(self.now, Ok(files.collect()));
        if is_applied {
            let is_confirmed = self.watches && texts == self.previous_scan;
            assert!(was_requested || is_confirmed, "seed {}: applied without a reload", self.seed);
            self.is_reload_requested = false;
            self.approved.extend(texts.clone());
            self.applied_scan.clone_from(&texts);
        }
        self.previous_scan = texts;
    }

    fn finish_reload(&mut self, name: &str) {
        let Some(process) = self.processes.get_mut(name) else { return };
        let admitted = process.reload.take();
        // In a race, the child reads a newer file, or an operator has asked it directly.
        let is_race = self.has_races && self.rng.random_bool(0.5);
        if !is_race && admitted.is_none() {
            return;
        }
        let text = if is_race { self.disk.get(name).cloned() } else { admitted };
        let passes_checks = self.rng.random_bool(0.8);
        let Some(text) = text.filter(|text| passes_checks && parse(text).is_ok()) else {
            self.plan.child_refused_reload(name);
            return;
        };
        process.has_strayed |= is_race;
        process.text.clone_from(&text);
        self.plan.child_reloaded(name, revision(&text));
        self.approved.insert((name.to_owned(), text));
    }

    fn exit(&mut self, name: &str) {
        if self.processes.remove(name).is_some() {
            self.plan.child_exited(self.now, name);
        }
    }

    fn answer_questions(&mut self, has_state: Option<bool>) {
        let names = mem::take(&mut self.questions);
        self.plan.state_checked(names.into_iter().map(|name| (name, has_state)).collect());
    }

    /// Lets some time pass, carries out the plan's actions, and checks the invariants.
    fn advance(&mut self) {
        self.now += Duration::from_millis(self.rng.random_range(0..2000));
        for action in self.plan.advance(self.now) {
            self.perform(action);
        }

        let seed = self.seed;
        let wakeup = self.plan.next_wakeup().unwrap();
        assert!(wakeup > self.now, "seed {seed}: the driver would never sleep");
        // A child that has taken a stream on its own must already have been told to stop.
        let mut streams = BTreeSet::new();
        for process in self.processes.values().filter(|it| !(it.has_strayed && it.is_stopping)) {
            assert!(streams.insert(stream_of(&process.text)), "seed {seed}: a stream is shared");
        }
    }

    fn perform(&mut self, action: FleetAction<()>) {
        let seed = self.seed;
        match action {
            FleetAction::Scan => {
                assert!(self.reading.replace(self.disk.clone()).is_none(), "seed {seed}");
            }
            FleetAction::Start { name, revision } => {
                let text = revision.digest;
                let is_approved = self.approved.contains(&(name.clone(), text.clone()));
                assert!(is_approved, "seed {seed}: started with a text that no reload has read");
                let is_taken =
                    self.processes.values().any(|it| stream_of(&it.text) == stream_of(&text));
                assert!(!is_taken, "seed {seed}: started on a stream that is in use");
                let process =
                    Process { text, reload: None, is_stopping: false, has_strayed: false };
                let predecessor = self.processes.insert(name, process);
                assert!(predecessor.is_none(), "seed {seed}: a file has two children");
            }
            FleetAction::Reload { name } => {
                let text = self.applied_scan[&name].clone();
                assert!(parse(&text).is_ok(), "seed {seed}: reloaded a refused file");
                self.processes.get_mut(&name).unwrap().reload = Some(text);
            }
            FleetAction::Stop { name } => self.processes.get_mut(&name).unwrap().is_stopping = true,
            FleetAction::CheckState { relays } => {
                self.questions.extend(relays.into_iter().map(|(name, ())| name));
            }
            _ => {}
        }
    }

    /// Gives each file a stream of its own, reloads, and lets everything succeed from then on.
    fn recover(&mut self) {
        let offset = self.rng.random_range(0..NAMES.len());
        for (index, name) in NAMES.into_iter().enumerate() {
            self.write(name.to_owned(), TEXT_PREFIXES[(index + offset) % NAMES.len()]);
        }
        for round in 0..40 {
            // A race that is still in progress can get a file of the first reload refused.
            if round == 0 || round == 20 {
                self.request_reload();
            }
            self.advance();
            self.finish_scan();
            self.answer_questions(Some(true));
            for name in NAMES {
                let Some(process) = self.processes.get_mut(name) else { continue };
                if process.is_stopping {
                    self.exit(name);
                } else if let Some(text) = process.reload.take() {
                    self.plan.child_reloaded(name, revision(&text));
                    process.text = text;
                } else {
                    self.plan.child_listens(name);
                }
            }
        }
    }
}

#[test]
fn every_history_keeps_the_invariants_and_ends_with_the_files_running() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.do_anything();
            world.advance();
        }

        world.recover();
        let running = world.processes.iter().map(|(name, it)| (name.clone(), it.text.clone()));
        assert_eq!(Texts::from_iter(running), world.disk, "seed {seed}");
        assert_eq!(world.plan.scan().settled, world.plan.scan().started, "seed {seed}");
    }
}
