//! Finds the configurations of Debezium connectors in Markdown files and in the `.http` files of
//! REST clients, for `pgoutbox import`.

use super::{FileContents, line_after};
use crate::config::ConfigError;

const FENCE: &str = "```";

pub(super) fn is_markdown(text: &str) -> bool {
    text.lines().any(|line| line.starts_with(FENCE))
}

/// Reads each code block.
pub(super) fn read_markdown(
    contents: &mut FileContents,
    text: &str,
    line: u32,
) -> Result<(), ConfigError> {
    // Within a code block, this holds the number of its first line and its text so far.
    let mut open_block: Option<(u32, String)> = None;
    for (number, text) in (line..).zip(text.split_inclusive('\n')) {
        if !text.trim_start().starts_with(FENCE) {
            if let Some((_, block)) = &mut open_block {
                block.push_str(text);
            }
        } else if let Some((line, block)) = open_block.take() {
            contents.read_embedded(&block, line)?;
        } else {
            open_block = Some((number.saturating_add(1), String::new()));
        }
    }
    Ok(())
}

pub(super) fn is_http(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("POST ") || line.starts_with("PUT "))
}

/// Reads the body of each request. `###` separates requests.
pub(super) fn read_http(
    contents: &mut FileContents,
    text: &str,
    mut line: u32,
) -> Result<(), ConfigError> {
    for request in text.split("\n###") {
        if let Some(start) = request.find("\n{") {
            let (head, body) = request.split_at(start);
            // A response handler script, which begins with `>`, can follow the body.
            let body = body.split("\n>").next().unwrap_or(body);
            contents.read_embedded(body, line_after(head, line))?;
        }
        // The next request begins one line after this one ends, because `split` has removed the
        // line break before `###`.
        line = line_after(request, line).saturating_add(1);
    }
    Ok(())
}
