//! Parses and formats durations (`30s`), sizes (`8MiB`) and counts, so that the configuration, the
//! command line and all messages use the same notation. It also decodes hexadecimal bytes.

use std::time::Duration;

use bytesize::ParseOptions;

/// The space-separated spellings of each time unit, and its length in milliseconds. The largest
/// unit comes first.
const TIME_UNITS: [(&str, u64); 5] = [
    ("d day days", 86_400_000),
    ("h hr hour hours", 3_600_000),
    ("m min mins minute minutes", 60_000),
    ("s sec secs second seconds", 1000),
    ("ms", 1),
];

/// A number may not have more decimal places, because `1.000` means a thousand in some locales.
const MAX_DECIMAL_PLACES: usize = 2;

/// The longest duration that a setting or an option may have. Its nanoseconds fit into an `i64`,
/// and a date that far from today is valid in PostgreSQL and in RFC 3339.
pub const MAX_DURATION: Duration = Duration::from_secs(100_000 * 24 * 60 * 60);

/// Parses a duration such as `250ms`, `1min`, `1.5h` or `1m30s`. Every number needs a unit, and the
/// units must descend.
///
/// The crate `humantime` is not used, because it reads `5M` as five months and `1 30s` as 130 s.
pub fn parse_duration(text: &str) -> Option<Duration> {
    // Each search continues where the previous one ended, which rejects repeated and ascending
    // units.
    let mut remaining_units = TIME_UNITS.iter();
    let mut millis = 0_u64;
    let mut rest = text;
    loop {
        let (number, tail) = split_while(rest, is_numeric);
        let (unit, tail) = split_while(tail, |c| c.is_ascii_alphabetic());
        let (_, unit_millis) =
            remaining_units.find(|(names, _)| names.split(' ').any(|name| name == unit))?;
        millis = millis.checked_add(parse_and_multiply(number, *unit_millis)?)?;
        if tail.is_empty() {
            return Some(Duration::from_millis(millis));
        }
        rest = tail;
    }
}

/// Returns `duration` unless it exceeds `max`.
///
/// # Errors
///
/// Returns the requirement, as in `must be at most 1s`.
pub fn at_most(duration: Duration, max: Duration) -> Result<Duration, String> {
    if duration > max {
        return Err(format!("must be at most {}", show_duration(max)));
    }
    Ok(duration)
}

/// Parses a size such as `8MiB`, `8Mi`, `16MB` or `1.5GiB`, or a bare number of bytes. Units are
/// case-insensitive. A bare `M` is not accepted, because it is decimal in Kubernetes and binary in
/// Java.
pub fn parse_bytes(text: &str) -> Option<usize> {
    let (number, unit) = split_while(text, is_numeric);
    // The library would round `1.5`, whose unit was forgotten, to one byte.
    if let Some((_, fraction)) = number.split_once('.')
        && (unit.is_empty() || fraction.len() > MAX_DECIMAL_PLACES)
    {
        return None;
    }
    let size = ParseOptions::default().reject_short_units().parse(text).ok()?.as_u64();
    // The library saturates on overflow.
    if size == u64::MAX { None } else { size.try_into().ok() }
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

/// Splits `text` into the longest prefix whose characters satisfy `predicate`, and the rest without
/// its leading spaces.
fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    let (head, tail) = text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()));
    (head, tail.trim_start())
}

/// Parses `number`, multiplies it by `unit_size`, and rounds down. Returns `None` if it is invalid
/// or overflows.
///
/// If `unit_size` is 1, the number must be whole, because the result cannot express a fraction of a
/// millisecond.
fn parse_and_multiply(number: &str, unit_size: u64) -> Option<u64> {
    let (whole, hundredths) = match number.split_once('.') {
        None => (number, 0),
        Some((whole, fraction))
            if unit_size > 1 && (1..=MAX_DECIMAL_PLACES).contains(&fraction.len()) =>
        {
            // Pad on the right, so that `.5` is 50 hundredths.
            (whole, format!("{fraction:0<2}").parse::<u64>().ok()?)
        }
        Some(_) => return None,
    };
    let scaled_whole = whole.parse::<u64>().ok()?.checked_mul(unit_size)?;
    scaled_whole.checked_add(unit_size * hundredths / 100)
}

/// Decodes two ASCII hexadecimal digits into a byte.
pub fn parse_hex([high, low]: [u8; 2]) -> Option<u8> {
    let digit = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// Formats a size in the largest unit that does not exceed it, with at most one decimal place:
/// `512B`, `1.5GiB`.
pub fn show_bytes(bytes: f64) -> String {
    let units = [(1_073_741_824.0, "GiB"), (1_048_576.0, "MiB"), (1024.0, "KiB")];
    match units.into_iter().find(|(size, _)| bytes.abs() >= *size) {
        Some((size, unit)) => format!("{}{unit}", (bytes / size * 10.0).round() / 10.0),
        None => format!("{}B", bytes.round()),
    }
}

/// Formats `duration` in at most its two largest units: `1h30m`, `5m`, `2s`, `250ms`.
pub fn show_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let millis = duration.subsec_millis();
    let two_units = |major: u64, major_unit: &str, minor: u64, minor_unit: &str| match minor {
        0 => format!("{major}{major_unit}"),
        _ => format!("{major}{major_unit}{minor}{minor_unit}"),
    };
    match seconds {
        0 if millis > 0 => format!("{millis}ms"),
        0..60 => format!("{seconds}s"),
        60..3600 => two_units(seconds / 60, "m", seconds % 60, "s"),
        3600..86_400 => two_units(seconds / 3600, "h", seconds % 3600 / 60, "m"),
        _ => two_units(seconds / 86_400, "d", seconds % 86_400 / 3600, "h"),
    }
}

/// Formats a number of seconds like [`show_duration`]. A negative number is shown as zero.
pub fn show_seconds(seconds: f64) -> String {
    // The upper limit is arbitrary. It prevents a panic on a value that a `Duration` cannot hold.
    show_duration(Duration::from_secs_f64(seconds.clamp(0.0, 1e15)))
}

/// Formats a count with its noun in the singular or plural: `1 event`, `2 events`.
pub fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("250ms"), Some(Duration::from_millis(250)));
        assert_eq!(parse_duration("30s"), Some(Duration::from_secs(30)));
        assert_eq!(parse_duration("5m"), Some(Duration::from_secs(300)));
        assert_eq!(parse_duration("3d"), Some(Duration::from_secs(259_200)));
        for text in ["1m30s", "1min 30s", "1.5m", "90 seconds", "0h1m29s1000ms"] {
            assert_eq!(parse_duration(text), Some(Duration::from_secs(90)), "{text}");
        }
        let ambiguous =
            ["1m30", "30s1m", "1m1m", "5M", "1 30s", "1.000s", "1,5s", "0.5ms", "1..5s"];
        for wrong in ["30", "s", "-1s", "99999999999999999999s", ""].iter().chain(&ambiguous) {
            assert_eq!(parse_duration(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_limit_in_the_requirement_is_itself_accepted() {
        let limited = |text| at_most(parse_duration(text).unwrap(), MAX_DURATION);
        assert_eq!(limited("100000000d"), Err("must be at most 100000d".to_owned()));
        assert_eq!(limited("100000d"), Ok(MAX_DURATION));
        assert!(i64::try_from(MAX_DURATION.as_nanos()).is_ok());
    }

    #[test]
    fn a_size_has_an_optional_unit_that_defaults_to_bytes() {
        assert_eq!(parse_bytes("8MiB"), Some(8 << 20));
        assert_eq!(parse_bytes("16MB"), Some(16_000_000));
        assert_eq!(parse_bytes("1 GiB"), Some(1 << 30));
        assert_eq!(parse_bytes("1048576"), Some(1 << 20));
        assert_eq!(parse_bytes("8Mi"), Some(8 << 20));
        assert_eq!(parse_bytes("16mb"), Some(16_000_000));
        // 1.5 × 2³⁰ is 3 × 2²⁹.
        assert_eq!(parse_bytes("1.5Gi"), Some(3 << 29));
        assert_eq!(parse_bytes("0.05kB"), Some(50));
        for wrong in
            ["8M", "MiB", "-1", "1.5", "1.000MB", "99999999999999999999", "18446744073709551615GiB"]
        {
            assert_eq!(parse_bytes(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_duration_is_shown_in_its_two_largest_units() {
        let show = |millis| show_duration(Duration::from_millis(millis));
        assert_eq!(show(250), "250ms");
        assert_eq!(show(0), "0s");
        assert_eq!(show(90_000), "1m30s");
        assert_eq!(show(6 * 3_600_000), "6h");
        assert_eq!(show(26 * 3_600_000), "1d2h");
        assert_eq!(show_seconds(-1.0), "0s");
        assert_eq!(show_seconds(f64::INFINITY), show_seconds(1e15));
    }

    #[test]
    fn a_size_is_shown_in_the_largest_unit_that_does_not_exceed_it() {
        assert_eq!(show_bytes(0.0), "0B");
        assert_eq!(show_bytes(1000.0), "1000B");
        assert_eq!(show_bytes(1.5 * 1_073_741_824.0), "1.5GiB");
        assert_eq!(show_bytes(-2048.0), "-2KiB");
    }
}
