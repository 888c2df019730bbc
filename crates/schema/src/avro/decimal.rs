//! Converts between decimal text and Avro's `decimal`, without ever rounding.
//!
//! Avro stores the *unscaled value*, which is the number × 10^scale, as a big-endian two's
//! complement integer.

use num_bigint::{BigInt, Sign};

/// The most digits in a decimal, which bounds the work for one number. PostgreSQL has the same
/// limit for a declared `numeric`.
pub(super) const MAX_PRECISION: usize = 1000;

/// Parses a number such as `-1.5e3`, and returns it multiplied by 10^`scale`. Returns `None` unless
/// the result is an integer of at most `precision` digits.
pub(super) fn parse_unscaled(text: &str, precision: usize, scale: usize) -> Option<BigInt> {
    let (sign, text) = match text.strip_prefix('-') {
        Some(magnitude) => (Sign::Minus, magnitude),
        None => (Sign::Plus, text),
    };
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit()) {
        return None;
    }

    // The result is `digits` × 10^`shift`, where `digits` omits the decimal point and leading
    // zeros.
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let shift = exponent + i64::try_from(scale).ok()? - i64::try_from(fraction.len()).ok()?;
    let mut digits: Vec<u8> = whole
        .bytes()
        .chain(fraction.bytes())
        .map(|digit| digit - b'0')
        .skip_while(|digit| *digit == 0)
        .collect();
    if digits.is_empty() {
        return Some(BigInt::ZERO);
    }

    // A positive shift appends zeros. A negative one removes trailing digits, which must all be
    // zero.
    let length = usize::try_from(i64::try_from(digits.len()).ok()? + shift).ok()?;
    if length > precision || digits.iter().skip(length).any(|digit| *digit != 0) {
        return None;
    }
    digits.resize(length, 0);
    BigInt::from_radix_be(sign, &digits, 10)
}

/// Encodes an unscaled value. For a `fixed`, it is sign-extended to `fixed_size` bytes, but never
/// truncated.
pub(super) fn to_bytes(number: &BigInt, fixed_size: Option<usize>) -> Vec<u8> {
    let mut bytes = number.to_signed_bytes_be();
    let padding = fixed_size.unwrap_or(0).saturating_sub(bytes.len());
    let sign_byte = if number.sign() == Sign::Minus { 0xff } else { 0 };
    bytes.splice(..0, std::iter::repeat_n(sign_byte, padding));
    bytes
}

/// Formats an encoded unscaled value as text with `scale` digits after the decimal point.
pub(super) fn to_text(bytes: &[u8], scale: usize) -> String {
    let number = BigInt::from_signed_bytes_be(bytes);
    // Pad with leading zeros, so that at least one digit precedes the decimal point.
    let digits = format!("{:0>1$}", number.magnitude().to_string(), scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    let sign = if number.sign() == Sign::Minus { "-" } else { "" };
    format!("{sign}{whole}{}{fraction}", if scale > 0 { "." } else { "" })
}
