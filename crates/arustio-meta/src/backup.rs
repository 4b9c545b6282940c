//! Writes the metadata state to a backup file, and restores a new cluster from one.
//! See `docs/design/metadata-service.md`.
//!
//! ```text
//! magic (8) | format (4)
//! frame = kind (1) | length (4) | CRC-32C of kind and payload (4) | payload
//!   header    once, first: cluster identity, applied position, creation time
//!   records   many: column family, key and value of each record
//!   end       once, last: record count, state hash, hash of all preceding bytes
//! ```
//!
//! Integers are big-endian, and payloads are protobuf messages. Backups are written and read as a
//! stream, with one frame in memory at a time.
//! A file that is truncated, modified or in another format is rejected before any of its
//! contents are trusted.
//!
//! A backup contains all replicated state except what belongs to a running Raft group: its
//! membership, its sessions with their recorded outcomes, credentials and S3 keys. For
//! credentials, it records only which mounts had one. It does contain users, with the hashes of their
//! tokens, and grants. See `restore` for how the remaining state is adjusted.

pub(crate) mod frame;
mod recover;
pub mod restore;

use std::io::{self, Write};
use std::ops::ControlFlow;

use arustio_proto::common::v1::Bits128;
use arustio_proto::convert::ConvertError;
use arustio_types::error::NEWER_FORMAT_ADVICE;
use arustio_types::{Classify, ClusterId, ErrorKind, Incarnation, MountId, Timestamp};
use prost::Message as _;

use crate::engine::key::AccessKey;
use crate::engine::record::session::StoredApplied;
use crate::engine::record::{IdentityRecord, Record, SessionRecord, required_bits};
use crate::engine::{EngineError, Family, KvEngine, KvEngineExt as _, Scan, key};
use crate::error::{FatalError, StateMachineError};
use crate::namespace::StateHash;
use crate::namespace::txn::Txn;
use crate::state_machine::Applied;

pub use recover::Survivor;
pub use restore::{Restored, check, restore};

use frame::{FrameKind, FrameWriter, KeyValue, Trailer};

/// Size, in bytes, at which the backup writer ends one frame (a checksummed section of the file) of
/// records and starts the next.
const TARGET_FRAME_BYTES: usize = 256 << 10;
/// Name and version of this software, as recorded in the backup header.
const SOFTWARE: &str = concat!("arustio ", env!("CARGO_PKG_VERSION"));

/// The column families that a backup contains, each with its ID in the file format. These IDs must
/// never change.
pub(crate) const FAMILIES: [(u32, Family); 10] = [
    (1, Family::Dentries),
    (2, Family::Inodes),
    (3, Family::Mounts),
    (5, Family::Intents),
    (6, Family::Effects),
    (7, Family::Settings),
    (8, Family::Nodes),
    (10, Family::Jobs),
    (11, Family::Meta),
    (12, Family::Access),
];

/// The keys of the `meta` column family that a backup includes.
const BACKED_UP_META_KEYS: [&[u8]; 4] = [key::APPLIED, key::COUNTERS, key::IDENTITY, key::ROOT];

/// An error from writing, reading or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Reading or writing the backup file failed.
    #[error("cannot {action} the backup: {source}")]
    Io {
        /// The operation that failed, such as "read".
        action: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The file does not start with the magic bytes of a backup.
    #[error(
        "this file is not an Arustio metadata backup: use a file written by `arustio admin \
         metadata backup` or `arustio-server metadata backup`"
    )]
    NotABackup,
    /// The backup has a format that this release cannot read.
    #[error(
        "the backup has format {found}, but this release reads format {supported}: {}",
        NEWER_FORMAT_ADVICE
    )]
    UnsupportedFormat {
        /// The format version of the file.
        found: u32,
        /// The newest format version that this release can read.
        supported: u32,
    },
    /// The backup file is truncated: its final section, which holds the totals, is missing or
    /// incomplete.
    #[error(
        "the backup is truncated after {at} bytes: copy the file again, or use an earlier backup"
    )]
    Truncated {
        /// Byte offset of the read that reached the end of the file.
        at: u64,
    },
    /// The file is corrupt: a checksum or structural check failed.
    #[error(
        "the backup is corrupt near byte {at} ({detail}): copy the file again, or use an \
         earlier backup"
    )]
    Damaged {
        /// Approximate byte offset of the corruption.
        at: u64,
        /// A description of the check that failed.
        detail: String,
    },
    /// The data directory to restore into already holds the state of a cluster.
    #[error(
        "a backup can only be restored into an empty data directory, but this one holds the \
         state of cluster {cluster}: empty it, or choose another directory"
    )]
    NotEmpty {
        /// The cluster whose state is in the data directory.
        cluster: ClusterId,
    },
    /// A key/value engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The metadata state cannot be read.
    #[error(transparent)]
    State(#[from] StateMachineError),
    /// The Raft log of the restored cluster cannot be initialized.
    #[error("cannot initialize the Raft log of the restored cluster: {0}")]
    Log(#[source] Box<FatalError>),
}

impl Classify for BackupError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { .. } => ErrorKind::Internal,
            Self::NotABackup => ErrorKind::InvalidArgument,
            Self::UnsupportedFormat { .. } => ErrorKind::Unsupported,
            Self::Truncated { .. } | Self::Damaged { .. } => ErrorKind::Corrupt,
            Self::NotEmpty { .. } => ErrorKind::AlreadyExists,
            Self::Engine(error) => error.kind(),
            Self::State(error) => error.kind(),
            Self::Log(error) => error.kind(),
        }
    }
}

/// The header of a backup, which describes the state in it and when it was taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupHeader {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The cluster's incarnation (a number that changes with every restore) when the backup was
    /// taken.
    pub incarnation: Incarnation,
    /// The last log entry applied to the backed-up state.
    pub applied: Applied,
    /// Wall-clock time at which the backup was taken.
    pub created_at: Timestamp,
    /// Name and version of the software that wrote the backup.
    pub software: String,
    /// The longest TTL of any session that existed at backup time, in milliseconds.
    pub max_lease_ms: u64,
    /// The mounts that had a credential for their object store. The credentials themselves are not
    /// backed up.
    pub credential_mounts: Vec<MountId>,
}

/// The stored message of a [`BackupHeader`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredBackupHeader {
    #[prost(message, optional, tag = "1")]
    cluster: Option<Bits128>,
    #[prost(uint64, tag = "2")]
    incarnation: u64,
    #[prost(message, optional, tag = "3")]
    applied: Option<StoredApplied>,
    #[prost(sint64, tag = "4")]
    created_at: i64,
    #[prost(string, tag = "5")]
    software: String,
    #[prost(uint64, tag = "6")]
    max_lease_ms: u64,
    #[prost(uint64, repeated, tag = "7")]
    credential_mounts: Vec<u64>,
}

impl Record for BackupHeader {
    const WHAT: &'static str = "the backup header";
    type Message = StoredBackupHeader;

    fn to_message(&self) -> StoredBackupHeader {
        StoredBackupHeader {
            cluster: Some(self.cluster.get().into()),
            incarnation: self.incarnation.get(),
            applied: Some(self.applied.to_message()),
            created_at: self.created_at.millis(),
            software: self.software.clone(),
            max_lease_ms: self.max_lease_ms,
            credential_mounts: self.credential_mounts.iter().map(|id| id.get()).collect(),
        }
    }

    fn from_message(stored: StoredBackupHeader) -> Result<Self, ConvertError> {
        Ok(Self {
            cluster: ClusterId::new(required_bits(stored.cluster, "cluster")?),
            incarnation: Incarnation::new(stored.incarnation),
            applied: Applied::from_message(stored.applied.unwrap_or_default())?,
            created_at: Timestamp::from_millis(stored.created_at),
            software: stored.software,
            max_lease_ms: stored.max_lease_ms,
            credential_mounts: stored
                .credential_mounts
                .into_iter()
                .map(MountId::new)
                .collect(),
        })
    }
}

/// The header and size of a backup that was written or read completely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    /// The backup's header.
    pub header: BackupHeader,
    /// Number of records in the backup.
    pub records: u64,
    /// Size of the backup file in bytes.
    pub bytes: u64,
}

/// Writes a backup of `engine` to `to`, and returns its summary.
///
/// The engine must not be written to during the call, so pass a checkpoint or the engine of a
/// stopped server. The caller is responsible for syncing the file.
///
/// # Errors
/// Fails if the state cannot be read or has no cluster identity yet, or if writing to `to` fails.
pub fn write(
    engine: &dyn KvEngine,
    to: &mut dyn Write,
    created_at: Timestamp,
) -> Result<BackupSummary, BackupError> {
    let header = build_header(engine, created_at)?;
    let mut frames = FrameWriter::begin(to)?;
    frames.frame(FrameKind::BackupHeader, &header.encode())?;
    let mut end = Trailer::default();
    for (family_id, family) in FAMILIES {
        write_family(engine, family_id, family, &mut frames, &mut end)?;
    }
    end.hash = Some(frames.hash().into());
    frames.frame(FrameKind::End, &end.encode_to_vec())?;
    Ok(BackupSummary {
        header,
        records: end.records,
        bytes: frames.finish()?,
    })
}

fn build_header(engine: &dyn KvEngine, created_at: Timestamp) -> Result<BackupHeader, BackupError> {
    let txn = Txn::new(engine);
    let identity: Option<IdentityRecord> = txn.get(Family::Meta, key::IDENTITY)?;
    let identity = identity.ok_or_else(|| StateMachineError::Corrupt {
        what: "the cluster identity",
        detail: "it is missing, because this server has not bootstrapped or joined a cluster yet"
            .to_owned(),
    })?;
    let mut max_lease_ms = 0;
    let all = key::RECORDS;
    txn.each(Family::Sessions, all, all, usize::MAX, &mut |_, value| {
        max_lease_ms = max_lease_ms.max(SessionRecord::decode(value)?.ttl);
        Ok(ControlFlow::Continue(()))
    })?;
    let credential_mounts = txn.keys(Family::Credentials, &[], usize::MAX)?;
    let credential_mounts = credential_mounts
        .iter()
        .filter_map(|record_key| key::number(record_key));
    Ok(BackupHeader {
        cluster: identity.cluster,
        incarnation: identity.incarnation,
        applied: txn.get(Family::Meta, key::APPLIED)?.unwrap_or_default(),
        created_at,
        software: SOFTWARE.to_owned(),
        max_lease_ms,
        credential_mounts: credential_mounts.map(MountId::new).collect(),
    })
}

/// Returns whether a backup includes this record of one of [`FAMILIES`].
fn is_backed_up(family: Family, record_key: &[u8]) -> bool {
    match family {
        Family::Meta => BACKED_UP_META_KEYS.contains(&record_key),
        Family::Access => !matches!(
            key::access_key(record_key),
            Some(AccessKey::S3Key(_) | AccessKey::S3KeyOfUser { .. })
        ),
        _ => true,
    }
}

fn write_family(
    engine: &dyn KvEngine,
    family_id: u32,
    family: Family,
    frames: &mut FrameWriter<'_>,
    end: &mut Trailer,
) -> Result<(), BackupError> {
    let mut frame = Vec::new();
    engine.try_scan(family, Scan::all(), |record_key, value| {
        if is_backed_up(family, record_key) {
            let record = KeyValue {
                family: family_id,
                key: record_key.to_vec(),
                value: value.to_vec(),
            };
            frame.extend(record.encode_length_delimited_to_vec());
            end.add_record(family, record_key, value);
        }
        if frame.len() >= TARGET_FRAME_BYTES {
            frames.frame(FrameKind::Records, &std::mem::take(&mut frame))?;
        }
        Ok::<_, BackupError>(ControlFlow::Continue(()))
    })?;
    if frame.is_empty() {
        Ok(())
    } else {
        frames.frame(FrameKind::Records, &frame)
    }
}

impl Trailer {
    /// Adds a key/value record to the backup's record count and to its hash of all records.
    fn add_record(&mut self, family: Family, record_key: &[u8], value: &[u8]) {
        self.records += 1;
        let mut sum = StateHash::from_raw(self.state_hash.map_or(0, u128::from));
        sum.add(family, record_key, value);
        self.state_hash = Some(sum.get().into());
    }
}
