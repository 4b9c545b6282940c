//! Divides the files of a cache load among independent processes.

use std::str::FromStr;

use arustio_client_core::error::FsError;
use arustio_types::{ErrorKind, FsPath};

/// One of several disjoint parts of a set of files, written as `INDEX/COUNT`, such as `0/8`.
///
/// A file's shard depends only on its path and the number of shards, so the processes need no
/// coordination, and may run at different times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    index: u32,
    count: u32,
}

impl Shard {
    /// Returns shard `index` of `count`, or `None` unless `index` is less than `count`.
    pub fn new(index: u32, count: u32) -> Option<Self> {
        (index < count).then_some(Self { index, count })
    }

    /// Returns whether the file at `path` belongs to this shard.
    pub fn contains(self, path: &FsPath) -> bool {
        // A CRC is linear, so similar names would share shards. Fibonacci hashing mixes its bits.
        let hash = crc32c::crc32c(path.as_str().as_bytes()).wrapping_mul(0x9e37_79b9);
        (u64::from(hash) * u64::from(self.count)) >> 32 == u64::from(self.index)
    }
}

impl FromStr for Shard {
    type Err = FsError;

    fn from_str(text: &str) -> Result<Self, FsError> {
        let parse =
            |(index, count): (&str, &str)| Self::new(index.parse().ok()?, count.parse().ok()?);
        text.split_once('/').and_then(parse).ok_or_else(|| {
            let message = "expected a shard I/N with I from 0 to N - 1, such as 0/8";
            FsError::new(ErrorKind::InvalidArgument, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_files_are_spread_evenly_over_disjoint_shards() {
        for count in [1, 2, 7, 16] {
            let mut sizes = vec![0; count as usize];
            for number in 0..1000 * count {
                let path = FsPath::new(&format!("/data/train-{number:05}.tar")).unwrap();
                let is_owner = |index: &u32| Shard::new(*index, count).unwrap().contains(&path);
                let owners: Vec<u32> = (0..count).filter(is_owner).collect();
                assert_eq!(owners.len(), 1, "{path}");
                sizes[owners[0] as usize] += 1;
            }
            assert!(
                sizes.iter().all(|size| (880..1120).contains(size)),
                "{sizes:?}"
            );
        }
    }

    #[test]
    fn a_shard_needs_an_index_below_its_count() {
        assert_eq!("7/8".parse::<Shard>().ok(), Shard::new(7, 8));
        for text in ["8/8", "0/0", "-1/8", "1", "1/2/3", ""] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }
}
