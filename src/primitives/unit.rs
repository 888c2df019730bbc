//! Figures as text: durations (`30s`), sizes (`8MiB`) and hexadecimal digits, read and shown in one way
//! everywhere. Pure.

use std::time::Duration;

/// `250ms`, `30s`, `5m`, `1h`, `3d`: a whole number and its unit.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    parse(text, &units).map(Duration::from_millis)
}

/// `8MiB`, `16MB`, `1GiB`: a whole number of bytes, or of a unit.
pub fn parse_bytes(text: &str) -> Option<usize> {
    let decimal = [("kB", 1000), ("KB", 1000), ("MB", 1_000_000), ("GB", 1_000_000_000)];
    let binary = [("", 1), ("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];
    parse(text, &decimal).or_else(|| parse(text, &binary))?.try_into().ok()
}

fn parse(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let (_, size) = units.iter().find(|(name, _)| *name == unit.trim_start())?;
    number.parse::<u64>().ok()?.checked_mul(*size)
}

/// The byte that two hexadecimal digits stand for.
pub fn parse_hex([high, low]: [u8; 2]) -> Option<u8> {
    let digit = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// `bytes` in the largest unit that they fill, with one digit after the point if that is not zero:
/// `512B`, `1.5GiB`.
pub fn show_bytes(bytes: f64) -> String {
    let units = [(1_073_741_824.0, "GiB"), (1_048_576.0, "MiB"), (1024.0, "KiB")];
    match units.into_iter().find(|(size, _)| bytes.abs() >= *size) {
        Some((size, unit)) => format!("{}{unit}", (bytes / size * 10.0).round() / 10.0),
        None => format!("{}B", bytes.round()),
    }
}

/// `duration` in its two largest units: `1h30m`, `5m`, `2s`, `250ms`.
pub fn show_duration(duration: Duration) -> String {
    let (seconds, millis) = (duration.as_secs(), duration.subsec_millis());
    let pair = |major: u64, unit: &str, minor: u64, smaller: &str| match minor {
        0 => format!("{major}{unit}"),
        _ => format!("{major}{unit}{minor}{smaller}"),
    };
    match seconds {
        0 if millis > 0 => format!("{millis}ms"),
        0..60 => format!("{seconds}s"),
        60..3600 => pair(seconds / 60, "m", seconds % 60, "s"),
        3600..86_400 => pair(seconds / 3600, "h", seconds % 3600 / 60, "m"),
        _ => pair(seconds / 86_400, "d", seconds % 86_400 / 3600, "h"),
    }
}

/// The same for a number of seconds; a negative one is shown as zero.
pub fn show_seconds(seconds: f64) -> String {
    show_duration(Duration::from_secs_f64(seconds.clamp(0.0, 1e15)))
}

/// `1 event`, `2 events`.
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
        for wrong in ["30", "s", "-1s", "1.5s", "30 sec", "99999999999999999999s", ""] {
            assert_eq!(parse_duration(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn sizes_are_bytes_where_no_unit_says_otherwise() {
        assert_eq!(parse_bytes("8MiB"), Some(8 << 20));
        assert_eq!(parse_bytes("16MB"), Some(16_000_000));
        assert_eq!(parse_bytes("1 GiB"), Some(1 << 30));
        assert_eq!(parse_bytes("1048576"), Some(1 << 20));
        for wrong in
            ["8M", "MiB", "-1", "1.5MiB", "99999999999999999999", "18446744073709551615GiB"]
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
    fn a_size_is_shown_in_the_largest_unit_that_it_fills() {
        assert_eq!(show_bytes(0.0), "0B");
        assert_eq!(show_bytes(1000.0), "1000B");
        assert_eq!(show_bytes(1.5 * 1_073_741_824.0), "1.5GiB");
        assert_eq!(show_bytes(-2048.0), "-2KiB");
    }
}
