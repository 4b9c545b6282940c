//! Reads and writes the checksummed frames of a backup. The reader treats its input as untrusted.

use std::io::{self, Read, Write};

use arustio_proto::common::v1::Bits128;
use xxhash_rust::xxh3::Xxh3;

use super::BackupError;
use crate::migration;

/// Magic bytes at the start of a backup file.
pub(crate) const MAGIC: &[u8; 8] = b"ARUSTIOB";
/// The backup format version that this release reads and writes.
pub(crate) const FORMAT: u32 = 1;
/// Maximum payload size of a frame (one checksummed section of a backup file), in bytes. The reader
/// treats a larger length as corruption.
const MAX_FRAME_BYTES: u32 = 16 << 20;

/// The type of a frame, which is one length-prefixed, checksummed section of a backup file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameKind {
    /// The first section of a backup file, which describes the cluster and the time of the backup.
    BackupHeader = 1,
    /// A batch of key/value records.
    Records = 2,
    /// The last section of a backup file, which holds the totals in a [`Trailer`].
    End = 3,
}

impl FrameKind {
    fn from_code(code: u8) -> Option<Self> {
        let all = [Self::BackupHeader, Self::Records, Self::End];
        all.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// The last section of a backup file: totals that the reader compares with what it has read.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Trailer {
    #[prost(uint64, tag = "1")]
    pub(crate) records: u64,
    /// Order-independent hash of all records in the backup, computed in the same way as the hash
    /// that replicas use to compare their states.
    #[prost(message, optional, tag = "2")]
    pub(crate) state_hash: Option<Bits128>,
    /// XXH3-128 hash of every byte of the backup file before the trailer's own section.
    #[prost(message, optional, tag = "3")]
    pub(crate) hash: Option<Bits128>,
}

/// One record of the state. A `Records` frame is a sequence of these, each prefixed by its length.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KeyValue {
    #[prost(uint32, tag = "1")]
    pub(crate) family: u32,
    #[prost(bytes, tag = "2")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes, tag = "3")]
    pub(crate) value: Vec<u8>,
}

fn checksum(kind: u8, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload)
}

/// Writes frames (length-prefixed, checksummed sections) to a backup file, keeping a running hash
/// and byte count.
pub(crate) struct FrameWriter<'w> {
    to: &'w mut dyn Write,
    hash: Xxh3,
    bytes: u64,
}

impl<'w> FrameWriter<'w> {
    pub(crate) fn begin(to: &'w mut dyn Write) -> Result<Self, BackupError> {
        let mut frames = Self {
            to,
            hash: Xxh3::new(),
            bytes: 0,
        };
        frames.write_bytes(MAGIC)?;
        frames.write_bytes(&FORMAT.to_be_bytes())?;
        Ok(frames)
    }

    fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        let action = "write";
        let written = self.to.write_all(bytes);
        written.map_err(|source| BackupError::Io { action, source })?;
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    pub(crate) fn frame(&mut self, kind: FrameKind, payload: &[u8]) -> Result<(), BackupError> {
        let length = u32::try_from(payload.len()).ok();
        let length = length.filter(|length| *length <= MAX_FRAME_BYTES);
        let length = length.ok_or_else(|| BackupError::Io {
            action: "write a record to",
            source: io::Error::other(
                "the record exceeds the maximum frame size; please report this as a bug",
            ),
        })?;
        self.write_bytes(&[kind as u8])?;
        self.write_bytes(&length.to_be_bytes())?;
        self.write_bytes(&checksum(kind as u8, payload).to_be_bytes())?;
        self.write_bytes(payload)
    }

    /// Returns the hash of all bytes written so far.
    pub(crate) fn hash(&self) -> u128 {
        self.hash.digest128()
    }

    /// Flushes the underlying writer and returns the total number of bytes written.
    pub(crate) fn finish(self) -> Result<u64, BackupError> {
        let action = "write";
        let flushed = self.to.flush();
        flushed.map_err(|source| BackupError::Io { action, source })?;
        Ok(self.bytes)
    }
}

/// Reads and verifies the frames (length-prefixed, checksummed sections) of a backup file.
pub(crate) struct FrameReader<'r> {
    from: &'r mut dyn Read,
    hash: Xxh3,
    offset: u64,
    /// Whether the file has an earlier format, whose records must be migrated.
    pub(crate) needs_migration: bool,
}

impl<'r> FrameReader<'r> {
    /// Reads the magic bytes and the format version. Fails if the file is not a backup or has
    /// another format.
    pub(crate) fn begin(from: &'r mut dyn Read) -> Result<Self, BackupError> {
        let mut frames = Self {
            from,
            hash: Xxh3::new(),
            offset: 0,
            needs_migration: false,
        };
        let mut magic = [0; MAGIC.len()];
        match frames.read_bytes(&mut magic) {
            Ok(()) if magic == *MAGIC => {}
            Ok(()) | Err(BackupError::Truncated { .. }) => return Err(BackupError::NotABackup),
            Err(error) => return Err(error),
        }
        let mut format = [0; 4];
        frames.read_bytes(&mut format)?;
        let found = u32::from_be_bytes(format);
        match found {
            FORMAT => Ok(frames),
            migration::BACKUP_FORMAT => Ok(Self {
                needs_migration: true,
                ..frames
            }),
            0 => Err(frames.corruption_error("the format version is 0")),
            _ => Err(BackupError::UnsupportedFormat {
                found,
                supported: FORMAT,
            }),
        }
    }

    fn read_bytes(&mut self, into: &mut [u8]) -> Result<(), BackupError> {
        let offset = self.offset;
        self.from.read_exact(into).map_err(|source| {
            if source.kind() == io::ErrorKind::UnexpectedEof {
                BackupError::Truncated { at: offset }
            } else {
                BackupError::Io {
                    action: "read",
                    source,
                }
            }
        })?;
        self.hash.update(into);
        self.offset += into.len() as u64;
        Ok(())
    }

    /// Reads the next frame (section) of the backup file, verifies its checksum, and returns its
    /// kind and payload.
    pub(crate) fn next(&mut self) -> Result<(FrameKind, Vec<u8>), BackupError> {
        let mut head = [0; 9];
        self.read_bytes(&mut head)?;
        let [code, length @ .., _, _, _, _] = head;
        let length = u32::from_be_bytes(length);
        if length > MAX_FRAME_BYTES {
            return Err(self.corruption_error(format!("a frame has the invalid length {length}")));
        }
        let mut payload = vec![0; length as usize];
        self.read_bytes(&mut payload)?;
        let [.., a, b, c, d] = head;
        if checksum(code, &payload) != u32::from_be_bytes([a, b, c, d]) {
            return Err(self.corruption_error("frame checksum mismatch"));
        }
        match FrameKind::from_code(code) {
            Some(kind) => Ok((kind, payload)),
            None => Err(self.corruption_error(format!("unknown frame kind {code}"))),
        }
    }

    /// Returns the hash of all bytes read so far.
    pub(crate) fn hash(&self) -> u128 {
        self.hash.digest128()
    }

    /// Returns the number of bytes read so far.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Checks that the input has no more bytes.
    pub(crate) fn finish(&mut self) -> Result<(), BackupError> {
        let mut more = [0; 1];
        match self.from.read(&mut more) {
            Ok(0) => Ok(()),
            Ok(_) => Err(self.corruption_error("unexpected data follows the end frame")),
            Err(source) => Err(BackupError::Io {
                action: "read",
                source,
            }),
        }
    }

    pub(crate) fn corruption_error(&self, detail: impl Into<String>) -> BackupError {
        BackupError::Damaged {
            at: self.offset,
            detail: detail.into(),
        }
    }
}
