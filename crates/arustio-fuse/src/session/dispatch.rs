//! Runs the work of a request, and sends its reply.
//!
//! Work that needs no waiting completes on the session's thread. Any other continues as a task, and
//! is *abandoned* if [`Waits`](super::Waits) ends its wait: the kernel gets an error, and the work
//! runs on in the background. Work is never dropped, so operations need not be safe to cancel.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use arustio_client_core::telemetry::timing;
use arustio_types::FsPath;
use fuser::{
    INodeNo, ReplyAttr, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen,
    ReplyWrite, ReplyXattr, Request,
};
use futures::future::BoxFuture;

use rustix::io::Errno;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Session;
use super::convert::TypedListing;
use super::convert::{GENERATION, code, file_attr};
use super::listing::SharedListing;
use super::untyped::UntypedReply;
use super::waits::{CHECK_INTERVAL, Call, CallKind};

use crate::errno::Result;
use crate::inode::{Inode, Source};
use crate::operations::counters::Operation;

use crate::operations::files::Files;
use crate::tasks;

impl Call {
    /// Describes an ordinary request about `inode`, or about one of its entries.
    pub(super) fn new(operation: Operation, request: &Request, inode: INodeNo) -> Self {
        Self {
            id: request.request_id().0,
            operation,
            thread: request.pid(),
            inode: inode.0,
            kind: CallKind::Ordinary,
        }
    }

    pub(super) fn with_kind(self, kind: CallKind) -> Self {
        Self { kind, ..self }
    }
}

impl Session {
    /// Returns the task that ends the waits of dying callers, and those that make no progress.
    pub(crate) fn watch_waits(&self) -> impl Future<Output = ()> + Send + use<> {
        let waits = Arc::clone(&self.waits);
        let files = Arc::clone(&self.files);
        async move {
            loop {
                sleep(CHECK_INTERVAL).await;
                let namespace = &files.entries.namespace;
                let is_dying = |thread| namespace.host.is_dying(thread);
                waits.check(is_dying, |call| match call.kind {
                    // A write can wait for an upload to any store to free disk space.
                    CallKind::Write => namespace.progress(&namespace.root),
                    _ => namespace.progress(&path_of(&files, call.inode)),
                });
            }
        }
    }

    /// Runs `work`, and passes its result to `send` or replies with its error.
    pub(super) fn run<R: Reply, T: Send + 'static>(
        &self,
        call: Call,
        reply: R,
        work: impl Future<Output = Result<T>> + Send + 'static,
        send: impl FnOnce(R, T) + Send + 'static,
    ) {
        self.run_or_release(call, reply, Box::pin(work), send, |_, _| ready(()));
    }

    /// Runs `work` like [`Self::run`]. If the request was abandoned, passes the result to `release`,
    /// which frees the references that the kernel has not received.
    pub(super) fn run_or_release<R: Reply, T: Send + 'static, F: Future<Output = ()> + Send>(
        &self,
        call: Call,
        reply: R,
        mut work: BoxFuture<'static, Result<T>>,
        send: impl FnOnce(R, T) + Send + 'static,
        release: impl FnOnce(Arc<Files>, T) -> F + Send + 'static,
    ) {
        let _runtime = self.runtime.enter();
        let finish = move |files: &Files, reply: R, result: Result<T>| match result {
            Ok(value) => send(reply, value),
            // The kernel's retry would not help a call that is relative to a descriptor.
            Err(Errno::STALE) if is_deleted_directory(files, call.inode) => {
                reply.fail(Errno::NOENT)
            }
            Err(errno) => reply.fail(errno),
        };
        self.files.counters.add_call(call.operation);
        let polled =
            timing::in_call(|| work.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        if let Poll::Ready(result) = polled {
            return finish(&self.files, reply, result);
        }
        let waiting = timing::call(call.operation.name());
        let waits = Arc::clone(&self.waits);
        let files = Arc::clone(&self.files);
        let ended = waits.add(call);
        let abandoned = self.tasks.abandoned.clone();
        let started = Instant::now();
        self.tasks.spawn(async move {
            let timed_work = poll_fn(|context| timing::in_call(|| work.as_mut().poll(context)));
            let errno = tokio::select! {
                biased;
                result = timed_work => {
                    waits.remove(call.id, result.as_ref().err().copied());
                    return finish(&files, reply, result);
                }
                Ok(errno) = ended => errno,
            };
            drop(waiting);
            if errno == Errno::IO {
                report_timeout(&files, call);
            }
            let may_change = matches!(call.kind, CallKind::Ordinary | CallKind::Write);
            let _abandoned = may_change.then(|| abandoned.add(started, call.id));
            reply.fail(errno);
            if let Ok(value) = tasks::run_abandoned(work).await {
                // Boxed, so that this rare case does not enlarge every task.
                Box::pin(release(files, value)).await;
            }
        });
    }

    /// Replies with the entry that `work` finds or creates in the directory of `call`.
    pub(super) fn reply_entry(
        &self,
        call: Call,
        reply: ReplyEntry,
        work: impl Future<Output = Result<Arc<Inode>>> + Send + 'static,
    ) {
        let inodes = Arc::clone(&self.entries.inodes);
        let view = self.view;
        let source = Source::Lookup(Instant::now());
        let send = move |reply: ReplyEntry, inode: Arc<Inode>| {
            let lease = inodes.lease(&inode, call.inode, source);
            let attr = file_attr(&inode, view);
            reply.entry_with_ttls(&lease.attributes, &lease.entry, &attr, GENERATION);
        };
        let release = |files: Arc<Files>, inode: Arc<Inode>| async move {
            files.inodes.forget(inode.number, 1);
        };
        self.run_or_release(call, reply, Box::pin(work), send, release);
    }

    pub(super) fn reply_attr(
        &self,
        call: Call,
        reply: ReplyAttr,
        work: impl Future<Output = Result<Arc<Inode>>> + Send + 'static,
    ) {
        let inodes = Arc::clone(&self.entries.inodes);
        let view = self.view;
        self.run(call, reply, work, move |reply, inode| {
            inodes.record_cached(&inode);
            reply.attr(&inode.attribute_ttl(), &file_attr(&inode, view));
        });
    }

    pub(super) fn reply_empty(
        &self,
        call: Call,
        reply: ReplyEmpty,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        self.run(call, reply, work, |reply, ()| reply.ok());
    }

    /// Runs a wait that has no timeout and is never abandoned. The token that `work` receives is
    /// canceled if the caller gets a signal or the mount stops, and `work` must then return promptly.
    pub(super) fn reply_interruptible<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        call: Call,
        reply: ReplyEmpty,
        work: impl FnOnce(CancellationToken) -> F,
    ) {
        let _runtime = self.runtime.enter();
        self.files.counters.add_call(call.operation);
        let interrupted = self.tasks.stopping.child_token();
        let mut work = Box::pin(work(interrupted.clone()));
        let finish = move |result: Result<()>| match result {
            Ok(()) => reply.ok(),
            Err(errno) => reply.fail(errno),
        };
        if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return finish(result);
        }
        let waits = Arc::clone(&self.waits);
        let waiting = timing::lock_call(call.operation.name());
        let ended = waits.add(call.with_kind(CallKind::Interruptible));
        self.tasks.spawn(async move {
            let result = tokio::select! {
                result = &mut work => result,
                _ = ended => {
                    interrupted.cancel();
                    work.await
                }
            };
            drop(waiting);
            waits.remove(call.id, None);
            finish(result);
        });
    }

    /// Replies with the entries of the open directory `handle` that follow `offset`.
    pub(super) fn reply_listing<L: TypedListing>(
        &self,
        call: Call,
        reply: L,
        handle: u64,
        offset: u64,
    ) {
        let entries = Arc::clone(&self.entries);
        let call = call.with_kind(CallKind::Query);
        let handle = self.directories.get(handle);
        let untyped = UntypedReply::new(Arc::clone(&self.device), call.id, L::WITH_ATTRIBUTES);
        let reply = SharedListing::new(reply, untyped);
        let mut sink = reply.share();
        let prepare = handle.clone().ok().filter(|_| L::WITH_ATTRIBUTES);
        let prepare = prepare.map(|handle| {
            let entries = Arc::clone(&entries);
            async move { handle.prepare_next_reply(&entries).await }
        });
        let tasks = self.tasks.clone();
        let work = async move { handle?.read(&entries, offset, &mut sink).await };
        self.run(call, reply, work, move |reply, ()| {
            reply.send(Ok(()));
            if let Some(prepare) = prepare {
                tasks.spawn(prepare);
            }
        });
    }
}

/// A directory that has a successor stays stale, so that a bind mount of it does not look empty.
fn is_deleted_directory(files: &Files, inode: u64) -> bool {
    (files.inodes.get(inode))
        .is_ok_and(|it| it.placement().is_deleted && !files.inodes.has_successor(&it))
}

/// Returns the path of an inode in the namespace, or the root if it has none.
fn path_of(files: &Files, inode: u64) -> FsPath {
    let entry = files.inodes.get(inode).ok().and_then(|inode| inode.entry());
    let path = entry.and_then(|entry| entry.parent.location().0.join(&entry.name).ok());
    path.unwrap_or_else(|| files.entries.namespace.root.clone())
}

fn report_timeout(files: &Files, call: Call) {
    tracing::warn!(
        "a call on {} failed after {:?} without progress, and a change that it has started may \
         still complete; check the store and the metadata service, or raise `-o timeout`",
        path_of(files, call.inode),
        files.entries.namespace.timeout
    );
    let Ok(inode) = files.inodes.get(call.inode) else {
        return;
    };
    if call.kind == CallKind::Write {
        files.writes.fail_after_timeout(&inode);
    }
    if matches!(call.kind, CallKind::Ordinary | CallKind::Write) {
        // The program goes on before a publish that it has started fails or succeeds.
        files.writes.publisher.unsaved.insert(&inode);
    }
}

/// The reply to a request.
pub(super) trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! impl_reply {
    ($($reply:ty),*) => {$(
        impl Reply for $reply {
            fn fail(self, errno: Errno) {
                self.error(code(errno));
            }
        }
    )*};
}

impl_reply!(ReplyAttr, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry);
impl_reply!(ReplyLock, ReplyOpen, ReplyWrite, ReplyXattr);

impl<L: TypedListing> Reply for SharedListing<L> {
    fn fail(self, errno: Errno) {
        self.send(Err(errno));
    }
}
