//! Range arithmetic for reads. It does no I/O, and all positions are byte offsets in the content.

use std::ops::Range;

pub(crate) use arustio_types::block::gaps;

/// Splits `items` into consecutive groups. `joins` returns whether an item belongs to the preceding
/// group.
pub(crate) fn group<T>(items: Vec<T>, joins: impl Fn(&[T], &T) -> bool) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    for item in items {
        match groups.last_mut().filter(|group| joins(group, &item)) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}

/// Expands sorted `ranges` to multiples of `alignment`, capped at `length`, and merges those that
/// then touch or overlap.
pub(crate) fn widen(ranges: &[Range<u64>], alignment: u64, length: u64) -> Vec<Range<u64>> {
    let mut widened: Vec<Range<u64>> = Vec::with_capacity(ranges.len());
    for range in ranges {
        let start = range.start / alignment * alignment;
        let end = range
            .end
            .div_ceil(alignment)
            .saturating_mul(alignment)
            .min(length);
        match widened.last_mut() {
            Some(last) if start <= last.end => last.end = last.end.max(end),
            _ => widened.push(start..end),
        }
    }
    widened
}

/// Splits `range` at multiples of `part`. A range of at most `max_unsplit` bytes is not split.
pub(crate) fn segments(range: Range<u64>, part: u64, max_unsplit: u64) -> Vec<Range<u64>> {
    if range.end - range.start <= max_unsplit {
        return if range.is_empty() {
            Vec::new()
        } else {
            vec![range]
        };
    }
    let mut segments = Vec::new();
    let mut offset = range.start;
    while offset < range.end {
        let end = ((offset / part + 1) * part).min(range.end);
        segments.push(offset..end);
        offset = end;
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn small_read_is_widened_only_to_the_alignment() {
        const KIB: u64 = 1 << 10;
        let alignment = 256 * KIB;
        let one = |length| {
            let request = 300 * KIB..301 * KIB;
            widen(std::slice::from_ref(&request), alignment, length).remove(0)
        };
        assert_eq!(one(1 << 30), alignment..2 * alignment);
        assert_eq!(one(400 * KIB), alignment..400 * KIB);
        let neighbors = [
            0..1,
            alignment..alignment + 1,
            5 * alignment..5 * alignment + 1,
        ];
        assert_eq!(
            widen(&neighbors, alignment, 1 << 30),
            [0..2 * alignment, 5 * alignment..6 * alignment]
        );
    }

    #[test]
    fn small_objects_are_one_request_and_large_ones_are_split_into_parts() {
        assert_eq!(segments(0..16, 8, 16).len(), 1);
        assert_eq!(segments(3..20, 8, 16), [3..8, 8..16, 16..20]);
        assert!(segments(5..5, 8, 16).is_empty());
    }

    proptest! {
        #[test]
        fn gaps_and_present_parts_exactly_cover_the_requested_range(
            start in 0u64..50, len in 1u64..50,
            parts in proptest::collection::vec((0u64..100, 1u64..20), 0..6)
        ) {
            let wanted = start..start + len;
            let mut present: Vec<Range<u64>> =
                parts.into_iter().map(|(offset, len)| offset..offset + len).collect();
            present.sort_by_key(|range| range.start);
            let gaps = gaps(&wanted, present.iter().cloned());
            for byte in wanted.clone() {
                let is_present = present.iter().any(|range| range.contains(&byte));
                let gap = gaps.iter().any(|range| range.contains(&byte));
                prop_assert!(is_present != gap, "{byte} {gaps:?} {present:?}");
            }
            prop_assert!(gaps.iter().all(|gap| gap.start >= wanted.start && gap.end <= wanted.end));
        }
    }
}
