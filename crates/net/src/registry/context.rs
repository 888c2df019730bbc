//! Parses the names of schema contexts, for the registry client.
//!
//! A *context* is a namespace in a Confluent registry, with its own subjects and its own schema
//! IDs. A subject names its context with a *qualifier*, such as the `:.prod:` of
//! `:.prod:orders-value`. A subject without one is in the context that the registry's URL
//! selects by ending in `/contexts/NAME`, or else in the default context.

use percent_encoding::percent_decode_str;

use crate::http_client::join_url;

/// Returns the qualifier with which `subject` begins, if it has one.
pub(super) fn qualifier_of_subject(subject: &str) -> Option<&str> {
    let (_context, name) = subject.strip_prefix(":.")?.split_once(':')?;
    subject.strip_suffix(name)
}

/// Removes the qualifier of `subject` if the registry's `url` already selects that context.
pub(super) fn relative_to_url<'a>(subject: &'a str, url: &str) -> &'a str {
    let Some(qualifier) = qualifier_of_url(url) else { return subject };
    subject.strip_prefix(qualifier.as_str()).unwrap_or(subject)
}

fn qualifier_of_url(url: &str) -> Option<String> {
    let url = join_url(url, /* path */ "").ok()?;
    let (_base, segment) = url.path().trim_end_matches('/').rsplit_once("/contexts/")?;
    let segment = percent_decode_str(segment).decode_utf8_lossy();
    // The registry accepts `prod`, `.prod` and `:.prod:`.
    let name = segment.trim_matches(':');
    Some(format!(":.{}:", name.strip_prefix('.').unwrap_or(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_selects_a_context_in_any_spelling() {
        for name in ["prod", ".prod/", ":.prod:", "%3A.prod%3A?a=b"] {
            let url = format!("http://registry/contexts/{name}");
            assert_eq!(relative_to_url(":.prod:orders", &url), "orders");
            assert_eq!(relative_to_url(":.test:orders", &url), ":.test:orders");
        }
    }
}
