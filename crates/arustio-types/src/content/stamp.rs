//! Stamps, which distinguish two writes of the same bytes to one key.
//!
//! An S3 ETag is usually a hash of the bytes, so it does not. Each kind of response has different
//! evidence:
//!
//! | response | modification time | write ID |
//! |---|---|---|
//! | listing | in seconds or milliseconds, depending on the store | no |
//! | `HEAD`, `GET` | in seconds | yes |
//! | write, copy | no | yes, from the request |
//!
//! A stamp always comes from one response. The fields of two responses may describe two writes.

use super::WriteId;
use crate::time::Timestamp;

/// The precision of the time in an HTTP header, in milliseconds. Stores round it up or down.
const HEADER_PRECISION_MILLIS: u64 = 1_000;

/// What one response of a store showed about the write that created an object. The default value
/// shows nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteStamp {
    /// The object's modification time by the store's clock, if the response had it.
    pub modified: Option<Timestamp>,
    /// A hash of the object's [`WriteId`], or 0 if the object has none. `None` if the response does
    /// not show which is the case.
    pub writer: Option<u32>,
}

impl WriteStamp {
    /// Returns the stamp of an object in a listing.
    pub fn listed(modified: Timestamp) -> Self {
        Self {
            modified: Some(modified),
            writer: None,
        }
    }

    /// Returns the stamp of an object whose metadata is known, because it was read or just written.
    pub fn described(modified: Option<Timestamp>, write_id: Option<WriteId>) -> Self {
        // Write IDs are random or consecutive, so their low bits differ.
        let hash = |id: WriteId| (id.get() as u32).max(1);
        Self {
            modified,
            writer: Some(write_id.map_or(0, hash)),
        }
    }

    /// Returns whether this stamp has no information.
    pub fn is_unknown(self) -> bool {
        self == Self::default()
    }

    /// Returns whether this stamp comes from a listing.
    pub fn is_listed(self) -> bool {
        self.modified.is_some() && self.writer.is_none()
    }

    /// Returns whether the two stamps cannot describe the same write.
    pub(crate) fn contradicts(self, other: Self) -> bool {
        let min_difference = if self.is_listed() && other.is_listed() {
            1
        } else {
            HEADER_PRECISION_MILLIS
        };
        // The time of a multipart upload can be that of its start, so a rewrite can appear older.
        let has_other_time = (self.modified.zip(other.modified))
            .is_some_and(|(one, other)| one.millis().abs_diff(other.millis()) >= min_difference);
        let has_other_writer =
            (self.writer.zip(other.writer)).is_some_and(|(one, other)| one != other);
        has_other_time || has_other_writer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ObjectVersion;

    fn listed(millis: i64) -> ObjectVersion {
        ObjectVersion {
            stamp: WriteStamp::listed(Timestamp::from_millis(millis)),
            ..ObjectVersion::new("etag")
        }
    }

    fn described(millis: Option<i64>, write_id: Option<u128>) -> ObjectVersion {
        let modified = millis.map(Timestamp::from_millis);
        ObjectVersion {
            stamp: WriteStamp::described(modified, write_id.map(WriteId::new)),
            ..ObjectVersion::new("etag")
        }
    }

    fn with_id(id: &str, version: ObjectVersion) -> ObjectVersion {
        let version_id = Some(id.to_owned());
        ObjectVersion {
            version_id,
            ..version
        }
    }

    #[test]
    fn only_evidence_that_both_responses_have_shows_a_rewrite() {
        let head = |millis| described(Some(millis), None);
        let put = described(None, Some(7));
        for (row, (recorded, found, is_rewrite)) in [
            (listed(5_400), listed(5_400), false),
            (listed(5_400), listed(5_401), true),
            (listed(5_400), listed(3_000), true),
            // A header's time is rounded, in either direction.
            (listed(5_999), head(5_000), false),
            (listed(5_001), head(6_000), false),
            (head(5_000), listed(5_999), false),
            (listed(5_000), head(6_000), true),
            (put.clone(), described(Some(5_000), Some(7)), false),
            (put.clone(), described(Some(5_000), Some(8)), true),
            (put.clone(), head(5_000), true),
            (put, listed(5_000), false),
            // Another program's copy keeps the write ID.
            (
                described(Some(5_000), Some(7)),
                described(Some(9_000), Some(7)),
                true,
            ),
            (with_id("1", head(5_000)), with_id("2", head(5_000)), true),
            (with_id("1", head(5_000)), head(5_000), false),
            (
                with_id("1", listed(5_000)),
                with_id("2", head(5_000)),
                false,
            ),
            (ObjectVersion::new("etag"), head(5_000), false),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(found.is_rewrite_of(&recorded), is_rewrite, "row {row}");
        }
    }
}
