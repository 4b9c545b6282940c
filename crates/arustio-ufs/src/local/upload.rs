//! Multipart uploads to a local directory.
//!
//! Each part is written at its final offset in the data file and synced before it is acknowledged,
//! so completing an upload of any size is just a rename. The offset is known once all earlier parts
//! have arrived, and is otherwise predicted by assuming equal part sizes. If a part gets no offset
//! or the prediction is wrong, completion has to copy the whole object once. This fallback is meant
//! for small uploads whose parts arrive in an unusual order.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::commit::StagedObject;
use super::tree::{Tree, blocking};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::{Payload, Written};
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId};

/// The name of the staging file in which an upload's parts are concatenated. It is needed only if
/// some parts were not written directly at their final offsets.
const ASSEMBLED_FILE: &str = "whole";

/// A multipart upload to a local store.
#[derive(Debug)]
pub(super) struct LocalUpload {
    tree: Arc<Tree>,
    staged: Arc<StagedObject>,
    parts: Arc<Mutex<PartLayout>>,
}

/// Tracks where each part of an upload is stored.
#[derive(Debug, Default)]
struct PartLayout {
    /// The assumed size of every part except the last, in bytes: the size of the first part to
    /// arrive.
    part_size: Option<u64>,
    placed: BTreeMap<u32, Part>,
    /// The byte ranges of the data file that are assigned to parts, as a map from start to end
    /// offset.
    reserved_ranges: BTreeMap<u64, u64>,
    /// The number of consecutive parts received, starting from part 1, and their total size in
    /// bytes.
    contiguous_prefix: (u32, u64),
    /// The numbers of the parts that have been written and synced.
    written: BTreeSet<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Part {
    length: u64,
    /// The part's offset in the data file, or `None` if it is stored in a separate file.
    offset: Option<u64>,
}

impl PartLayout {
    /// Reserves space for part `number` in the upload's data file. If earlier parts are still
    /// missing, the offset is predicted by assuming that all parts have the same size. If the part
    /// does not fit at that offset, the returned `Part` has no offset.
    fn assign_offset(&mut self, number: u32, length: u64) -> Part {
        match self.placed.get(&number) {
            Some(part) if part.length == length => return *part,
            Some(_) => self.remove_part(number),
            None => {}
        }
        let (count, end) = self.contiguous_prefix;
        let part_size = *self.part_size.get_or_insert(length);
        let offset = if number == count + 1 {
            end
        } else {
            part_size.saturating_mul(u64::from(number.saturating_sub(1)))
        };
        let fits =
            (number == count + 1 || length <= part_size) && self.is_range_free(offset, length);
        let part = Part {
            length,
            offset: fits.then_some(offset),
        };
        if let Some(offset) = part.offset.filter(|_| length > 0) {
            self.reserved_ranges
                .insert(offset, offset.saturating_add(length));
        }
        self.placed.insert(number, part);
        self.extend_contiguous_prefix();
        part
    }

    /// Returns whether the byte range overlaps no reserved range.
    fn is_range_free(&self, offset: u64, length: u64) -> bool {
        let before = self
            .reserved_ranges
            .range(..offset.saturating_add(length))
            .next_back();
        before.is_none_or(|(_, end)| *end <= offset)
    }

    /// Removes the record of part `number` and frees its reserved range. This is called when the
    /// part is sent again with a different length, which changes where all later parts belong.
    fn remove_part(&mut self, number: u32) {
        if let Some(offset) = self.placed.remove(&number).and_then(|part| part.offset) {
            self.reserved_ranges.remove(&offset);
        }
        self.contiguous_prefix = (0, 0);
        self.extend_contiguous_prefix();
    }

    fn extend_contiguous_prefix(&mut self) {
        while let Some(part) = self.placed.get(&(self.contiguous_prefix.0 + 1)) {
            self.contiguous_prefix = (
                self.contiguous_prefix.0 + 1,
                self.contiguous_prefix.1.saturating_add(part.length),
            );
        }
    }

    /// Returns the object's size if every part is already at its final offset, or `None` if the
    /// parts have to be reassembled.
    fn length_if_in_place(&self) -> Option<u64> {
        let mut end = 0;
        for part in self.placed.values() {
            if part.length > 0 && part.offset != Some(end) {
                return None;
            }
            end += part.length;
        }
        Some(end)
    }

    /// Records that all parts are now at their final offsets, after reassembly.
    fn mark_assembled(&mut self) {
        let mut end = 0;
        for part in self.placed.values_mut() {
            part.offset = Some(end);
            end += part.length;
        }
        let parts = self.placed.values();
        let bytes = parts.filter(|part| part.length > 0);
        let reserved_ranges =
            bytes.filter_map(|part| Some((part.offset?, part.offset? + part.length)));
        self.reserved_ranges = reserved_ranges.collect();
    }
}

impl LocalUpload {
    pub(super) fn new(tree: Arc<Tree>, staged: StagedObject) -> Self {
        Self {
            tree,
            staged: Arc::new(staged),
            parts: Arc::default(),
        }
    }
}

fn part_file_name(number: u32) -> String {
    format!("part-{number}")
}

/// Writes `payload` to `file`, starting at the offset `position`.
pub(super) fn write_at(file: &File, payload: &Payload, mut position: u64) -> io::Result<()> {
    for chunk in payload.chunks() {
        file.write_all_at(chunk, position)?;
        position += chunk.len() as u64;
    }
    Ok(())
}

#[async_trait]
impl Upload for LocalUpload {
    fn id(&self) -> &UploadId {
        self.staged.id()
    }

    async fn put_part(&self, number: u32, payload: Payload, _deadline: Duration) -> Result<()> {
        let staged = Arc::clone(&self.staged);
        let parts = Arc::clone(&self.parts);
        blocking(&self.tree, move |_| {
            let part = parts.lock().assign_offset(number, payload.len());
            let (file, position) = match part.offset {
                Some(offset) => (staged.data()?, offset),
                None => (staged.create(&part_file_name(number))?, 0),
            };
            let written = write_at(&file, &payload, position);
            // Sync now, so that completion has little to flush within its deadline.
            let synced = written.and_then(|()| file.sync_data());
            synced.map_err(|error| staged.io_error(error))?;
            parts.lock().written.insert(number);
            Ok(())
        })
        .await
    }

    async fn detach(&self) -> Result<()> {
        let staged = Arc::clone(&self.staged);
        blocking(&self.tree, move |_| staged.detach()).await
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        let staged = Arc::clone(&self.staged);
        let parts = Arc::clone(&self.parts);
        blocking(&self.tree, move |tree| {
            let mut parts = parts.lock();
            let count = u32::try_from(parts.placed.len()).unwrap_or(u32::MAX);
            if parts.written.iter().copied().ne(1..=count) {
                let what = "a part is missing".to_owned();
                let at = tree.location(staged.key());
                return Err(UfsError::InvalidArgument { at, what });
            }
            let to_error = |error: io::Error| staged.io_error(error);
            let mut data = staged.data()?;
            match parts.length_if_in_place() {
                Some(length) => data.set_len(length).map_err(to_error)?,
                None => {
                    data = assemble_parts(&staged, &parts, &data)?;
                    parts.mark_assembled();
                }
            }
            staged.request_permissions(options.permissions);
            staged.commit(&data, &options.mode, deadline_timer)
        })
        .await
    }

    async fn abort(&self, _options: AbortOptions) -> Result<()> {
        let staged = Arc::clone(&self.staged);
        blocking(&self.tree, move |_| {
            staged.discard();
            Ok(())
        })
        .await
    }
}

/// Copies all parts in order into a new file, which replaces the data file, and returns it.
fn assemble_parts(staged: &StagedObject, parts: &PartLayout, data: &File) -> Result<File> {
    let to_error = |error: io::Error| staged.io_error(error);
    let mut assembled = match staged.create_inheriting(ASSEMBLED_FILE) {
        Err(Errno::EXIST) => staged.create(ASSEMBLED_FILE)?,
        created => created.map_err(|error| to_error(error.into()))?,
    };
    assembled.set_len(0).map_err(to_error)?;
    for (number, part) in &parts.placed {
        let (mut source, offset) = match part.offset {
            Some(offset) => (data.try_clone().map_err(to_error)?, offset),
            None => (staged.create(&part_file_name(*number))?, 0),
        };
        source.seek(SeekFrom::Start(offset)).map_err(to_error)?;
        let copied = io::copy(&mut source.take(part.length), &mut assembled).map_err(to_error)?;
        if copied != part.length {
            let message = format!(
                "part {number} has {copied} bytes instead of {}",
                part.length
            );
            return Err(to_error(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                message,
            )));
        }
    }
    staged.replace_data(ASSEMBLED_FILE)?;
    Ok(assembled)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assigns offsets to `(number, length)` parts in arrival order. Returns the offsets, and the
    /// object's size if no reassembly is needed.
    fn assigned_offsets(arrivals: &[(u32, u64)]) -> (Vec<Option<u64>>, Option<u64>) {
        let mut parts = PartLayout::default();
        let placed = arrivals
            .iter()
            .map(|(number, length)| parts.assign_offset(*number, *length).offset);
        let placed = placed.collect();
        (placed, parts.length_if_in_place())
    }

    #[test]
    fn in_order_parts_of_any_size_are_written_in_place() {
        let (placed, ready) = assigned_offsets(&[(1, 4), (2, 4), (3, 8), (4, 8), (5, 3)]);
        assert_eq!(placed, [Some(0), Some(4), Some(8), Some(16), Some(24)]);
        assert_eq!(ready, Some(27));
    }

    #[test]
    fn equal_sized_parts_are_written_in_place_in_any_order() {
        let (placed, ready) = assigned_offsets(&[(3, 4), (1, 4), (5, 2), (4, 4), (2, 4)]);
        assert_eq!(placed, [Some(8), Some(0), Some(16), Some(12), Some(4)]);
        assert_eq!(ready, Some(18));
    }

    #[test]
    fn a_part_never_overlaps_another_part() {
        // Part 3 was placed assuming equal sizes, so the larger part 2 does not fit.
        let (placed, ready) = assigned_offsets(&[(3, 4), (1, 4), (2, 8)]);
        assert_eq!((placed[2], ready), (None, None));
        // The last part arrived first and is shorter than the others.
        let (placed, ready) = assigned_offsets(&[(2, 1), (1, 4)]);
        assert_eq!((placed[1], ready), (None, None));
        // A resent part may have a different length.
        let (placed, ready) = assigned_offsets(&[(1, 4), (2, 4), (3, 4), (2, 3)]);
        assert_eq!((placed[3], ready), (Some(4), None));
        let (placed, ready) = assigned_offsets(&[(1, 4), (2, 4), (2, 5)]);
        assert_eq!((placed[2], ready), (Some(4), Some(9)));
    }
}
