//! Formats strings and numbers as Java and its JSON library Jackson do, so that the relay's output
//! matches that of Kafka Connect's converters byte for byte.

use std::fmt::{LowerExp, Write as _};

/// Appends `text` as a JSON string. Like Jackson, it writes `\u` escapes with uppercase digits, and
/// escapes the characters outside the Basic Multilingual Plane as surrogate pairs.
pub(crate) fn write_string(text: &str, into: &mut String) {
    into.push('"');
    for c in text.chars() {
        match c {
            '"' => into.push_str("\\\""),
            '\\' => into.push_str("\\\\"),
            '\n' => into.push_str("\\n"),
            '\r' => into.push_str("\\r"),
            '\t' => into.push_str("\\t"),
            '\u{8}' => into.push_str("\\b"),
            '\u{c}' => into.push_str("\\f"),
            ' '..='\u{ffff}' => into.push(c),
            _ => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    write!(into, "\\u{unit:04X}").ok();
                }
            }
        }
    }
    into.push('"');
}

/// Formats a finite number like Java's `Double.toString` or `Float.toString`. A magnitude from
/// 0.001 to below 10,000,000 is written as a plain decimal, and any other in scientific notation.
pub(super) fn format_float(number: impl LowerExp + ToString) -> String {
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let with_point =
        |text: &str| if text.contains('.') { text.to_owned() } else { format!("{text}.0") };
    match exponent.parse() {
        Ok(-3..=6_i32) => with_point(&number.to_string()),
        _ => format!("{}E{exponent}", with_point(mantissa)),
    }
}

/// Reformats a JSON number as Java writes a `double`. Returns `None` if that would lose digits.
pub(super) fn reformat_double_losslessly(number: &str) -> Option<String> {
    let significant_digits = |text: &str| {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
    };
    let parsed = number.parse::<f64>().ok().filter(|it| it.is_finite())?;
    let written = format_float(parsed);
    (significant_digits(&written) == significant_digits(number)).then_some(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_switch_notation_where_java_does() {
        let numbers = [0.0, 0.001, 0.00099, 9_999_999.0, 1e7, -1.25e300];
        let written = ["0.0", "0.001", "9.9E-4", "9999999.0", "1.0E7", "-1.25E300"];
        assert_eq!(numbers.map(|it: f64| format_float(it)), written);
    }

    #[test]
    fn a_number_is_rewritten_only_without_loss() {
        assert_eq!(reformat_double_losslessly("10.50").as_deref(), Some("10.5"));
        for lossy in ["0.1234567890123456789", "18446744073709551623", "1e400", "1e-400"] {
            assert_eq!(reformat_double_losslessly(lossy), None, "{lossy}");
        }
    }
}
