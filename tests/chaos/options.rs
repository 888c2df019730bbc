//! Reads the chaos test's options from the `CHAOS_*` environment variables.

use std::path::{PathBuf, absolute};
use std::time::Duration;

use crate::Result;
use crate::actions::{ACTIONS, Action};
use crate::database::Database;

pub struct Options {
    pub seeds: Vec<u64>,
    /// How many walks run concurrently.
    pub jobs: u64,
    pub actions_per_walk: u64,
    /// The text of `CHAOS_FAULTS`, for the command that repeats a failed walk.
    pub faults: String,
    pub enabled_actions: Vec<&'static Action>,
    /// The database settings of all walks. `None` lets each seed choose.
    pub database: Option<Database>,
    /// Whether each relay has a standby from its start. Otherwise only actions add one.
    pub starts_with_standby: bool,
    /// Whether all relays read the WAL, and all tables have only a UUID key and a creation time.
    pub has_uuid_tables: bool,
    /// The setting `prevent_duplicates` of the Kafka sinks. Without it, a walk should fail.
    pub prevents_duplicates: bool,
    /// The pgoutbox executable under test.
    pub binary: PathBuf,
    /// The previous release, to upgrade from and roll back to.
    pub old_binary: Option<PathBuf>,
    pub log_dir: PathBuf,
    /// How long a settle point waits without progress.
    pub timeout: Duration,
}

impl Options {
    pub fn from_env() -> Result<Self> {
        let seeds = required_env("CHAOS_SEED").or_else(|_| required_env("CHAOS_SEEDS"));
        let faults = env_or("CHAOS_FAULTS", "all");
        let old_binary = required_env("CHAOS_OLD_BIN").ok().map(absolute).transpose()?;
        let database = env_or("CHAOS_DATABASE", "random");
        let has_uuid_tables = match env_or("CHAOS_TABLES", "random").as_str() {
            "random" => false,
            "uuid" if old_binary.is_none() => true,
            _ => {
                return Err("CHAOS_TABLES must be `random`, or `uuid` without CHAOS_OLD_BIN".into());
            }
        };
        Ok(Self {
            seeds: parse_seeds(seeds.as_deref().unwrap_or("1-10"))?,
            jobs: positive_env_or("CHAOS_JOBS", "4")?,
            actions_per_walk: positive_env_or("CHAOS_ACTIONS", "100")?,
            enabled_actions: select_actions(&faults)?,
            faults,
            database: if database == "random" { None } else { Some(Database::parse(&database)?) },
            starts_with_standby: env_or("CHAOS_STANDBY", "0") != "0",
            has_uuid_tables,
            prevents_duplicates: env_or("CHAOS_PREVENT_DUPLICATES", "1") != "0",
            binary: absolute(env_or("CHAOS_BIN", env!("CARGO_BIN_EXE_pgoutbox")))?,
            old_binary,
            log_dir: absolute(env_or("CHAOS_LOGS", "target/chaos"))?,
            timeout: Duration::from_secs(positive_env_or("CHAOS_TIMEOUT", "60")?),
        })
    }

    /// Returns whether `CHAOS_FAULTS` selects the action with this name.
    pub fn is_enabled(&self, name: &str) -> bool {
        self.enabled_actions.iter().any(|action| action.name == name)
    }
}

/// Reads an environment variable. An empty one counts as not set.
pub fn required_env(name: &str) -> Result<String> {
    let value = std::env::var(name).ok().filter(|value| !value.is_empty());
    Ok(value.ok_or_else(|| format!("{name} is not set; run `make chaos`"))?)
}

fn env_or(name: &str, default: &str) -> String {
    required_env(name).unwrap_or_else(|_| default.to_owned())
}

fn positive_env_or(name: &str, default: &str) -> Result<u64> {
    let number = env_or(name, default).parse().ok().filter(|&number| number > 0);
    Ok(number.ok_or_else(|| format!("{name} must be a positive integer"))?)
}

fn parse_seeds(list: &str) -> Result<Vec<u64>> {
    let mut seeds = Vec::new();
    for item in list.split(',') {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        match (first.parse::<u64>(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last => seeds.extend(first..=last),
            _ => return Err(format!("`{item}` is not a seed or a range such as 1-8").into()),
        }
    }
    Ok(seeds)
}

/// Selects actions by a comma-separated list. Each item is an action's name, an [`Action::group`]
/// or `all`. An item that begins with `-` removes its actions.
fn select_actions(list: &str) -> Result<Vec<&'static Action>> {
    let mut selected: Vec<&Action> = Vec::new();
    for item in list.split(',') {
        let name = item.trim_start_matches('-');
        let matches = |action: &&Action| ["all", action.group, action.name].contains(&name);
        if !ACTIONS.iter().any(|action| matches(&action)) {
            return Err(format!(
                "CHAOS_FAULTS: unknown action `{name}`; see docs/internals/fault-testing.md"
            )
            .into());
        }

        // The item's actions are removed in either case, so that none is listed twice.
        selected.retain(|action| !matches(action));
        let is_exclusion = item.starts_with('-');
        if !is_exclusion {
            selected.extend(ACTIONS.iter().filter(matches));
        }
    }
    if selected.is_empty() { Err("CHAOS_FAULTS selects nothing".into()) } else { Ok(selected) }
}
