//! The decisions of an executor, as state machines that do no I/O.
//! See `docs/design/pending-operations.md`.
//!
//! Each kind of effect has a `step` function, which takes the result of the last action and returns
//! the next one. The last action is an [`End`]. The [`executor`](super::executor) performs the
//! actions. A request that got no response always expires before an `End` that it could contradict.

pub(super) mod delete;
pub(super) mod end;
pub(super) mod marker;
pub(super) mod rename;
#[cfg(test)]
mod tests;
