//! The ways in which a state can break a guarantee.

use std::fmt;

/// A broken invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ModelViolation {
    /// Content that was acknowledged is no longer under its path.
    LostContent,
    /// An external writer's object that the namespace never showed was replaced or deleted.
    DestroyedExternalObject,
    /// A deleted or renamed file returned to its old path.
    ResurrectedEntry,
    /// An entry has other content than was last acknowledged.
    StaleEntry,
    /// An entry binds its content to an object version that has other bytes.
    WrongSource,
    /// After recovery and a sync, an upload remains, or the namespace differs from the store.
    Leftover,
    /// The old and the new path of a rename are both visible.
    DuplicateEntry,
    /// Recovery cannot complete an intent or effect.
    StuckRecovery,
    /// A write committed without an intent.
    LateWrite,
    /// A copy committed after its rename had ended.
    LateCopy,
    /// An intent was cleared although the store has its object.
    ClearedCommittedWrite,
    /// Acknowledged content exists, but not at the source that its entry records.
    UnreadableFile,
    /// A file that was made private has returned to the namespace as a readable one.
    ExposedFile,
    /// The cleanup of one write aborted the upload of another, whose lease is valid.
    AbortedLiveUpload,
}

impl fmt::Display for ModelViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LostContent => "acknowledged content is lost",
            Self::DestroyedExternalObject => "an external writer's object is destroyed",
            Self::ResurrectedEntry => "a removed entry returns",
            Self::StaleEntry => "an entry has outdated or wrong content",
            Self::WrongSource => "an entry refers to an object with other content",
            Self::Leftover => "an upload or a difference from the store remains after recovery",
            Self::DuplicateEntry => "both paths of a rename are visible",
            Self::StuckRecovery => "recovery cannot complete",
            Self::LateWrite => "a write commits without an intent",
            Self::LateCopy => "a copy commits after its rename has ended",
            Self::ClearedCommittedWrite => "an intent is cleared although its object exists",
            Self::UnreadableFile => "an acknowledged file is temporarily unreadable",
            Self::AbortedLiveUpload => "the upload of a live writer is aborted",
            Self::ExposedFile => "a private file returns as a readable one",
        })
    }
}
