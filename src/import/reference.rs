//! References to secrets and variables: from those of Kafka's config providers and of Debezium Server to
//! `${env:…}` and `${file:…}`.

/// A value as our file may have it, and what has to be known about it.
#[derive(Debug)]
pub(super) struct Ours {
    pub(super) text: String,
    pub(super) notes: Vec<String>,
}

/// `value`, in which a reference that has no counterpart becomes `variable`.
pub(super) fn plain(value: &str, variable: &str) -> Ours {
    let (mut text, mut notes) = (String::new(), Vec::new());
    let mut rest = value;
    while let Some((before, reference, after)) = next(rest) {
        text.push_str(before);
        text.push_str(&ours(reference).unwrap_or_else(|| {
            notes.push(impossible(reference, variable));
            format!("${{env:{variable}}}")
        }));
        rest = after;
    }
    text.push_str(rest);
    Ours { text, notes }
}

/// The same for a secret, of which nothing that stands in the file goes over.
pub(super) fn secret(value: &str, variable: &str) -> Ours {
    let note = match next(value) {
        Some(("", reference, "")) => match ours(reference) {
            Some(text) if !text.contains(":-") => return Ours { text, notes: Vec::new() },
            Some(_) => in_the_file(variable),
            None => impossible(reference, variable),
        },
        _ => in_the_file(variable),
    };
    Ours { text: format!("${{env:{variable}}}"), notes: vec![note] }
}

/// What is before the first `${…}`, what is in it, and what comes after.
fn next(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("${")?;
    let (reference, after) = rest.split_once('}')?;
    Some((before, reference, after))
}

/// `NAME` and `NAME:default` are of Debezium Server, the others `provider:path:key` and `provider:key`. The
/// names of providers are the user's choice; these are the usual ones.
pub(super) fn ours(reference: &str) -> Option<String> {
    let is_variable = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let (first, rest) = reference.split_once(':').unwrap_or((reference, ""));
    match (first, rest.rsplit_once(':')) {
        (name, _) if name.chars().all(is_variable) => Some(match rest {
            "" => format!("${{env:{name}}}"),
            default => format!("${{env:{name}:-{default}}}"),
        }),
        (provider, _) if provider.ends_with("env") => {
            let name = rest.rsplit(':').next().unwrap_or_default();
            Some(format!("${{env:{name}}}"))
        }
        (provider, Some((folder, file))) if provider.starts_with("dir") => {
            Some(format!("${{file:{}/{file}}}", folder.trim_end_matches('/')))
        }
        _ => None,
    }
}

fn impossible(reference: &str, variable: &str) -> String {
    let why = match reference.starts_with("file:") {
        true => "refers to one entry in a file, but pgoutbox's `${file:PATH}` reads a whole file",
        false => "can be resolved only by Kafka Connect",
    };
    format!(
        "`${{{reference}}}` {why}: set `{variable}`, or use a file that contains only this value."
    )
}

fn in_the_file(variable: &str) -> String {
    format!("The connector's plain-text secret was not copied: set `{variable}`.")
}
