//! Commands that print a secret: a password or token that lives for a short time only.

use super::field::{Field, Yaml};
use super::{ConfigError, Secret};

const SHELLS: [&str; 5] = ["sh", "ash", "bash", "dash", "zsh"];

/// A program and its arguments, which may hold secrets themselves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretCommand {
    pub program: String,
    pub arguments: Vec<Secret>,
}

/// A list is run as it is, and a text by the shell.
pub(super) fn command(field: &Field<'_>) -> Result<SecretCommand, ConfigError> {
    let Yaml::List(words) = &field.yaml else {
        let line = field.hidden().filled_text()?;
        // The shell expands `$NAME` itself.
        field.expander.mistakes.forget(field.location);
        let arguments = vec![Secret::new("-c"), Secret::new(line)];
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
        word.scalar().is_ok_and(|name| SHELLS.contains(&name.rsplit('/').next().unwrap_or(name)))
    };
    for argument in words.iter().skip_while(|word| !is_shell(word)) {
        field.expander.mistakes.forget(argument.location);
    }
    Ok(SecretCommand { program: program.filled_text()?, arguments: secrets })
}
