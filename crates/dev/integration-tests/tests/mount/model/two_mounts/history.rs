//! The history of one round and its checker. Nothing here does I/O.
//!
//! A file is a sequence of fixed-size cells, and each cell names the write that produced it. The
//! checker can therefore tell from content alone whether a write was lost, duplicated or misplaced.

use std::collections::HashMap;
use std::ops::Range;

use rustix::io::Errno;

pub(super) const CELL_BYTES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Actor {
    Mount(usize),
    Bucket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Replaces the whole file with this many 32-byte cells. The first cell holds the write's ID,
    /// and the rest are padding.
    Overwrite(usize),
    /// Appends one record, which identifies the write, to the file.
    Append,
    /// Overwrites the file's 32-byte cell at this index with the write's ID. No other edit uses the
    /// same cell.
    Edit(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The write was acknowledged: `close` or `fsync` succeeded.
    Acknowledged,
    /// The write failed with `ESTALE` or `EBUSY`, and must never take effect.
    Rejected(Errno),
    /// The write failed with `EIO` during a store fault, so its outcome is unknown. It is allowed
    /// to take effect at any time, but at most once.
    InDoubt,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) id: u64,
    pub(super) file: String,
    pub(super) actor: Actor,
    pub(super) change: Change,
    /// The interval from the write's call to its return, on a logical clock that all threads share.
    pub(super) time: Range<u64>,
    pub(super) outcome: Outcome,
}

impl Write {
    pub(super) fn is_rejected(&self) -> bool {
        matches!(self.outcome, Outcome::Rejected(_))
    }

    /// Returns `true` if the write certainly took effect before `time`.
    fn precedes(&self, time: &Range<u64>) -> bool {
        self.outcome == Outcome::Acknowledged && self.time.end < time.start
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Record(u64),
    /// A 32-byte unit of filler data. The value is the ID of the overwrite that produced it.
    Padding(u64),
    Garbage,
}

/// A file's content as a run-length encoded sequence of 32-byte cells. Each cell holds the ID of
/// the write that produced it.
pub(super) type Content = Vec<(Cell, usize)>;

/// Returns the data for the write with ID `id`, as `cells` units of 32 bytes. The first unit is a
/// record that holds the ID, and the rest are padding.
pub(super) fn encode(id: u64, cells: usize) -> Vec<u8> {
    let padding = format!("padding {id:023}\n").repeat(cells - 1);
    format!("record  {id:023}\n{padding}").into_bytes()
}

pub(super) fn decode(bytes: &[u8]) -> Content {
    let parse = |cell: &[u8]| {
        let text = str::from_utf8(cell).ok()?.strip_suffix('\n')?;
        match text.split_at_checked(8)? {
            ("record  ", id) if id.len() == 23 => id.parse().ok().map(Cell::Record),
            ("padding ", id) if id.len() == 23 => id.parse().ok().map(Cell::Padding),
            _ => None,
        }
    };
    let mut content = Content::new();
    let mut previous = None;
    for cell in bytes.chunks(CELL_BYTES) {
        match content.last_mut() {
            Some((_, count)) if previous == Some(cell) => *count += 1,
            _ => content.push((parse(cell).unwrap_or(Cell::Garbage), 1)),
        }
        previous = Some(cell);
    }
    content
}

#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) file: String,
    pub(super) actor: Actor,
    pub(super) time: Range<u64>,
    /// The contents that the read returned, one element per file. Empty if the file was missing.
    /// Has several elements if the read covered an append-only log and its rotated files.
    pub(super) parts: Vec<Content>,
    /// `true` if the read covered the file's entire data. `false` if the file is a log and some
    /// appended records could be in rotated files that were not read.
    pub(super) complete: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
    /// `true` if the mounts may read old files because `names.ttl` is set. A mount then has to
    /// see only its own writes, and not those of the other mount.
    pub(super) names_ttl: bool,
}

impl History {
    /// Checks the recorded reads and writes for consistency. The error describes the first
    /// violation and the writes to the affected file.
    pub(super) fn check(&self) -> Result<(), String> {
        let by_id: HashMap<_, _> = self.writes.iter().map(|write| (write.id, write)).collect();
        for read in &self.reads {
            let result = self.check_read(read, &by_id);
            result.map_err(|problem| {
                let writes = self.describe_writes(&read.file, read.time.end);
                format!("{problem}\nin {read:?}\n{writes}")
            })?;
        }
        for write in &self.writes {
            if self.is_spurious_conflict(write) {
                let writes = self.describe_writes(&write.file, write.time.end);
                return Err(format!("ESTALE without a conflict: {write:?}\n{writes}"));
            }
        }
        Ok(())
    }

    /// Lists the last writes to `file` that started before `time`.
    pub(super) fn describe_writes(&self, file: &str, time: u64) -> String {
        let lines: Vec<_> = (self.writes_to(file))
            .filter(|write| write.time.start < time)
            .map(|write| format!("  {write:?}"))
            .collect();
        let recent = &lines[lines.len().saturating_sub(30)..];
        format!("recent writes to {file}:\n{}", recent.join("\n"))
    }

    fn writes_to(&self, file: &str) -> impl Iterator<Item = &Write> {
        self.writes.iter().filter(move |write| write.file == file)
    }

    fn check_read(&self, read: &Read, by_id: &HashMap<u64, &Write>) -> Result<(), String> {
        let mut seen: Vec<&Write> = Vec::new();
        for part in &read.parts {
            for write in check_content(part, read, by_id)? {
                if seen.iter().any(|other| other.id == write.id) {
                    return Err(format!("duplicated: {write:?}"));
                }
                seen.push(write);
            }
        }
        if !read.complete {
            return Ok(());
        }
        let base = (seen.iter()).find(|write| matches!(write.change, Change::Overwrite(_)));
        for write in self.writes_to(&read.file) {
            let overwritten = base.is_some_and(|base| !base.precedes(&write.time));
            let present = seen.iter().any(|other| other.id == write.id);
            if self.must_see(read, write) && !present && !overwritten {
                return Err(format!("lost or stale: {write:?}"));
            }
        }
        Ok(())
    }

    /// Returns `true` if the consistency rules require `read` to see the data of `write`, or the
    /// data of a later overwrite.
    fn must_see(&self, read: &Read, write: &Write) -> bool {
        let visible = match (read.actor, write.actor) {
            (Actor::Bucket, _) => true,
            // A mount sees changes in the bucket only after `sync.interval`.
            (Actor::Mount(_), Actor::Bucket) => false,
            (reader, writer) => reader == writer || !self.names_ttl,
        };
        visible && write.precedes(&read.time)
    }

    /// Returns `true` if a write failed with `ESTALE` although no other actor wrote concurrently, and
    /// it is not an overwrite after a read that missed a version.
    fn is_spurious_conflict(&self, write: &Write) -> bool {
        let conflicts = |other: &Write| {
            other.actor != write.actor
                && !other.is_rejected()
                && !other.precedes(&write.time)
                && other.time.start < write.time.end
        };
        write.outcome == Outcome::Rejected(Errno::STALE)
            && !self.writes_to(&write.file).any(conflicts)
            && !(matches!(write.change, Change::Overwrite(_)) && self.follows_stale_read(write))
    }

    /// Returns `true` if the writer's last read of the file lacks a write that it was allowed to miss.
    fn follows_stale_read(&self, write: &Write) -> bool {
        let is_earlier = |read: &&Read| {
            (&read.file, read.actor) == (&write.file, write.actor)
                && read.time.end < write.time.start
                && !read.parts.is_empty()
        };
        let Some(read) = self.reads.iter().rfind(is_earlier) else {
            return false;
        };
        let is_seen = |other: &Write| {
            let mut cells = read.parts.iter().flatten();
            cells.any(|(cell, _)| *cell == Cell::Record(other.id))
        };
        let is_overwritten = |other: &Write| {
            self.writes_to(&write.file).any(|later| {
                matches!(later.change, Change::Overwrite(_))
                    && is_seen(later)
                    && other.precedes(&later.time)
            })
        };
        self.writes_to(&write.file).any(|other| {
            (other.actor == Actor::Bucket || self.names_ttl && other.actor != write.actor)
                && !other.is_rejected()
                && other.time.start < write.time.end
                && !is_seen(other)
                && !is_overwritten(other)
        })
    }
}

/// Checks that the file data in `content` is consistent with the recorded writes, and returns the
/// writes that it contains, in file order.
///
/// The data consists of 32-byte cells, each tagged with a write ID. Fails if a cell is corrupt,
/// duplicated, missing, at the wrong offset, or from a rejected write.
fn check_content<'a>(
    content: &Content,
    read: &Read,
    by_id: &HashMap<u64, &'a Write>,
) -> Result<Vec<&'a Write>, String> {
    let mut writes: Vec<&Write> = Vec::new();
    let mut position = 0;
    let mut base_cells = 0;
    for &(cell, count) in content {
        match cell {
            Cell::Garbage => return Err(format!("corrupt: cell {position} is not a record")),
            Cell::Padding(id) => {
                let of_base = writes.first().is_some_and(|base| base.id == id);
                if !of_base || position + count > base_cells {
                    return Err(format!("corrupt: cell {position} is from another version"));
                }
            }
            Cell::Record(id) => {
                let unknown = || format!("misplaced: record {id} is not from this round");
                let write = *by_id.get(&id).ok_or_else(unknown)?;
                let in_position = match write.change {
                    Change::Overwrite(cells) => {
                        base_cells = cells;
                        position == 0
                    }
                    Change::Append => position >= base_cells,
                    Change::Edit(index) => position == index,
                };
                // Only appends are ordered by their position.
                let follows_later_write = write.change == Change::Append
                    && writes.iter().any(|other| {
                        !matches!(other.change, Change::Edit(_)) && write.precedes(&other.time)
                    });
                let problem = if count > 1 || writes.iter().any(|other| other.id == id) {
                    Some("duplicated")
                } else if write.file != read.file || !in_position {
                    Some("misplaced")
                } else if write.is_rejected() {
                    Some("rejected but visible")
                } else if write.time.start > read.time.end || follows_later_write {
                    Some("out of order")
                } else {
                    None
                };
                if let Some(problem) = problem {
                    return Err(format!("{problem} at cell {position}: {write:?}"));
                }
                writes.push(write);
            }
        }
        position += count;
    }
    if position < base_cells {
        Err(format!("truncated: {position} of {base_cells} cells"))
    } else {
        Ok(writes)
    }
}

mod tests {
    use super::*;

    /// Returns a sample history in which mount 0 overwrites `f` twice, appends twice and edits it.
    /// Write 5 goes to another file. The writes do not overlap, and then mount 1 reads `bytes`.
    fn history(bytes: &[u8]) -> History {
        let changes = [
            Change::Overwrite(3),
            Change::Overwrite(3),
            Change::Append,
            Change::Append,
            Change::Edit(2),
            Change::Append,
        ];
        let writes = (0..).zip(changes).map(|(id, change)| Write {
            id,
            file: if id == 5 { "other" } else { "f" }.to_owned(),
            actor: Actor::Mount(0),
            change,
            time: id * 10..id * 10 + 5,
            outcome: Outcome::Acknowledged,
        });
        History {
            writes: writes.collect(),
            reads: vec![Read {
                file: "f".to_owned(),
                actor: Actor::Mount(1),
                time: 100..105,
                parts: vec![decode(bytes)],
                complete: true,
            }],
            names_ttl: false,
        }
    }

    /// Returns sample file data. It starts with `cells` 32-byte units from the overwrite with ID
    /// `base`, followed by one appended record for each write ID in `records`.
    fn file(base: u64, cells: usize, records: &[u64]) -> Vec<u8> {
        let records = records.iter().flat_map(|id| encode(*id, 1));
        encode(base, cells).into_iter().chain(records).collect()
    }

    #[track_caller]
    fn assert_violation(history: &History, expected: &str) {
        let violation = history.check().unwrap_err();
        assert!(violation.starts_with(expected), "{violation}");
    }

    #[test]
    fn checker_rejects_doctored_contents() {
        let correct = file(1, 2, &[4, 2, 3]);
        history(&correct).check().unwrap();
        let torn = [&encode(1, 1), &encode(0, 3)[CELL_BYTES..]].concat();
        for (bytes, expected) in [
            (file(1, 2, &[4, 2]), "lost"),
            (file(1, 3, &[2, 3]), "lost"),
            (file(0, 2, &[4, 2, 3]), "lost"),
            (Vec::new(), "lost"),
            (file(1, 2, &[4, 2, 3, 3]), "duplicated"),
            (file(1, 2, &[4, 2, 3, 2]), "duplicated"),
            (file(1, 2, &[4, 2, 3, 5]), "misplaced"),
            (file(1, 2, &[4, 2, 3, 99]), "misplaced"),
            (file(1, 3, &[4, 2, 3]), "misplaced"),
            (file(1, 2, &[2, 3]), "misplaced"),
            (file(1, 2, &[4, 3, 2]), "out of order"),
            (file(1, 2, &[]), "truncated"),
            (correct[..correct.len() - 1].to_vec(), "corrupt"),
            (torn, "corrupt"),
        ] {
            assert_violation(&history(&bytes), expected);
        }
    }

    #[test]
    fn checker_rejects_doctored_outcomes() {
        let mut visible = history(&file(1, 2, &[4, 2, 3]));
        let mut rotated = visible.clone();
        rotated.reads[0].parts.push(decode(&encode(3, 1)));
        assert_violation(&rotated, "duplicated");
        visible.writes[4].outcome = Outcome::Rejected(Errno::STALE);
        assert_violation(&visible, "rejected but visible");

        let mut rejected = history(&file(1, 3, &[2, 3]));
        rejected.writes[4].outcome = Outcome::Rejected(Errno::STALE);
        assert_violation(&rejected, "ESTALE without a conflict");
        rejected.writes[3].actor = Actor::Mount(1);
        rejected.writes[3].time.end = 42;
        rejected.check().unwrap();
    }

    #[test]
    fn checker_accepts_a_rejected_overwrite_only_after_a_read_that_missed_a_version() {
        let after_reading = |bytes: &[u8]| {
            let mut history = history(bytes);
            history.names_ttl = true;
            history.writes.push(Write {
                id: 6,
                actor: Actor::Mount(1),
                time: 110..115,
                outcome: Outcome::Rejected(Errno::STALE),
                ..history.writes[0].clone()
            });
            history
        };
        after_reading(&file(1, 2, &[4, 2])).check().unwrap();
        let current = after_reading(&file(1, 2, &[4, 2, 3]));
        assert_violation(&current, "ESTALE without a conflict");
    }

    #[test]
    fn checker_allows_a_missing_write_only_for_a_documented_reason() {
        let excuses: [fn(&mut History); 5] = [
            |history| history.writes[3].outcome = Outcome::InDoubt,
            |history| history.writes[3].time.end = 101,
            |history| history.writes[3].actor = Actor::Bucket,
            |history| history.writes[1].time.end = 31,
            |history| history.names_ttl = true,
        ];
        for excuse in excuses {
            let mut history = history(&file(1, 2, &[4, 2]));
            excuse(&mut history);
            history.check().unwrap();
        }
        for reader in [Actor::Mount(0), Actor::Bucket] {
            let mut history = history(&file(1, 2, &[4, 2]));
            history.names_ttl = true;
            history.reads[0].actor = reader;
            assert_violation(&history, "lost");
        }
    }
}
