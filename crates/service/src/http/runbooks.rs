//! Serves the runbooks to which the web UI links, and the pages of the manual to which they link.
//! They are compiled into the binary, so that the default `runbook_url`, which is a relative path,
//! works as a link on a host without internet access.

use pgoutbox_config::AlertRule;

/// Pairs the name of each page in `docs` with its text.
macro_rules! embed_pages {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../docs/", $name, ".md")))),*]
    };
}

/// The pages that are served besides the runbooks of the default rules.
const OTHER_PAGES: &[(&str, &str)] = embed_pages![
    "alerts",
    "audit",
    "cassandra",
    "cassandra-reference",
    "changing-columns",
    "cleaning",
    "clouds",
    "diagnostics",
    "edge-cases",
    "error-codes",
    "high-availability",
    "http",
    "large-transactions",
    "many-relays",
    "metrics",
    "moving",
    "operating",
    "outages",
    "parked-events",
    "pausing",
    "polling",
    "rabbitmq",
    "resend",
    "route-reference",
    "runbooks/README",
    "scaling",
    "scheduling",
    "security",
    "sink-reference",
    "slot-recovery",
    "sqs",
    "state-tables",
    "troubleshooting",
    "verify",
];

/// Returns the Markdown text of the page that a request's `path` names.
pub(super) fn text_at(path: &str) -> Option<&'static str> {
    let page = path.strip_prefix("/docs/")?.strip_suffix(".md")?;
    match OTHER_PAGES.iter().find(|(name, _)| *name == page) {
        Some((_, text)) => Some(*text),
        None => AlertRule::default_runbook_text(page.strip_prefix("runbooks/")?),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn every_page_of_the_runbooks_is_served() {
        for entry in
            fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/runbooks")).unwrap()
        {
            let file = entry.unwrap();
            let path = format!("/docs/runbooks/{}", file.file_name().display());
            let text = fs::read_to_string(file.path()).unwrap();
            assert_eq!(text_at(&path), Some(text.as_str()), "{path}");
        }
        assert_eq!(text_at("/docs/runbooks/no such page.md"), None);
    }

    #[test]
    fn every_page_to_which_a_runbook_links_is_served() {
        for entry in
            fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/runbooks")).unwrap()
        {
            let text = fs::read_to_string(entry.unwrap().path()).unwrap();
            for link in text.split("](../").skip(1) {
                let page = link.split([')', '#']).next().unwrap();
                assert!(text_at(&format!("/docs/{page}")).is_some(), "`OTHER_PAGES` lacks {page}");
            }
        }
    }
}
