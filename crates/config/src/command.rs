//! Parses `password_command` and `token_command`. Each names a program that the relay runs to
//! obtain a short-lived password or token, which the program prints.
//!
//! This module withdraws the warning about an unbraced `$NAME` wherever a shell will expand the
//! variable.

use super::field::{Field, Yaml};
use super::{ConfigError, Secret};

const SHELLS: [&str; 5] = ["sh", "ash", "bash", "dash", "zsh"];

/// A program and its arguments, which may themselves be secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretCommand {
    pub program: String,
    pub arguments: Vec<Secret>,
}

/// Parses a command. A list is a program with its arguments, and a string is a script for `sh -c`.
pub(super) fn parse_secret_command(field: &Field<'_>) -> Result<SecretCommand, ConfigError> {
    let Yaml::List(words) = &field.yaml else {
        let script = field.treat_as_secret().non_empty_text()?;
        // The shell expands `$NAME` itself, so that is not a mistake here.
        field.context.mistakes.withdraw_warning(field.location);
        let arguments = vec![Secret::new("-c"), Secret::new(script)];
        return Ok(SecretCommand { program: "sh".to_owned(), arguments });
    };
    let Some((program, arguments)) = words.split_first() else {
        return Err(
            field.invalid("must name a program, as in `[gcloud, auth, print-access-token]`")
        );
    };
    let secrets = arguments.iter().map(Field::secret).collect::<Result<_, _>>()?;

    // A shell in the list, as in `[bash, -c, SCRIPT]`, expands `$NAME` in its arguments.
    let is_shell = |word: &Field<'_>| {
        let Ok(path) = word.unexpanded_text() else { return false };
        let file_name = path.rsplit('/').next().unwrap_or(path);
        SHELLS.contains(&file_name)
    };
    // The shell need not be the first word, as in `[timeout, 5, sh, -c, SCRIPT]`. The words before
    // it keep their warnings.
    for argument in words.iter().skip_while(|word| !is_shell(word)) {
        field.context.mistakes.withdraw_warning(argument.location);
    }
    Ok(SecretCommand { program: program.non_empty_text()?, arguments: secrets })
}
