//! What one search explores: a scenario, a kind of store, and the rules in force.

use crate::ids::{Key, PerClient};
use crate::rules::ModelRule;

/// The input of one search.
#[derive(Debug, Clone)]
pub struct ModelConfig {
    pub(crate) bounds: Bounds,
    pub(crate) store: StoreProfile,
    /// One bit for each [`ModelRule`].
    disabled_rules: u64,
}

impl ModelConfig {
    /// Creates a configuration in which all rules apply.
    pub fn new(scenario: Scenario, store: StoreProfile) -> Self {
        Self {
            bounds: scenario.bounds(),
            store,
            disabled_rules: 0,
        }
    }

    /// Returns this configuration with `rules` disabled.
    #[must_use]
    pub fn without(mut self, rules: &[ModelRule]) -> Self {
        for &rule in rules {
            self.disabled_rules |= 1 << rule as u32;
        }
        self
    }

    pub(crate) fn has(&self, rule: ModelRule) -> bool {
        self.disabled_rules & (1 << rule as u32) == 0
    }

    pub(crate) fn allows(&self, operation: Operation) -> bool {
        self.bounds.operations.contains(&operation)
    }
}

/// The behavior of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreProfile {
    /// Enforces every precondition, and gives every object a new version.
    Strict,
    /// Like `Strict`, but a version is a hash of the content, as an ETag is, and all clients write
    /// the same content. A version can therefore return after it was replaced.
    StrictHashed,
    /// Ignores the preconditions of DELETE and of the destination of COPY.
    Lax,
    /// Has the preconditions of `Lax` and the versions of `StrictHashed`.
    LaxHashed,
}

impl StoreProfile {
    /// All profiles.
    pub const ALL: &[Self] = &[Self::Strict, Self::StrictHashed, Self::Lax, Self::LaxHashed];

    pub(crate) fn ignores_conditions(self) -> bool {
        matches!(self, Self::Lax | Self::LaxHashed)
    }

    pub(crate) fn hashes_content(self) -> bool {
        matches!(self, Self::StrictHashed | Self::LaxHashed)
    }
}

/// A set of keys, operations and faults that is small enough to explore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// One operation per client, with a crash, a delayed request, a sync and an external change.
    Core,
    /// A second operation meets what an earlier one left behind.
    Sequence,
    /// Single and multipart writes and deletes of one key.
    Multipart,
    /// The server takes over the work of a client that is still running.
    Takeover,
    /// A directory is removed and created again.
    Directory,
    /// One rename, with two crashes and two external changes.
    Rename,
    /// Renames between two directories.
    ThreeKeys,
    /// Three operations on one key, with every kind of fault.
    OneKey,
    /// The store rejects a delete or a rename, whose file a client can make private.
    Rejection,
    /// A rename queues behind another one that frees its destination.
    Swap,
    /// During a multipart upload, another client writes or renames its file, or removes its directory.
    Successor,
    /// An optimistic delete meets external changes, a crash, and a write of the same key.
    Unlink,
    /// `Core` with a third operation.
    LargeSequence,
    /// `Core` with a second crash and a takeover.
    LargeFaults,
    /// `ThreeKeys` with a third operation, a delayed request and the removal of the directory.
    LargeDirectory,
}

impl Scenario {
    /// The scenarios that take seconds.
    pub const STANDARD: &[Self] = &[
        Self::Core,
        Self::Sequence,
        Self::Multipart,
        Self::Takeover,
        Self::Directory,
        Self::Rename,
        Self::ThreeKeys,
        Self::OneKey,
        Self::Rejection,
        Self::Swap,
        Self::Successor,
        Self::Unlink,
    ];
    /// The scenarios with many millions of states.
    pub const LARGE: &[Self] = &[Self::LargeSequence, Self::LargeFaults, Self::LargeDirectory];

    fn bounds(self) -> Bounds {
        let mut bounds = Bounds::BASE;
        let budget = &mut bounds.budget;
        match self {
            Self::Core => budget.external_changes = 1,
            Self::Sequence => {
                bounds.operation_counts = [2, 1];
                budget.syncs = 0;
            }
            Self::Multipart => {
                bounds.keys = &[Key::A];
                bounds.operations = &[
                    Operation::Write,
                    Operation::MultipartWrite,
                    Operation::Delete,
                ];
                budget.external_changes = 1;
                budget.early_takeovers = 1;
            }
            Self::Takeover => {
                budget.external_changes = 1;
                budget.early_takeovers = 1;
                budget.syncs = 0;
            }
            Self::Directory => {
                bounds.keys = &[Key::Nested];
                bounds.initial_files = &[Key::Nested];
                bounds.operations = &[Operation::Write, Operation::Delete, Operation::Directory];
                bounds.operation_counts = [2, 1];
                budget.delays = 0;
            }
            Self::Rename => {
                bounds.operations = &[Operation::Rename];
                bounds.operation_counts = [1, 0];
                budget.external_changes = 2;
                budget.crashes = 2;
                budget.early_takeovers = 1;
            }
            Self::ThreeKeys => {
                bounds.keys = &Key::ALL;
                bounds.initial_files = &[Key::A, Key::Nested];
                budget.delays = 0;
            }
            Self::OneKey => {
                bounds.keys = &[Key::A];
                bounds.operations = &[Operation::Write, Operation::Delete];
                bounds.operation_counts = [2, 1];
                budget.external_changes = 1;
                budget.early_takeovers = 1;
            }
            Self::Rejection => {
                bounds.operations = &[Operation::Delete, Operation::Rename, Operation::Chmod];
                budget.delays = 0;
                budget.rejections = 1;
            }
            Self::Swap => {
                bounds.keys = &Key::ALL;
                bounds.initial_files = &[Key::A, Key::Nested];
                bounds.operations = &[Operation::Rename, Operation::QueuedRename];
                budget.syncs = 0;
                budget.rejections = 1;
            }
            Self::Successor => {
                bounds.keys = &[Key::A, Key::Nested];
                bounds.initial_files = &[Key::Nested];
                bounds.operations = &[
                    Operation::MultipartWrite,
                    Operation::Rename,
                    Operation::Directory,
                ];
                bounds.operation_counts = [2, 1];
                budget.syncs = 0;
            }
            Self::Unlink => {
                bounds.keys = &[Key::A];
                bounds.operations = &[Operation::Write, Operation::OptimisticDelete];
                budget.external_changes = 1;
            }
            Self::LargeSequence => {
                bounds.operation_counts = [2, 1];
                budget.external_changes = 1;
            }
            Self::LargeFaults => {
                budget.external_changes = 1;
                budget.crashes = 2;
                budget.early_takeovers = 1;
            }
            Self::LargeDirectory => {
                bounds.keys = &Key::ALL;
                bounds.initial_files = &[Key::A, Key::Nested];
                bounds.operations = &[
                    Operation::Write,
                    Operation::Delete,
                    Operation::Rename,
                    Operation::Directory,
                ];
                bounds.operation_counts = [2, 1];
            }
        }
        bounds
    }
}

/// An operation that a client can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A write with a single PUT.
    Write,
    MultipartWrite,
    Delete,
    /// A delete whose first request relies on the store's precondition alone. If that finds another
    /// version, it deletes that one. If a retry does, the caller restores the entry.
    OptimisticDelete,
    Rename,
    /// A rename to a key that a pending rename has yet to free.
    QueuedRename,
    /// Making a file private.
    Chmod,
    /// Removing the directory `d` with its contents, or creating it.
    Directory,
}

/// The limits that make the states of a scenario finite.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) keys: &'static [Key],
    /// The keys that have an object and an entry at the start.
    pub(crate) initial_files: &'static [Key],
    pub(crate) operations: &'static [Operation],
    pub(crate) operation_counts: PerClient<u8>,
    pub(crate) budget: Budget,
}

impl Bounds {
    /// The bounds that each scenario modifies.
    const BASE: Self = Self {
        keys: &[Key::A, Key::B],
        initial_files: &[Key::A],
        operations: &[Operation::Write, Operation::Delete, Operation::Rename],
        operation_counts: [1, 1],
        budget: Budget {
            external_changes: 0,
            delays: 1,
            crashes: 1,
            syncs: 1,
            early_takeovers: 0,
            rejections: 0,
        },
    };
}

/// How often each kind of event can still happen.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct Budget {
    pub(crate) external_changes: u8,
    /// Requests that get no response, and reach the store later or never.
    pub(crate) delays: u8,
    pub(crate) crashes: u8,
    pub(crate) syncs: u8,
    /// Expired leases of clients that are still running.
    pub(crate) early_takeovers: u8,
    /// Copies and deletes that the store rejects although their preconditions hold.
    pub(crate) rejections: u8,
}
