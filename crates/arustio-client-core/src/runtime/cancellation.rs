//! What happens to a change whose future is dropped.
//!
//! A change runs in its own task, and reports its progress through the functions of this module.
//! They apply to the change that the current task is running, and do nothing in any other task.
//!
//! Invariants:
//! - A change is aborted only while it has no proposal in flight and none accepted. One lock orders
//!   the cancellation and the start of a proposal, so none starts afterward.
//! - A canceled change delays the later calls on overlapping paths until it has ended, or until the
//!   metadata service orders them behind its effects. Once its command is accepted, it delays only
//!   the calls that [reach](Reach) its own entries, because the store can be slow.

use std::sync::Arc;

use arustio_types::{ErrorKind, FsPath};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::error::{FsError, Result};

tokio::task_local! {
    static CURRENT: Arc<Change>;
}

/// The canceled changes that later calls have to wait for. Clients that are built with clones of one
/// value wait for each other's changes too.
#[derive(Debug, Clone, Default)]
pub struct CanceledChanges(Arc<Mutex<Vec<Undecided>>>);

#[derive(Debug)]
struct Undecided {
    paths: Vec<FsPath>,
    /// Whether the metadata service has accepted the change's command. The channel closes when all
    /// later calls may proceed.
    accepted: watch::Receiver<bool>,
}

/// The entries below its path that a call reads.
///
/// A change of a directory needs only `Entry`, because the metadata service makes it wait for the
/// pending operations below that directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Only the entry at the path.
    Entry,
    /// The entry and its direct children.
    Children,
    /// The entry and everything under it.
    Tree,
}

impl Reach {
    /// Returns whether a call on `path` sees the entry `changed`, or depends on it.
    fn includes(self, path: &FsPath, changed: &FsPath) -> bool {
        let is_within = match self {
            Self::Entry => false,
            Self::Children => changed.depth() == path.depth() + 1,
            Self::Tree => true,
        };
        path.starts_with(changed) || (is_within && changed.starts_with(path))
    }
}

impl CanceledChanges {
    /// Returns a future that waits for the changes at, above or below `paths` that have been canceled
    /// so far.
    pub(crate) fn wait_for(
        &self,
        paths: &[FsPath],
        reach: Reach,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut changes = self.0.lock();
        changes.retain(|change| change.accepted.has_changed().is_ok());
        let mut earlier = Vec::new();
        for change in changes.iter() {
            let is_within = |reach: Reach| {
                let includes = |changed| paths.iter().any(|path| reach.includes(path, changed));
                change.paths.iter().any(includes)
            };
            if is_within(Reach::Tree) {
                earlier.push((change.accepted.clone(), is_within(reach)));
            }
        }
        async move {
            for (mut accepted, is_reached) in earlier {
                // This fails, and so stops waiting, when the channel closes.
                let _ = accepted.wait_for(|accepted| *accepted && !is_reached).await;
            }
        }
    }
}

/// The progress of one call that changes the namespace.
#[derive(Debug, Default)]
pub(super) struct Change(Mutex<ChangeState>);

#[derive(Debug, Default)]
struct ChangeState {
    phase: Phase,
    /// Set if the caller has dropped the future. It makes the process wait for the change.
    canceled: Option<TaskTrackerToken>,
    /// Held while later calls have to wait.
    undecided: Option<watch::Sender<bool>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The change can stop at any await point.
    #[default]
    Preparing,
    /// A command is in flight.
    Proposed,
    /// The namespace has a record of the change, but the store can still reject it.
    Accepted,
    /// The outcome is final, and at most its effects remain.
    Decided,
}

impl Change {
    /// Runs `work` as this change.
    pub(super) async fn run<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self, work).await
    }

    /// Records that the caller has dropped the future, and returns whether its task has to be
    /// aborted. Later calls on `paths` wait until this value is dropped, at the latest.
    pub(super) fn cancel(
        &self,
        paths: &[FsPath],
        canceled: &CanceledChanges,
        delay_exit: TaskTrackerToken,
    ) -> bool {
        let mut state = self.0.lock();
        state.canceled = Some(delay_exit);
        if state.phase != Phase::Decided {
            let sender = watch::Sender::new(state.phase == Phase::Accepted);
            let accepted = state.undecided.insert(sender).subscribe();
            let paths = paths.to_vec();
            canceled.0.lock().push(Undecided { paths, accepted });
        }
        state.phase == Phase::Preparing
    }
}

fn with_current<T>(update: impl FnOnce(&mut ChangeState) -> T) -> Option<T> {
    CURRENT.try_with(|change| update(&mut change.0.lock())).ok()
}

/// A command or final store request that is about to be sent. Unless it is rejected, the change runs
/// to completion.
#[derive(Debug)]
pub struct Proposal {
    /// Whether this proposal only completes one that was accepted earlier.
    is_follow_up: bool,
}

impl Proposal {
    /// Starts a proposal. Fails if the change was canceled before it had proposed anything.
    pub fn begin() -> Result<Self> {
        let begin = |state: &mut ChangeState| -> Result<bool> {
            let is_follow_up = state.phase != Phase::Preparing;
            if !is_follow_up {
                state.check_not_canceled()?;
                state.phase = Phase::Proposed;
            }
            Ok(is_follow_up)
        };
        let is_follow_up = with_current(begin).unwrap_or(Ok(true))?;
        Ok(Self { is_follow_up })
    }

    /// Records that the namespace has a record of the change.
    pub fn accepted(self) {
        if self.is_follow_up {
            return;
        }
        with_current(|state| {
            state.phase = Phase::Accepted;
            if let Some(undecided) = &state.undecided {
                undecided.send_replace(true);
            }
        });
    }

    /// Records that the proposal has changed nothing. Fails if the change was canceled.
    pub fn rejected(self) -> Result<()> {
        if self.is_follow_up {
            return Ok(());
        }
        checkpoint()
    }
}

/// Records that every proposal so far is complete, so that the change can stop before its next one.
/// Fails if it was canceled.
pub fn checkpoint() -> Result<()> {
    let reset = |state: &mut ChangeState| {
        state.phase = Phase::Preparing;
        state.check_not_canceled()
    };
    with_current(reset).unwrap_or(Ok(()))
}

/// Records that only the effects of the change remain. They can take hours, and the metadata service
/// already orders other changes behind them, so later calls need not wait.
pub fn set_decided() {
    with_current(|state| {
        if state.phase == Phase::Accepted {
            state.phase = Phase::Decided;
            state.undecided = None;
        }
    });
}

/// Returns whether the change may still be reverted, and if so makes later calls wait for that. A
/// canceled change may not be, because later calls may already have seen it.
pub fn try_reopen() -> bool {
    let reopen = |state: &mut ChangeState| {
        let may_revert = state.canceled.is_none();
        if may_revert && state.phase == Phase::Decided {
            state.phase = Phase::Accepted;
        }
        may_revert
    };
    with_current(reopen).unwrap_or(true)
}

/// Fails if the caller has dropped the future of the change.
pub fn check_not_canceled() -> Result<()> {
    with_current(|state| state.check_not_canceled()).unwrap_or(Ok(()))
}

impl ChangeState {
    fn check_not_canceled(&self) -> Result<()> {
        match self.canceled {
            // No caller receives this error. It only ends the task.
            Some(_) => Err(FsError::new(ErrorKind::Closed, "the call was canceled")),
            None => Ok(()),
        }
    }
}
