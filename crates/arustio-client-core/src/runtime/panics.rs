//! Marks the work whose panic fails only one request, for a process that aborts on other panics.
//!
//! A call of the client resumes its panic in its caller, so its task inherits the caller's marker.
//! A background task does not, because the client would continue without it.

use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static IS_CONTAINED: bool;
}

/// Marks `work` and the client calls that it starts. The caller must survive a panic of `work`, for
/// example by running it in its own task.
pub fn contain_panics<F: Future>(work: F) -> TaskLocalFuture<bool, F> {
    IS_CONTAINED.scope(true, work)
}

/// Returns whether the current thread runs work that [`contain_panics`] has marked. A panic hook may
/// call this.
pub fn is_panic_contained() -> bool {
    IS_CONTAINED.try_with(|it| *it).unwrap_or(false)
}

/// Gives `work` the marker of the current task.
pub(crate) fn inherit_containment<F: Future>(work: F) -> TaskLocalFuture<bool, F> {
    IS_CONTAINED.scope(is_panic_contained(), work)
}
