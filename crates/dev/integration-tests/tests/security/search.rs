//! A search for bytes that is fast enough for whole data directories without optimization.

use std::io::BufRead as _;

/// Returns the first position of `part`, which must not be empty, in `bytes`.
pub(crate) fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    // `skip_until` uses `memchr`. It looks for the largest byte, because files have many zeros.
    let offset = (0..part.len()).max_by_key(|index| part[*index]).unwrap();
    let mut rest = bytes.get(offset..)?;
    while rest.skip_until(part[offset]).unwrap() > 0 {
        let start = bytes.len() - rest.len() - 1 - offset;
        if bytes[start..].starts_with(part) {
            return Some(start);
        }
    }
    None
}
