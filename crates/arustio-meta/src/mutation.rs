//! Mutation testing: bugs that a test can inject to prove that the simulation's checkers detect
//! them.
//!
//! The code that enforces a rule calls [`Mutations::has`]. In a build without tests that call is
//! the constant `false`, so the compiler removes the faulty branches. There is no global switch: a
//! test injects the bug into the member or namespace that it creates.

/// A deliberate bug that a test can inject into a Raft member, a namespace or a simulated client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(
    not(any(test, feature = "testing")),
    expect(unreachable_pub, reason = "only exported by the `testing` module")
)]
pub enum Mutation {
    /// The leader applies an entry and responds before the entry is committed.
    #[cfg(any(test, feature = "testing"))]
    AnswerBeforeCommit,
    /// Log entries and votes are written without syncing them to disk.
    SkipSync,
    /// Injected bug: the results of requests are not recorded, so a retried request is applied
    /// again.
    DropSessions,
    /// A member serves reads from its local state without obtaining a read index from the group.
    ReadWithoutIndex,
    /// The leader confirms a duplicate ReadIndex request with the heartbeat context of the original.
    ReuseReadContext,
    /// Votes and acknowledgments are sent before they are persisted.
    PersistMessagesEarly,
    /// Installing a snapshot erases the member's vote.
    InstallOverVote,
    /// Injected bug: a store listing is applied to the namespace no matter how stale it is.
    MergeWithoutIndexes,
    /// Injected bug: a session can take over another session's unfinished write or store operation
    /// before that session's lease has expired, so both sessions execute the operation.
    TwoExecutors,
    /// Injected bug: a write or store operation is marked as complete too early, while an object
    /// store request that got no response could still take effect.
    EndTooEarly,
    /// The leader responds to a command before the leases that it outdates have expired.
    #[cfg(any(test, feature = "testing"))]
    SkipWriterHold,
    /// The leader responds to queries while leases that contradict them are still valid.
    #[cfg(any(test, feature = "testing"))]
    SkipReaderHold,
    /// A new leader does not wait for the leases of its predecessor.
    #[cfg(any(test, feature = "testing"))]
    SkipNewLeaderHold,
    /// A follower responds to a linearizable query without waiting for the leader's leases.
    #[cfg(any(test, feature = "testing"))]
    SkipFollowerHold,
    /// The leader holds no response after a change of grants.
    #[cfg(any(test, feature = "testing"))]
    SkipRevocationHold,
    /// A client confuses the epochs of different leaders.
    #[cfg(any(test, feature = "testing"))]
    EpochWithoutTerm,
    /// A client counts a lease from its response instead of its request.
    #[cfg(any(test, feature = "testing"))]
    LeaseFromReceipt,
    /// A client caches a page that is older than a change of which it knows.
    #[cfg(any(test, feature = "testing"))]
    AcceptLatePage,
    /// The leader does not watch the ancestors of a cached directory for renames.
    WatchWithoutAncestors,
    /// A client relies on the location of a directory after its lease has expired.
    #[cfg(any(test, feature = "testing"))]
    LocationOutlivesLease,
    /// A client uses a directory after the leader's watch of it has expired.
    #[cfg(any(test, feature = "testing"))]
    GrantOutlivesWatch,
    /// The discovery of an external name does not end the use of cached listings below it.
    DiscoveryKeepsEpoch,
    /// A client uses a directory for longer than its `sync.interval` allows.
    #[cfg(any(test, feature = "testing"))]
    GrantIgnoresFreshness,
}

/// The bug that a test has injected, if any.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mutations {
    #[cfg(any(test, feature = "testing"))]
    injected: Option<Mutation>,
}

#[cfg(not(any(test, feature = "testing")))]
impl Mutations {
    /// Always returns `false`, because no bug can be injected outside tests.
    pub(crate) const fn has(self, _: Mutation) -> bool {
        false
    }
}

#[cfg(any(test, feature = "testing"))]
impl Mutations {
    /// Injects the given bug, or no bug for `None`.
    pub(crate) const fn new(injected: Option<Mutation>) -> Self {
        Self { injected }
    }

    /// Returns `true` if `mutation` is the injected bug.
    pub(crate) fn has(self, mutation: Mutation) -> bool {
        self.injected == Some(mutation)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Mutation {
    /// All bugs that a test can inject.
    pub const ALL: [Self; 23] = [
        Self::AnswerBeforeCommit,
        Self::SkipSync,
        Self::DropSessions,
        Self::ReadWithoutIndex,
        Self::ReuseReadContext,
        Self::PersistMessagesEarly,
        Self::InstallOverVote,
        Self::MergeWithoutIndexes,
        Self::TwoExecutors,
        Self::EndTooEarly,
        Self::SkipWriterHold,
        Self::SkipReaderHold,
        Self::SkipNewLeaderHold,
        Self::SkipFollowerHold,
        Self::SkipRevocationHold,
        Self::EpochWithoutTerm,
        Self::LeaseFromReceipt,
        Self::AcceptLatePage,
        Self::WatchWithoutAncestors,
        Self::LocationOutlivesLease,
        Self::GrantOutlivesWatch,
        Self::DiscoveryKeepsEpoch,
        Self::GrantIgnoresFreshness,
    ];

    /// Returns the mutation's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AnswerBeforeCommit => "answer-before-commit",
            Self::SkipSync => "skip-sync",
            Self::DropSessions => "drop-sessions",
            Self::ReadWithoutIndex => "read-without-index",
            Self::ReuseReadContext => "reuse-read-context",
            Self::PersistMessagesEarly => "persist-messages-early",
            Self::InstallOverVote => "install-over-vote",
            Self::MergeWithoutIndexes => "merge-without-indexes",
            Self::TwoExecutors => "two-executors",
            Self::EndTooEarly => "end-too-early",
            Self::SkipWriterHold => "skip-writer-hold",
            Self::SkipReaderHold => "skip-reader-hold",
            Self::SkipNewLeaderHold => "skip-new-leader-hold",
            Self::SkipFollowerHold => "skip-follower-hold",
            Self::SkipRevocationHold => "skip-revocation-hold",
            Self::EpochWithoutTerm => "epoch-without-term",
            Self::LeaseFromReceipt => "lease-from-receipt",
            Self::AcceptLatePage => "accept-late-page",
            Self::WatchWithoutAncestors => "watch-without-ancestors",
            Self::LocationOutlivesLease => "location-outlives-lease",
            Self::GrantOutlivesWatch => "grant-outlives-watch",
            Self::DiscoveryKeepsEpoch => "discovery-keeps-epoch",
            Self::GrantIgnoresFreshness => "grant-ignores-freshness",
        }
    }

    /// Parses a command-line name. Returns `None` if no mutation has that name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.name() == name)
    }
}
