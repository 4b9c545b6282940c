//! Decides whether an edit that replaces a file's data keeps its `Content-Encoding`.

use std::sync::Arc;

use arustio_types::headers::{KeptEncoding, ObjectHeaders};
use parking_lot::Mutex;

/// The first bytes of a gzip file: its magic number and the method DEFLATE (RFC 1952).
const GZIP_MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

/// The state of an edit whose data does not start with that of the previous version.
#[derive(Debug)]
pub(super) struct Rewrite {
    /// The headers of the previous version, if the namespace has them.
    recorded_headers: Option<Arc<ObjectHeaders>>,
    first_bytes: Mutex<Vec<u8>>,
}

impl Rewrite {
    pub(super) fn new(recorded_headers: Option<Arc<ObjectHeaders>>) -> Self {
        Self {
            recorded_headers,
            first_bytes: Mutex::default(),
        }
    }

    /// Records that `bytes` are the next bytes of the file.
    pub(super) fn observe(&self, bytes: &[u8]) {
        let mut first_bytes = self.first_bytes.lock();
        let missing = GZIP_MAGIC.len() - first_bytes.len();
        first_bytes.extend(bytes.iter().take(missing));
    }

    /// Returns the encoding that can describe the data so far.
    pub(super) fn kept_encoding(&self) -> KeptEncoding {
        if *self.first_bytes.lock() == GZIP_MAGIC {
            KeptEncoding::Gzip
        } else {
            KeptEncoding::None
        }
    }

    /// Returns the headers to record for a store that has none.
    pub(super) fn kept_headers(&self) -> Option<Arc<ObjectHeaders>> {
        let headers = self.recorded_headers.as_deref()?.clone();
        Some(Arc::new(headers.kept_by_edit(self.kept_encoding())))
    }
}
