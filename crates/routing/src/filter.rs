//! Implements the filters that transform a placeholder's value in a template, as in
//! `${aggregate_type|lower}`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_config::Filter;
use pgoutbox_outbox::time_micros;
use serde::de::IgnoredAny;

use super::connect;

/// The length of a W3C `traceparent` of version 0, with its version, two IDs and flags. Later
/// versions may be longer.
const MIN_TRACEPARENT_BYTES: usize = 55;

/// Applies `filter` to `buffer[start..]`. Returns `None` if that text is not valid input for the
/// filter.
///
/// It works in place to avoid an allocation per event: a template for a destination's name, with
/// its filters, is rendered again for every event.
pub(super) fn apply(filter: Filter, buffer: &mut Vec<u8>, start: usize) -> Option<()> {
    let text = buffer.get_mut(start..)?;
    let replacement = match filter {
        Filter::Lower if text.is_ascii() => {
            text.make_ascii_lowercase();
            return Some(());
        }
        Filter::Upper if text.is_ascii() => {
            text.make_ascii_uppercase();
            return Some(());
        }
        Filter::Lower => std::str::from_utf8(text).ok()?.to_lowercase().into_bytes(),
        Filter::Upper => std::str::from_utf8(text).ok()?.to_uppercase().into_bytes(),
        Filter::EpochMs => parse_epoch_micros(text)?.div_euclid(1000).to_string().into_bytes(),
        Filter::EpochUs => parse_epoch_micros(text)?.to_string().into_bytes(),
        // These two do not change the text. They matter when the placeholder is part of a JSON
        // message. With the filter `text`, the value is quoted as a string. With `json`, it is
        // embedded as it is, and must therefore be valid JSON.
        Filter::Text => return Some(()),
        Filter::Json => return is_json(text).then_some(()),
        // A missing or malformed trace context gives empty text, so that it does not make the event
        // undeliverable.
        Filter::Traceparent => extract_traceparent(text).unwrap_or_default().as_bytes().to_vec(),
        // PostgreSQL's `encode` breaks its Base64 into lines.
        Filter::FromBase64 => {
            let mut encoded = text.to_vec();
            encoded.retain(|byte| !byte.is_ascii_whitespace());
            STANDARD.decode(encoded).ok()?
        }
        // The escapes are Kafka Connect's, so that a key keeps the partition that Debezium gave it.
        Filter::Quote => {
            let mut quoted = String::new();
            connect::write_string(std::str::from_utf8(text).ok()?, &mut quoted);
            quoted.into_bytes()
        }
    };
    buffer.truncate(start);
    buffer.extend_from_slice(&replacement);
    Some(())
}

/// Parses a UTC timestamp, in PostgreSQL's format or in ISO 8601, into microseconds since the Unix
/// epoch.
fn parse_epoch_micros(text: &[u8]) -> Option<i64> {
    time_micros(text.strip_suffix(b"Z").unwrap_or(text))
}

/// Returns whether `text` is valid JSON. It builds no values, so it accepts numbers of any size and
/// any depth of nesting.
pub(super) fn is_json(text: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(text).is_ok()
}

/// Extracts a W3C `traceparent` from `text`, which is either the bare value, or
/// `java.util.Properties` with a line `traceparent=VALUE`. Only the value's length and characters
/// are checked.
fn extract_traceparent(text: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(text).ok()?;
    let property = text.lines().find_map(|line| {
        let value = line.trim_start().strip_prefix("traceparent")?.trim_start();
        value.strip_prefix(['=', ':'])
    });
    let value = property.unwrap_or(text).trim();
    let is_plausible = value.len() >= MIN_TRACEPARENT_BYTES
        && value.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    is_plausible.then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `filter` to `text`, and checks that the earlier content of the buffer is unchanged.
    fn filtered(filter: Filter, text: &str) -> Option<String> {
        let mut buffer = b"Before ".to_vec();
        let start = buffer.len();
        buffer.extend_from_slice(text.as_bytes());
        apply(filter, &mut buffer, start)?;
        Some(String::from_utf8(buffer).unwrap().strip_prefix("Before ").unwrap().to_owned())
    }

    #[test]
    fn the_case_of_letters_is_changed() {
        for (text, lower, upper) in [("Order", "order", "ORDER"), ("Größe", "größe", "GRÖSSE")]
        {
            assert_eq!(filtered(Filter::Lower, text).unwrap(), lower);
            assert_eq!(filtered(Filter::Upper, text).unwrap(), upper);
        }
    }

    #[test]
    fn base64_is_decoded() {
        assert_eq!(filtered(Filter::FromBase64, "ZXU=").unwrap(), "eu");
        assert_eq!(filtered(Filter::FromBase64, "ZXVy\nb3Bl\r\n").unwrap(), "europe");
        assert_eq!(filtered(Filter::FromBase64, "not Base64!"), None);
    }

    #[test]
    fn quoted_text_is_a_json_string() {
        assert_eq!(filtered(Filter::Quote, "a\"b\\c\n").unwrap(), r#""a\"b\\c\n""#);
        assert_eq!(filtered(Filter::Quote, "17").unwrap(), r#""17""#);
    }

    #[test]
    fn epoch_filters_convert_a_timestamp_to_unix_time() {
        for time in ["2026-11-30 09:05:00.000250", "2026-11-30T09:05:00.00025Z"] {
            assert_eq!(filtered(Filter::EpochMs, time).unwrap(), "1796029500000");
            assert_eq!(filtered(Filter::EpochUs, time).unwrap(), "1796029500000250");
        }
        assert_eq!(filtered(Filter::EpochMs, "infinity"), None);
    }

    #[test]
    fn a_traceparent_is_extracted_from_a_bare_value_or_java_properties() {
        let context = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let properties =
            format!("#Mon Nov 30 09:05:00 UTC 2026\ntracestate=a\ntraceparent={context}\n");
        for text in
            [context, &format!(" {context}\n"), &properties, &properties.replace('=', " : ")]
        {
            assert_eq!(filtered(Filter::Traceparent, text).unwrap(), context, "{text}");
        }
        for invalid in ["", "tracestate=a", "traceparent=", "not a context"] {
            assert_eq!(filtered(Filter::Traceparent, invalid).unwrap(), "", "{invalid}");
        }
    }

    #[test]
    fn the_json_filter_passes_any_valid_json_unchanged() {
        // A parser that built values would reject or alter these: deep nesting, huge numbers, a
        // repeated name and a lone surrogate.
        let deep = format!("{}1e400{}", "[".repeat(10_000), "]".repeat(10_000));
        for json in
            ["{\"n\" : 18446744073709551623, \"n\":1.10}", "\"\\ud800\\u0000\"", " null", &deep]
        {
            assert_eq!(filtered(Filter::Json, json).as_deref(), Some(json));
        }
        for other in ["", "x", "{} x", "{'a':1}", "[1,]"] {
            assert_eq!(filtered(Filter::Json, other), None, "{other}");
        }
    }
}
