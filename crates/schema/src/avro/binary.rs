//! Writes and reads the variable-length integers and byte strings of Avro's binary encoding.
//!
//! An integer is first zigzag-encoded, which maps 0, -1, 1, -2, … to 0, 1, 2, 3, …. It is then
//! written seven bits at a time, lowest first, and the high bit of each byte says that another byte
//! follows.
//!
//! The `read_*` functions advance `data` past the value, and return `None` if it is truncated or
//! invalid.

pub(super) fn write_long(number: i64, out: &mut Vec<u8>) {
    let zigzag = (number << 1) ^ (number >> 63);
    let mut rest = zigzag.cast_unsigned();
    while rest >= 0x80 {
        out.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Writes a length, an item count or an index, all of which Avro encodes as a `long`.
pub(super) fn write_count(count: usize, out: &mut Vec<u8>) {
    write_long(i64::try_from(count).unwrap_or(i64::MAX), out);
}

pub(super) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_count(bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// Writes a `fixed` if `fixed_size` is set, and otherwise `bytes` with a length prefix. Returns
/// `None` if the length differs from `fixed_size`.
pub(super) fn write_bytes_or_fixed(
    bytes: &[u8],
    fixed_size: Option<usize>,
    out: &mut Vec<u8>,
) -> Option<()> {
    match fixed_size {
        Some(size) if size != bytes.len() => return None,
        Some(_) => out.extend_from_slice(bytes),
        None => write_bytes(bytes, out),
    }
    Some(())
}

pub(super) fn read_long(data: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *data.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            // Undo the zigzag encoding: the lowest bit is the sign, and a negative number has its
            // other bits inverted.
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}

/// Reads a length, an item count or an index, which must not be negative.
pub(super) fn read_count(data: &mut &[u8]) -> Option<usize> {
    read_long(data)?.try_into().ok()
}

/// Reads a `fixed` if `fixed_size` is set, and otherwise `bytes` with a length prefix.
pub(super) fn read_bytes_or_fixed<'a>(
    data: &mut &'a [u8],
    fixed_size: Option<usize>,
) -> Option<&'a [u8]> {
    let size = fixed_size.or_else(|| read_count(data))?;
    data.split_off(..size)
}
