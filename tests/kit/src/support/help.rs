//! Reads the output of `--help`.

/// Returns the subcommands that `help` lists under `Commands:`, or under a group's heading such as
/// `Setup commands:`.
pub fn commands_in_help(help: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_in_commands = false;
    for line in help.lines() {
        match line.strip_prefix("  ") {
            Some(entry) if is_in_commands => names.extend(entry.split(' ').next()),
            Some(_) => {}
            None => {
                is_in_commands =
                    matches!(line.split_once(' '), Some((_, "commands:"))) || line == "Commands:";
            }
        }
    }
    // A continuation line is indented further, and so yields an empty name.
    names.retain(|name| !name.is_empty());
    names
}
