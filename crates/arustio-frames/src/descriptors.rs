//! A reader for UNIX sockets that also receives passed file descriptors (`SCM_RIGHTS`).
//!
//! The kernel delivers a descriptor with the first byte of the message that carried it. By the time
//! a header has been read, its descriptor is therefore in the queue, and descriptors are queued in
//! frame order. Reading fails if a peer sends too many unexpected descriptors. Both sides use this:
//! nodes share block descriptors with clients, and clients pass memfds with their writes.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::unix::OwnedReadHalf;

/// Maximum number of file descriptors received per `recvmsg` call. The kernel closes any further
/// descriptors, and their messages then arrive without a descriptor.
const MAX_FDS_PER_RECV: usize = 4;
/// Maximum number of descriptors waiting for their frame to be processed. It exceeds the number of
/// headers that fit in the read buffer.
const MAX_QUEUED_FDS: usize = 256;

/// A FIFO queue of received file descriptors. Clones share the same queue.
#[derive(Debug, Clone, Default)]
pub struct ReceivedFds(Arc<Mutex<VecDeque<OwnedFd>>>);

impl ReceivedFds {
    /// Removes and returns the oldest descriptor, if any.
    pub fn take(&self) -> Option<OwnedFd> {
        self.0.lock().pop_front()
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    fn add(&self, fds: impl Iterator<Item = OwnedFd>) -> io::Result<()> {
        let mut queue = self.0.lock();
        queue.extend(fds);
        if queue.len() > MAX_QUEUED_FDS {
            Err(io::Error::other(
                "the peer sent too many unexpected file descriptors",
            ))
        } else {
            Ok(())
        }
    }
}

/// An `AsyncRead` for a UNIX socket that puts received file descriptors in a [`ReceivedFds`] queue.
#[derive(Debug)]
pub struct FdReader {
    half: OwnedReadHalf,
    descriptors: ReceivedFds,
}

impl FdReader {
    /// Creates a reader that appends received descriptors to `descriptors`.
    pub fn new(half: OwnedReadHalf, descriptors: ReceivedFds) -> Self {
        Self { half, descriptors }
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_RECV))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut slices = [IoSliceMut::new(buffer)];
        let flags = RecvFlags::DONTWAIT;
        #[cfg(target_os = "linux")]
        let flags = flags | RecvFlags::CMSG_CLOEXEC;
        let received = recvmsg(self.half.as_ref(), &mut slices, &mut control, flags)?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                self.descriptors.add(fds)?;
            }
        }
        Ok(received.bytes)
    }
}

impl AsyncRead for FdReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.half.as_ref().poll_read_ready(cx))?;
            let unfilled = buffer.initialize_unfilled();
            let result = self
                .half
                .as_ref()
                .try_io(Interest::READABLE, || self.receive(unfilled));
            match result {
                Ok(read) => {
                    buffer.advance(read);
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}
