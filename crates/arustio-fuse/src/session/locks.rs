//! Translates the lock requests of the FUSE protocol.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arustio_types::meta::LockMode;
use fuser::{FileHandle as HandleNo, LockOwner, LockType, ReplyEmpty, ReplyLock};
use rustix::io::Errno;

use super::Session;
use super::waits::{Call, CallKind};
use crate::errno::Result;
use crate::operations::file_locks::{Holder, Lock, OnConflict, Span};

/// The arguments of `GETLK`, `SETLK` and `SETLKW`.
#[derive(Debug, Clone, Copy)]
pub(super) struct LockRequest {
    handle: u64,
    holder: Holder,
    span: Span,
    kind: LockType,
    pid: u32,
}

impl LockRequest {
    pub(super) fn flock(handle: HandleNo, owner: LockOwner, kind: LockType, pid: u32) -> Self {
        Self {
            handle: handle.0,
            holder: Holder::Flock(owner.0),
            span: Span::WHOLE_FILE,
            kind,
            pid,
        }
    }

    pub(super) fn fcntl(
        handle: HandleNo,
        owner: LockOwner,
        bytes: RangeInclusive<u64>,
        kind: LockType,
        pid: u32,
    ) -> Self {
        let (first, last) = bytes.into_inner();
        Self {
            handle: handle.0,
            holder: Holder::Fcntl(owner.0),
            span: Span { first, last },
            kind,
            pid,
        }
    }

    fn to_lock(self) -> Result<Lock> {
        let mode = match self.kind {
            LockType::Read => LockMode::Shared,
            LockType::Write => LockMode::Exclusive,
            LockType::Unlock => return Err(Errno::INVAL),
        };
        Ok(Lock {
            holder: self.holder,
            span: self.span,
            mode,
            pid: self.pid,
            handle: self.handle,
        })
    }
}

impl Session {
    pub(super) fn test_lock(&self, call: Call, request: LockRequest, reply: ReplyLock) {
        let locks = Arc::clone(&self.file_locks);
        let handle = self.files.handles.get(request.handle);
        let test = async move { locks.test(&handle?.inode, request.to_lock()?).await };
        self.run(call, reply, test, |reply, conflict| match conflict {
            Some(Lock {
                span, mode, pid, ..
            }) => {
                let kind = match mode {
                    LockMode::Shared => LockType::Read,
                    LockMode::Exclusive => LockType::Write,
                };
                reply.locked(span.first, span.last, kind, pid);
            }
            None => reply.locked(0, 0, LockType::Unlock, 0),
        });
    }

    pub(super) fn set_lock(
        &self,
        call: Call,
        request: LockRequest,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        // A release waits for abandoned changes, and must not wait for itself.
        let call = call.with_kind(CallKind::Query);
        let locks = Arc::clone(&self.file_locks);
        let handle = self.files.handles.get(request.handle);
        if request.kind == LockType::Unlock {
            self.reply_empty(call, reply, async move {
                locks
                    .unlock(&handle?.inode, request.holder, request.span)
                    .await
            });
        } else if waits {
            self.reply_interruptible(call, reply, |interrupted| async move {
                let handle = handle?;
                let lock = locks.lock(&handle, request.to_lock()?, OnConflict::Wait);
                interrupted
                    .run_until_cancelled(lock)
                    .await
                    .unwrap_or(Err(Errno::INTR))
            });
        } else {
            self.reply_empty(call, reply, async move {
                locks
                    .lock(&handle?, request.to_lock()?, OnConflict::Fail)
                    .await
            });
        }
    }
}
