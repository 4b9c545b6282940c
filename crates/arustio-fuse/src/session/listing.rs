//! The reply to a request for directory entries.
//!
//! Its first entry determines whether fuser encodes it, or whether it is [untyped](super::untyped). The
//! former ends before a file that may be a symbolic link, and the kernel requests the rest.

use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::convert::TypedListing;
use super::untyped::UntypedReply;
use crate::attributes::Kind;
use crate::errno::Result;
use crate::inode::Inode;
use crate::operations::directory::Sink;

/// A listing that can be sent while entries are still being added. It counts as full from then on.
pub(super) struct SharedListing<L>(Arc<Mutex<Option<Replies<L>>>>);

/// The two forms of a reply, of which at most one has entries.
struct Replies<L> {
    typed: L,
    has_typed: bool,
    untyped: UntypedReply,
}

impl<L: TypedListing> SharedListing<L> {
    pub(super) fn new(typed: L, untyped: UntypedReply) -> Self {
        Self(Arc::new(Mutex::new(Some(Replies {
            typed,
            has_typed: false,
            untyped,
        }))))
    }

    pub(super) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub(super) fn send(self, result: Result<()>) {
        let Some(replies) = self.0.lock().take() else {
            return;
        };
        if replies.untyped.is_empty() {
            return replies.typed.send(result);
        }
        if let Err(error) = replies.untyped.send() {
            tracing::debug!(%error, "failed to send directory entries");
        }
        // This reaches the application only if the entries have not.
        replies.typed.send(Err(Errno::IO));
    }

    fn add(&self, add: impl FnOnce(&mut Replies<L>) -> bool) -> bool {
        self.0.lock().as_mut().is_some_and(add)
    }
}

impl<L: TypedListing> Sink for SharedListing<L> {
    fn gives_references(&self) -> bool {
        L::WITH_ATTRIBUTES && self.add(|it| it.untyped.is_empty())
    }

    fn add_number(&mut self, offset: u64, name: &str, number: u64, kind: Kind) -> bool {
        self.add(|it| {
            if !it.untyped.is_empty() {
                return it.untyped.add(offset, name, number, Some(d_type(kind)));
            }
            it.has_typed = true;
            it.typed.add_number(offset, name, number, kind)
        })
    }

    fn add_untyped(&mut self, offset: u64, name: &str, number: u64) -> bool {
        self.add(|it| !it.has_typed && it.untyped.add(offset, name, number, None))
    }

    fn add_inode(&mut self, offset: u64, name: &str, inode: &Arc<Inode>) -> bool {
        self.add(|it| {
            if !it.untyped.is_empty() {
                return it
                    .untyped
                    .add(offset, name, inode.number, Some(d_type(inode.kind)));
            }
            it.has_typed = true;
            it.typed.add_inode(offset, name, inode)
        })
    }
}

/// Returns the `d_type` of `kind`, which is the top four bits of its mode.
fn d_type(kind: Kind) -> u32 {
    let file_type = match kind {
        Kind::File => rustix::fs::FileType::RegularFile,
        Kind::Directory => rustix::fs::FileType::Directory,
        Kind::Symlink => rustix::fs::FileType::Symlink,
    };
    file_type.as_raw_mode() >> 12
}
