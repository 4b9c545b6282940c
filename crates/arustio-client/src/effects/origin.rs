//! Why a client executes an effect, which determines how failures are handled.

use arustio_types::meta::effect::RestoreMode;

/// How this client came to execute an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EffectOrigin {
    /// The effect belongs to a call of this client that is waiting for it.
    Caller,
    /// The effect belongs to a call of this client that has already returned success.
    Acknowledged,
    /// The effect was taken over by an operation that it was blocking, or by `arustio fs pending
    /// --settle`.
    OnDemand,
    /// The effect was taken over by `arustio fs pending --undo`.
    Operator,
    /// The effect was taken over by a background task.
    Background,
}

impl EffectOrigin {
    /// Returns whether the effect had another executor, which may have died at any step.
    pub(super) fn is_taken_over(self) -> bool {
        matches!(self, Self::OnDemand | Self::Operator | Self::Background)
    }

    /// Returns whether a caller is waiting for the effect and receives its result.
    pub(super) fn is_awaited(self) -> bool {
        matches!(self, Self::Caller | Self::OnDemand | Self::Operator)
    }

    /// Returns the origin with which this executor takes over an effect that blocks its own. An
    /// operator's request does not extend to that effect, which may be outside the requested path.
    pub(super) fn for_blocker(self) -> Self {
        if self.is_awaited() {
            Self::OnDemand
        } else {
            Self::Background
        }
    }

    /// Returns the permissions with which this executor restores an entry.
    pub(super) fn restore_mode(self) -> RestoreMode {
        match self {
            Self::Caller => RestoreMode::Original,
            _ => RestoreMode::Private,
        }
    }
}
