//! What is written, under which condition, and what became of it.
//!
//! Whole objects, uploads and copies share these words.

use std::fmt;
use std::sync::Arc;

use arustio_types::ObjectVersion;
use bytes::Bytes;

/// Bytes to write, in pieces that need not be contiguous. Cheap to clone.
#[derive(Clone, Default)]
pub struct Payload(Arc<[Bytes]>);

impl Payload {
    /// The length of all pieces.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|piece| piece.len() as u64).sum()
    }

    /// Whether there is no byte.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The pieces in order.
    pub fn pieces(&self) -> &[Bytes] {
        &self.0
    }

    /// All pieces as one; copies unless there is only one.
    pub fn to_bytes(&self) -> Bytes {
        match &*self.0 {
            [] => Bytes::new(),
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.len())
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self(Arc::from([bytes]))
    }
}

impl From<Vec<Bytes>> for Payload {
    fn from(pieces: Vec<Bytes>) -> Self {
        Self(Arc::from(pieces))
    }
}

impl From<&'static str> for Payload {
    fn from(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }
}

/// The condition under which a write takes the name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteMode {
    /// Only if nothing is there.
    CreateOnly,
    /// Whatever is there.
    Replace,
    /// Only if this version is there.
    ReplaceIf(ObjectVersion),
}

/// Who sees to a condition that the store may not obey.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConditionCheck {
    /// The store where it is known to obey, else a look immediately before as well.
    #[default]
    Careful,
    /// Only what the store itself does with the condition: for probing it (U7).
    StoreOnly,
}

/// What a write, a completed upload, a copy or a rename left in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The version that now stands there.
    pub version: ObjectVersion,
    /// An earlier try of the same request got no answer and may still act until the
    /// deadline of the call.
    pub unanswered: bool,
}

impl Written {
    /// A write that was answered at the first try.
    pub fn answered(version: ObjectVersion) -> Self {
        Self {
            version,
            unanswered: false,
        }
    }
}
