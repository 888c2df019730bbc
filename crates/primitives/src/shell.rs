//! Builds the shell commands that are printed for an operator to paste.
//!
//! Their arguments can come from outbox rows, so a command is always built from a list of words,
//! never by formatting.

use std::borrow::Cow;

use super::terminal::is_unprintable;

/// Joins `words` into a POSIX shell command line in which each of them is exactly one argument.
///
/// The result contains no backtick, so a message can delimit it with backticks.
pub fn command<W: AsRef<str>>(words: impl IntoIterator<Item = W>) -> String {
    let quoted: Vec<String> = words.into_iter().map(|word| quote(word.as_ref()).into()).collect();
    quoted.join(" ")
}

/// Returns `text` as it is, or quoted as one argument if a reader could otherwise mistake it for
/// another text. That is so if it is empty, has invisible characters other than single spaces
/// between words, or begins like a quoted text.
pub fn quote_if_unclear(text: &str) -> Cow<'_, str> {
    let is_invisible = |c: char| c.is_whitespace() || is_unprintable(c);
    let is_unclear = |word: &str| word.is_empty() || word.contains(is_invisible);
    if text.starts_with(['\'', '"']) || text.split(' ').any(is_unclear) {
        quote(text)
    } else {
        Cow::Borrowed(text)
    }
}

/// Quotes `word` in the simplest safe way: not at all, in single quotes, or as `"$(printf '…')"`
/// with octal escapes.
fn quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/@%=,+".contains(c);
    // zsh expands a leading `=`.
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }

    if !word.contains(|c: char| matches!(c, '`' | '\'') || is_unprintable(c)) {
        return Cow::Owned(format!("'{word}'"));
    }

    // A terminal interprets control characters even inside quotes, so `printf` has to produce them.
    // It also produces single quotes, because the usual `'\''` is unsafe: a JSON log doubles
    // the backslash, and a command that is copied from the log would then execute the rest of
    // the word.
    //
    // Command substitution strips trailing newlines, so those are appended in single quotes.
    let (body, newlines) = word.split_at(word.trim_end_matches('\n').len());
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b" _.:/@=,+".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("\\{byte:03o}")
        }
    };
    let format: String = body.bytes().map(escape).collect();
    let tail = if newlines.is_empty() { String::new() } else { format!("'{newlines}'") };
    Cow::Owned(format!("\"$(printf '{format}')\"{tail}"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;
    use crate::special_text;

    #[test]
    fn only_a_text_that_could_be_mistaken_is_quoted() {
        for clear in ["a b", r"CORP\alice", "O'Brien", "Müller/7"] {
            assert_eq!(quote_if_unclear(clear), clear);
        }
        let quoted = ["", "a  b", " a b ", "a\tb"].map(quote_if_unclear);
        assert_eq!(quoted, ["''", "'a  b'", "' a b '", r#""$(printf 'a\011b')""#]);
    }

    #[test]
    fn only_words_that_need_it_are_quoted() {
        // `\047` is the octal escape of a single quote.
        assert_eq!(
            command(["ls", "--width=3", "a b", "", "it's"]),
            r#"ls --width=3 'a b' '' "$(printf 'it\047s')""#
        );
    }

    proptest! {
        #![proptest_config(special_text::fixed_seed_config(64))]

        #[test]
        fn a_command_copied_from_a_json_log_runs_nothing(start in special_text::text()) {
            // Both words write to standard error if the shell executes any part of them.
            let line = command([&format!("{start}'$(echo ran >&2)'"), "; echo ran >&2 #"]);
            let logged = serde_json::to_string(&line).unwrap();
            // Pass the logged text, without its enclosing JSON quotes, to the shell's no-op command `:`.
            let script = format!(": {}", &logged[1..logged.len() - 1]);
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            prop_assert!(output.status.success() && output.stderr.is_empty(), "{script}");
        }

        #[test]
        fn a_shell_receives_each_word_unchanged(words in prop::collection::vec(special_text::text(), 1..6)) {
            let line = command(&words);
            prop_assert!(!line.contains(|c| c == '`' || (c != '\n' && is_unprintable(c))), "{line}");
            let expected: String = words.iter().map(|word| format!("{word}\0")).collect();
            for shell in ["sh", "bash"] {
                let script = format!(r"printf '%s\0' {line}");
                let output = Command::new(shell).args(["-c", &script]).output().unwrap();
                prop_assert_eq!(&String::from_utf8_lossy(&output.stdout), &expected, "{}", line);
            }
        }
    }
}
