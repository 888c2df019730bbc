//! Warns, in `check` and `config validate`, about CloudEvents settings that the relay can send but
//! consumers may reject.

use pgoutbox_config::{Config, TemplatePart};
use pgoutbox_report::finding::Finding;

/// Returns a warning for each route whose `source` attribute is not a URI reference. Only the
/// literal text of the template is checked, because the values of its placeholders depend on the
/// events.
pub(super) fn invalid_sources(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (number, route) in (1..).zip(&config.routes) {
        let mut attributes = route.message.cloudevents.iter().flat_map(|it| &it.attributes);
        let Some(source) = attributes.find(|it| it.name == "source") else { continue };
        // Build an example value, by replacing each placeholder of the template with fixed text.
        let example = source.value.parts.iter().map(|part| match part {
            TemplatePart::Literal(text) => text.as_str(),
            // This stand-in is valid anywhere, even in a scheme or as the hex digits after a `%`.
            TemplatePart::Placeholder(..) => "aa",
        });
        if !is_uri_reference(&example.collect::<String>()) {
            let message = "has a CloudEvents `source` that is not a URI reference, so consumers may reject its events";
            let fix = "write it like `/shop/orders` or `urn:shop:orders`, and percent-encode other characters";
            findings.push(Finding::warning(format!("route {number}"), message).fix(fix));
        }
    }
    findings
}

/// Checks the characters, percent-encoding, scheme and fragment of RFC 3986, section 4.1.
fn is_uri_reference(text: &str) -> bool {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._~:/?#[]@!$&'()*+,;=%".contains(c);
    let starts_with_hex_pair =
        |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_scheme = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let first_segment = text.split(['/', '?', '#']).next().unwrap_or_default();
    // A colon in the first segment is allowed only as the end of a scheme.
    let has_valid_scheme_or_none =
        first_segment.split_once(':').is_none_or(|(scheme, _)| is_scheme(scheme));
    let has_valid_escapes = text.split('%').skip(1).all(starts_with_hex_pair);
    let has_at_most_one_fragment = text.matches('#').count() < 2;

    !text.is_empty()
        && text.chars().all(is_legal)
        && has_valid_escapes
        && has_at_most_one_fragment
        && has_valid_scheme_or_none
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_is_not_a_uri_reference_gets_a_warning() {
        let warning_count = |source: &str| {
            let text = format!(
                "source: {{postgres: {{url: x}}}}\nroutes: [{{cloudevents: {{source: '{source}'}}}}]"
            );
            // The configuration has no file path, and no environment variable is set.
            invalid_sources(&Config::parse(&text, None, &|_| None).unwrap()).len()
        };
        for source in
            ["/shop", "urn:shop:1", "https://[::1]/a%20b?c#d", "1-555", "/${aggregate_type}/x"]
        {
            assert_eq!(warning_count(source), 0, "{source}");
        }
        for source in ["my shop", "/grün", "/100%", "1:a", "a#b#c", "/${aggregate_type} x"] {
            assert_eq!(warning_count(source), 1, "{source}");
        }
    }
}
