//! Replies with directory entries of the type `DT_UNKNOWN`, which fuser cannot encode.
//!
//! Programs then call `lstat` if they need the type. The reply is written directly to the device, in
//! the format of `fuse_dirent` and `fuse_direntplus` in `linux/fuse.h`.

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

/// The size of a reply. fuser does not pass on the kernel's limit, which is at least one page.
const MAX_REPLY_BYTES: usize = 4096;
/// The size of `fuse_out_header`.
const HEADER_BYTES: usize = 16;
/// The size of `fuse_entry_out`. With a node id of 0, the kernel ignores the rest of it.
const ENTRY_OUT_BYTES: usize = 128;
const DT_UNKNOWN: u32 = 0;

/// The session's device, which is set before its first request.
pub(crate) type ReplyDevice = Arc<OnceLock<OwnedFd>>;

/// A reply that has no attributes, and so gives the kernel no references.
pub(super) struct UntypedReply {
    device: ReplyDevice,
    request: u64,
    is_plus: bool,
    entries: Vec<u8>,
}

impl UntypedReply {
    pub(super) fn new(device: ReplyDevice, request: u64, is_plus: bool) -> Self {
        Self {
            device,
            request,
            is_plus,
            entries: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds an entry with the `d_type` in `kind`, if that is known. Returns `false` if the reply is full.
    pub(super) fn add(&mut self, offset: u64, name: &str, number: u64, kind: Option<u32>) -> bool {
        let start = self.entries.len();
        self.entries
            .resize(start + usize::from(self.is_plus) * ENTRY_OUT_BYTES, 0);
        self.entries.extend(number.to_ne_bytes());
        self.entries.extend(offset.to_ne_bytes());
        self.entries.extend((name.len() as u32).to_ne_bytes());
        self.entries
            .extend(kind.unwrap_or(DT_UNKNOWN).to_ne_bytes());
        self.entries.extend(name.as_bytes());
        let end = self.entries.len().next_multiple_of(8);
        let fits = end <= MAX_REPLY_BYTES;
        self.entries.resize(if fits { end } else { start }, 0);
        fits
    }

    /// Sends the reply. The kernel then rejects the one that fuser sends for the same request.
    pub(super) fn send(&self) -> std::io::Result<()> {
        let device = self.device.get().ok_or(std::io::ErrorKind::NotConnected)?;
        let length = (HEADER_BYTES + self.entries.len()) as u32;
        let no_error = 0_i32;
        let message = [
            &length.to_ne_bytes()[..],
            &no_error.to_ne_bytes(),
            &self.request.to_ne_bytes(),
            &self.entries,
        ];
        rustix::io::write(device, &message.concat())?;
        Ok(())
    }
}
