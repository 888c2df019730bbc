//! Exact conversion between decimal text and scaled integers.

use num_bigint::{BigInt, Sign};

/// PostgreSQL's limit for a declared `numeric`. It bounds the work for one number.
pub(super) const MAX_PRECISION: usize = 1000;

/// `text` × 10^`scale`. `None` unless that is an integer of at most `precision` digits.
pub(super) fn unscaled(text: &str, precision: usize, scale: usize) -> Option<BigInt> {
    let (sign, text) = text.strip_prefix('-').map_or((Sign::Plus, text), |it| (Sign::Minus, it));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit()) {
        return None;
    }
    let shift = i64::from(exponent.parse::<i32>().ok()?) + i64::try_from(scale).ok()?
        - i64::try_from(fraction.len()).ok()?;
    let mut digits: Vec<u8> = whole
        .bytes()
        .chain(fraction.bytes())
        .map(|it| it - b'0')
        .skip_while(|it| *it == 0)
        .collect();
    if digits.is_empty() {
        return Some(BigInt::ZERO);
    }
    let length = usize::try_from(i64::try_from(digits.len()).ok()? + shift).ok()?;
    if length > precision || digits.iter().skip(length).any(|it| *it != 0) {
        return None;
    }
    digits.resize(length, 0);
    BigInt::from_radix_be(sign, &digits, 10)
}

/// Two's complement, sign-extended to the `size` of a `fixed`.
pub(super) fn to_bytes(number: &BigInt, size: Option<usize>) -> Vec<u8> {
    let mut bytes = number.to_signed_bytes_be();
    let padding = size.unwrap_or(0).saturating_sub(bytes.len());
    bytes.splice(
        ..0,
        std::iter::repeat_n(if number.sign() == Sign::Minus { 0xff } else { 0 }, padding),
    );
    bytes
}

pub(super) fn to_text(bytes: &[u8], scale: usize) -> String {
    let number = BigInt::from_signed_bytes_be(bytes);
    let digits = format!("{:0>1$}", number.magnitude().to_string(), scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    let sign = if number.sign() == Sign::Minus { "-" } else { "" };
    format!("{sign}{whole}{}{fraction}", if scale > 0 { "." } else { "" })
}
