//! The kernel's side of the FUSE protocol, with the messages of `linux/fuse.h`, and the state that a
//! mount would otherwise read from `/proc` and the clock.

use std::collections::HashMap;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use arustio_fuse::{Host, Search};
use arustio_testkit::test_cluster::HANG_TIMEOUT;
use arustio_types::{SystemClock, Timestamp, WallClock};
use parking_lot::Mutex;
use rustix::io::{Errno, Result, retry_on_intr};
use rustix::net::{AddressFamily, SendFlags, Shutdown, SocketFlags, SocketType};
use rustix::process::{getegid, geteuid};
use rustix::thread::CapabilitySet;

/// The most data in one message. It fits a socket's default buffer.
pub(super) const MAX_DATA_BYTES: usize = 128 << 10;
/// The ID of the one process that makes all calls, and its lock owner.
pub(super) const PROCESS: u32 = 1;

#[derive(Debug, Clone, Copy)]
pub(super) enum Opcode {
    Lookup = 1,
    Getattr = 3,
    Setattr = 4,
    Readlink = 5,
    Symlink = 6,
    Mkdir = 9,
    Unlink = 10,
    Rmdir = 11,
    Rename = 12,
    Link = 13,
    Open = 14,
    Read = 15,
    Write = 16,
    Release = 18,
    Fsync = 20,
    Flush = 25,
    Init = 26,
    Opendir = 27,
    Readdir = 28,
    Releasedir = 29,
    Fsyncdir = 30,
    Setlk = 32,
    Setlkw = 33,
    Create = 35,
}

/// The fields of a message.
#[derive(Debug, Default)]
pub(super) struct Message(pub(super) Vec<u8>);

impl Message {
    pub(super) fn u32s<const N: usize>(self, values: [u32; N]) -> Self {
        self.bytes(values.map(u32::to_ne_bytes).as_flattened())
    }

    pub(super) fn u64s<const N: usize>(self, values: [u64; N]) -> Self {
        self.bytes(values.map(u64::to_ne_bytes).as_flattened())
    }

    pub(super) fn name(self, name: &str) -> Self {
        self.bytes(name.as_bytes()).bytes(&[0])
    }

    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn u32_at(&self, offset: usize) -> u32 {
        u32::from_ne_bytes(*self.0[offset..].first_chunk().unwrap())
    }

    pub(super) fn u64_at(&self, offset: usize) -> u64 {
        u64::from_ne_bytes(*self.0[offset..].first_chunk().unwrap())
    }
}

/// The connection to one mount.
#[derive(Debug)]
pub(crate) struct Kernel {
    socket: OwnedFd,
    next_request: AtomicU64,
    waiting: Mutex<HashMap<u64, mpsc::Sender<Result<Message>>>>,
    /// The number of writable descriptors, by inode.
    pub(super) writable: Mutex<HashMap<u64, u32>>,
    clock_offset: Mutex<Duration>,
}

impl Kernel {
    /// Returns a kernel, and the descriptor on which its mount receives requests.
    pub(super) fn start() -> (Arc<Self>, OwnedFd) {
        const POSIX_LOCKS: u32 = 1 << 1;
        const ATOMIC_O_TRUNC: u32 = 1 << 3;
        const FLOCK_LOCKS: u32 = 1 << 10;
        const INIT_EXT: u32 = 1 << 30;
        const DIRECT_IO_ALLOW_MMAP: u32 = 1 << (36 - 32);
        let (kind, flags) = (SocketType::SEQPACKET, SocketFlags::CLOEXEC);
        let pair = rustix::net::socketpair(AddressFamily::UNIX, kind, flags, None);
        let (socket, device) = pair.unwrap();
        let kernel = Arc::new(Self {
            socket,
            next_request: 1.into(),
            waiting: Mutex::default(),
            writable: Mutex::default(),
            clock_offset: Mutex::default(),
        });
        let receiver = Arc::clone(&kernel);
        thread::spawn(move || receiver.receive_replies());
        let flags = POSIX_LOCKS | ATOMIC_O_TRUNC | FLOCK_LOCKS | INIT_EXT;
        let init = Message::default().u32s([7, 39, 0, flags, DIRECT_IO_ALLOW_MMAP]);
        kernel.send(Opcode::Init, 0, init.u32s([0; 11]));
        (kernel, device)
    }

    /// Moves the mount's wall clock forward.
    pub(crate) fn advance_clock(&self, duration: Duration) {
        *self.clock_offset.lock() += duration;
    }

    pub(super) fn disconnect(&self) {
        rustix::net::shutdown(&self.socket, Shutdown::Both).unwrap();
    }

    /// Sends a request and waits for its reply.
    pub(super) fn call(&self, opcode: Opcode, inode: u64, body: Message) -> Result<Message> {
        let reply = self.send(opcode, inode, body).recv_timeout(HANG_TIMEOUT);
        let has_timed_out = matches!(reply, Err(mpsc::RecvTimeoutError::Timeout));
        assert!(!has_timed_out || thread::panicking(), "{opcode:?} hangs");
        reply.unwrap_or(Err(Errno::NOTCONN))
    }

    pub(super) fn send(
        &self,
        opcode: Opcode,
        inode: u64,
        body: Message,
    ) -> mpsc::Receiver<Result<Message>> {
        const HEADER_BYTES: u32 = 40;
        let id = self.next_request.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = mpsc::channel();
        self.waiting.lock().insert(id, sender);
        let request = Message::default()
            .u32s([HEADER_BYTES + body.0.len() as u32, opcode as u32])
            .u64s([id, inode])
            .u32s([geteuid().as_raw(), getegid().as_raw(), PROCESS, 0])
            .bytes(&body.0);
        let send = || rustix::net::send(&self.socket, &request.0, SendFlags::NOSIGNAL);
        if retry_on_intr(send).is_err() {
            self.waiting.lock().remove(&id);
        }
        receiver
    }

    /// Passes each reply to its caller. Nothing is cached, so notifications are ignored.
    fn receive_replies(&self) {
        const HEADER_BYTES: usize = 16;
        let mut buffer = Message(vec![0; HEADER_BYTES + MAX_DATA_BYTES]);
        while let Ok(length @ 1..) =
            retry_on_intr(|| rustix::io::read(&self.socket, &mut buffer.0[..]))
        {
            if let Some(caller) = self.waiting.lock().remove(&buffer.u64_at(8)) {
                let _may_not_wait = caller.send(match buffer.u32_at(4).cast_signed() {
                    0 => Ok(Message(buffer.0[HEADER_BYTES..length].to_vec())),
                    error => Err(Errno::from_raw_os_error(-error)),
                });
            }
        }
        self.waiting.lock().clear();
    }
}

impl WallClock for Kernel {
    fn now(&self) -> Timestamp {
        SystemClock.now().plus(*self.clock_offset.lock())
    }
}

impl Host for Kernel {
    fn device_of(&self, _: BorrowedFd<'_>) -> Option<u64> {
        Some(1)
    }

    fn process_of(&self, thread: u32) -> Option<u32> {
        Some(thread)
    }

    fn count_descriptors(&self, _: u32) -> usize {
        0
    }

    fn has_writable(&self, _: u32, _: u64, inode: u64, _: Search) -> bool {
        self.writable.lock().get(&inode).is_some_and(|it| *it > 0)
    }

    fn groups_of(&self, _: u32) -> Option<Vec<u32>> {
        Some(Vec::new())
    }

    fn capabilities_of(&self, _: u32) -> Option<CapabilitySet> {
        None
    }

    fn is_dying(&self, _: u32) -> bool {
        false
    }
}
