//! Reads a file in chunks, and checks its version after each one.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};

use super::tree::{Tree, blocking};
use crate::error::{Result, UfsError};
use crate::ufs::{ObjectEntry, ReadBody, UfsReadOptions, resolve_range};

/// Maximum number of bytes read from a file per chunk.
const READ_CHUNK_SIZE: u64 = 1 << 20;

/// Starts reading an object or a range of it.
pub(super) async fn read(
    tree: &Arc<Tree>,
    key: &UfsKey,
    options: UfsReadOptions,
) -> Result<ReadBody> {
    let at = tree.location(key);
    let owned_key = key.clone();
    let required = options.required;
    let (file, entry) =
        blocking(tree, move |tree| open_version(tree, &owned_key, required)).await?;
    let range = resolve_range(at, options.range, entry.size)?;
    if let Some(target) = entry.target.clone() {
        let bytes = Bytes::from(target).slice(range.start as usize..range.end as usize);
        let body = futures::stream::iter([Ok(bytes)]).boxed();
        return Ok(ReadBody { entry, range, body });
    }
    let body = FileBody {
        tree: Arc::clone(tree),
        file: file.map(|file| Arc::new(std::fs::File::from(file))),
        key: key.clone(),
        version: entry.version.clone(),
        position: range.start,
        end: range.end,
    };
    Ok(ReadBody {
        entry,
        range,
        body: body.stream(),
    })
}

/// Opens the object `key` and returns its file descriptor and metadata. The descriptor is `None`
/// for a directory or a symbolic link. If `required` is set and the object no longer has that
/// version, fails with `Stale`.
pub(super) fn open_version(
    tree: &Tree,
    key: &UfsKey,
    required: Option<ObjectVersion>,
) -> Result<(Option<OwnedFd>, ObjectEntry)> {
    let at = tree.location(key);
    match (tree.open_object(key)?, required) {
        (Some((_, entry)), Some(version)) if entry.version != version => {
            Err(UfsError::Stale { at })
        }
        (Some(found), _) => Ok(found),
        (None, Some(_)) => Err(UfsError::Stale { at }),
        (None, None) => Err(UfsError::NotFound { at }),
    }
}

/// The state of a streaming read of a local file. Fails with `Stale` if the file changes during the
/// read.
struct FileBody {
    tree: Arc<Tree>,
    file: Option<Arc<std::fs::File>>,
    key: UfsKey,
    version: ObjectVersion,
    position: u64,
    end: u64,
}

impl FileBody {
    fn stream(self) -> BoxStream<'static, Result<Bytes>> {
        try_unfold(self, |mut body| async {
            if body.position >= body.end {
                return Ok(None);
            }
            let chunk = body.read_chunk().await?;
            Ok(Some((chunk, body)))
        })
        .boxed()
    }

    async fn read_chunk(&mut self) -> Result<Bytes> {
        let Some(file) = self.file.clone() else {
            return Ok(Bytes::new());
        };
        let key = self.key.clone();
        let version = self.version.clone();
        let position = self.position;
        let length = (self.end - position).min(READ_CHUNK_SIZE);
        let chunk = blocking(&self.tree, move |tree| {
            let mut bytes = BytesMut::zeroed(usize::try_from(length).unwrap_or(0));
            let read = file.read_exact_at(&mut bytes, position);
            let stale = || UfsError::Stale {
                at: tree.location(&key),
            };
            match read {
                Ok(()) if tree.version_of_file(&key, &file)? == version => Ok(bytes.freeze()),
                Ok(()) => Err(stale()),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(stale()),
                Err(error) => Err(tree.io_error(&key, error)),
            }
        })
        .await?;
        self.position += chunk.len() as u64;
        Ok(chunk)
    }
}
