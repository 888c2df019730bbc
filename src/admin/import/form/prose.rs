//! Texts with a connector between other lines: Markdown, and the `.http` files of REST clients.

use super::{Contents, line_after};
use crate::config::ConfigError;

const FENCE: &str = "```";

pub(super) fn is_markdown(text: &str) -> bool {
    text.lines().any(|line| line.starts_with(FENCE))
}

/// Reads each code block.
pub(super) fn markdown(found: &mut Contents, text: &str, line: u32) -> Result<(), ConfigError> {
    let mut open: Option<(u32, String)> = None;
    for (number, text) in (line..).zip(text.split_inclusive('\n')) {
        if !text.trim_start().starts_with(FENCE) {
            open.iter_mut().for_each(|(_, block)| block.push_str(text));
        } else if let Some((line, block)) = open.take() {
            found.nested(&block, line)?;
        } else {
            open = Some((number.saturating_add(1), String::new()));
        }
    }
    Ok(())
}

pub(super) fn is_http(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("POST ") || line.starts_with("PUT "))
}

/// Reads the body of each request. `###` separates requests.
pub(super) fn http(found: &mut Contents, text: &str, mut line: u32) -> Result<(), ConfigError> {
    for request in text.split("\n###") {
        if let Some(start) = request.find("\n{") {
            let (head, body) = request.split_at(start);
            // A response handler can follow the body.
            found.nested(body.split("\n>").next().unwrap_or(body), line_after(head, line))?;
        }
        line = line_after(request, line).saturating_add(1);
    }
    Ok(())
}
