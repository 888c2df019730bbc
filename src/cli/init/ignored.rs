//! Warns about options that the chosen form of `init` ignores.
//!
//! Scripts may rely on these combinations being accepted, so they are not errors. Nor does clap's
//! `requires` reject them all, because clap does not demand a required option that conflicts with
//! one on the command line. For example, `--role` requires `--inbox`, but is accepted with
//! `--example`, which conflicts with `--inbox`.

use super::InitArgs;
use crate::cli::prompt;

/// Prints one warning that names all ignored options. If the command will then change a relay's
/// database, a user at a terminal gets a countdown in which to cancel it.
pub(super) fn warn_about_options(arguments: &InitArgs) {
    let InitArgs { setup, print, migration, example, inbox, .. } = arguments;
    // `--example` only prints a configuration, and `--inbox` only creates a consumer's
    // deduplication table. Every other form sets up a relay, or with `--print` and
    // `--migration` prints the SQL for that.
    let is_for_relay = !example && !inbox;
    let options = [
        // Each row has the option, whether it was given, and whether this form of the command uses
        // it. No form uses `--shard`.
        ("--shard", arguments.config.shard.is_some(), false),
        ("--role", arguments.role.is_some(), *inbox),
        ("--schedule-only", arguments.schedule_only, *migration),
        ("--partitioned", setup.partitioned, is_for_relay),
        ("--notify", setup.notify, is_for_relay),
        ("--share-publication", setup.share_publication, is_for_relay),
        ("--prune", setup.prune, is_for_relay),
        ("--existing", setup.existing.is_some(), is_for_relay),
        ("--existing-where", setup.existing_where.is_some(), is_for_relay),
    ];
    let ignored = options.iter().filter(|(_, is_given, is_used)| *is_given && !is_used);
    let names: Vec<String> = ignored.map(|(name, ..)| format!("`{name}`")).collect();
    if names.is_empty() {
        return;
    }

    let action = if *example {
        "only prints a configuration"
    } else if *inbox {
        "only sets up an inbox"
    } else {
        "sets up the whole relay, with all its shards, for the configured role"
    };
    let warning = format!("ignoring {}: this command {action}", names.join(", "));
    let changes_relay = is_for_relay && !print;
    let skips_countdown = setup.yes || !changes_relay;
    prompt::warn_and_count_down(&warning, skips_countdown);
}
