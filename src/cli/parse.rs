//! Parses the process's arguments with clap, and adds what clap cannot declare: rules that span a
//! command and its subcommand, and suggestions by meaning instead of by spelling.
//!
//! `-c FILE` may stand before a command or a subcommand. If it is given at several levels, the last
//! one applies.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, value_parser};

use super::config::ConfigCommand;
use super::{Cli, Command, help};

/// The ID of `-c`, which is the name of its field in [`ConfigArgs`](super::ConfigArgs).
const CONFIG_OPTION: &str = "config";

/// The ID of `--name`.
const NAME_OPTION: &str = "name";

/// Words that other programs use, each with the command that has the same meaning here.
const SYNONYMS: [(&str, &str); 3] =
    [("replay", "resend"), ("start", "run"), ("validate", "config validate")];

/// How the options of `resend` that redirect events begin, as in `--to-topic`.
const REDIRECT_PREFIX: &str = "--to-";

/// Parses `words`, of which the first is the program's name.
pub(super) fn command_line(words: &[OsString]) -> Result<Cli, clap::Error> {
    let mut program = help::with_grouped_commands(Cli::command());
    let matches = program
        .try_get_matches_from_mut(words)
        .map_err(|error| suggest_synonym(error, words))
        .map_err(suggest_filter_instead_of_redirect)?;
    let cli = Cli::from_arg_matches(&matches)?;

    // clap checks a command's conflicts before it hands down a `-c` that precedes the command.
    if is_typed(&matches, CONFIG_OPTION)
        && let Some(command) = name_if_without_config(&cli.command)
    {
        let message = format!("the argument '--config <FILE>' cannot be used with '{command}'");
        return Err(program.error(ErrorKind::ArgumentConflict, message));
    }
    // Somebody may expect `--name` to name the relay that such a command generates.
    if let Some((_, command_matches)) = matches.subcommand()
        && matches!(command_matches.try_contains_id(NAME_OPTION), Ok(true))
        && let Some(command) = name_if_without_config(&cli.command)
    {
        let message = format!("the argument '--name <NAME>' cannot be used with '{command}'");
        return Err(program.error(ErrorKind::ArgumentConflict, message));
    }
    if let Some((name, command_matches)) = matches.subcommand()
        && let Some(command) = program.find_subcommand_mut(name)
    {
        reject_options_before_subcommand(command, command_matches)?;
    }
    Ok(cli)
}

/// Defines the `-c` that precedes a command. clap hands its value to the command's own `-c`. It is
/// hidden, because it would otherwise appear in the help of commands that read no configuration.
pub(super) fn leading_config_option() -> Arg {
    Arg::new(CONFIG_OPTION)
        .short('c')
        .long("config")
        .value_name("FILE")
        .value_parser(value_parser!(PathBuf))
        .global(true)
        .hide(true)
}

/// Replaces clap's suggestion, which goes by spelling, if the unknown command is in [`SYNONYMS`].
fn suggest_synonym(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    // The error does not say at which level a word is unknown. This parser accepts any word as the
    // command, but still fails for `parked replay`.
    let lenient_parser = Cli::command().allow_external_subcommands(true);
    if error.kind() == ErrorKind::InvalidSubcommand
        && let Ok(matches) = lenient_parser.try_get_matches_from(words)
        && let Some(typed) = matches.subcommand_name()
        && let Some((_, command)) = SYNONYMS.into_iter().find(|(synonym, _)| *synonym == typed)
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(command.to_owned()));
    }
    error
}

/// Replaces clap's suggestion of a redirect, as of `--to-topic` for `resend --topic`. The user
/// probably wants a filter, and a redirect cannot be undone.
fn suggest_filter_instead_of_redirect(mut error: clap::Error) -> clap::Error {
    let is_redirect = |kind| match error.get(kind) {
        Some(ContextValue::String(option)) => option.starts_with(REDIRECT_PREFIX),
        _ => false,
    };
    if is_redirect(ContextKind::SuggestedArg) && !is_redirect(ContextKind::InvalidArg) {
        error.remove(ContextKind::SuggestedArg);
        // The usage line has the suggested option too.
        error.remove(ContextKind::Usage);
        let tip = "events cannot be selected by destination; use '--aggregate-type', '--type' or \
                   '--key', and add '--dry-run' to see where they go";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Returns how the user writes `command`, if it reads no configuration file.
fn name_if_without_config(command: &Command) -> Option<&'static str> {
    match command {
        Command::Run(arguments) if arguments.is_trial() => Some("run --url"),
        Command::Init(arguments) if arguments.example => Some("init --example"),
        Command::Config(ConfigCommand::Schema) => Some("config schema"),
        Command::Import(_) => Some("import"),
        _ => None,
    }
}

/// Fails if an option other than `-c` stands between `command` and its subcommand. It would belong
/// to the default listing, so `parked --key a skip --all` would skip the events of every key.
/// clap's `args_conflicts_with_subcommands` would refuse `-c` too.
fn reject_options_before_subcommand(
    command: &mut clap::Command,
    matches: &ArgMatches,
) -> Result<(), clap::Error> {
    let Some(subcommand) = matches.subcommand_name() else { return Ok(()) };
    let misplaced = command.get_arguments().find(|option| {
        option.get_id() != CONFIG_OPTION && is_typed(matches, option.get_id().as_str())
    });
    let Some(option) = misplaced else { return Ok(()) };
    let message = format!("the argument '{option}' cannot be used before '{subcommand}'");
    Err(command.error(ErrorKind::ArgumentConflict, message))
}

/// Returns whether the option is on the command line, and not from a variable or a default.
fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}
