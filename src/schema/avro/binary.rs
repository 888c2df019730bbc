//! Avro's variable-length integers and byte strings.

pub(super) fn write_long(number: i64, out: &mut Vec<u8>) {
    let mut rest = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

pub(super) fn write_count(count: usize, out: &mut Vec<u8>) {
    write_long(i64::try_from(count).unwrap_or(i64::MAX), out);
}

pub(super) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_count(bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// `size` is set for a `fixed`, which has no length prefix.
pub(super) fn write_sized(bytes: &[u8], size: Option<usize>, out: &mut Vec<u8>) -> Option<()> {
    match size {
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
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}

pub(super) fn read_count(data: &mut &[u8]) -> Option<usize> {
    read_long(data)?.try_into().ok()
}

pub(super) fn read_sized<'a>(data: &mut &'a [u8], size: Option<usize>) -> Option<&'a [u8]> {
    let size = size.or_else(|| read_count(data))?;
    data.split_off(..size)
}
