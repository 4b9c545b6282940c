//! Checks every invariant over the whole state.
//!
//! Any problem found is a bug in Arustio or disk corruption: no user action may cause one. Tests
//! run the check after every random command. An operator runs it on a checkpoint or on the data
//! directory of a stopped server.
//!
//! Memory use does not grow with the number of files. Families are scanned side by side, links to
//! inodes are counted for one batch of inodes at a time, and only pending operations, mounts and
//! problems are kept for the whole state.

mod dentries;
mod other_records;
mod pending_ops;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::ControlFlow;

use arustio_types::meta::mount::MountEntry;
use arustio_types::{FsPath, InodeId, MountId, UfsKey};

use super::state_hash::StateHash;
use super::txn::{Read, Txn};
use super::{resolve, tree};
use crate::engine::record::Counters;
use crate::engine::{Family, KvEngine, KvEngineExt as _, Scan, key, prefix_end};
use crate::error::StateMachineError;
use crate::state_machine::Applied;

/// The maximum number of problems that a report lists. Further ones are only counted.
const MAX_REPORTED_PROBLEMS: usize = 1_000;
/// The maximum number of inodes whose problems are deferred until it is known whether they belong
/// to a deleted tree, where inconsistencies are harmless. Problems of further inodes are reported
/// immediately.
const MAX_SUSPECTS: usize = 100_000;

/// A violated invariant in the metadata state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifyProblem {
    /// The affected inode, if the problem concerns one.
    pub inode: Option<InodeId>,
    /// The path of the affected inode, if it is reachable from the root.
    pub path: Option<FsPath>,
    /// A human-readable description of the problem.
    pub description: String,
}

impl fmt::Display for VerifyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.path, self.inode) {
            (Some(path), Some(inode)) => write!(f, "{path} (inode {inode}): {}", self.description),
            (None, Some(inode)) => write!(f, "inode {inode}: {}", self.description),
            (_, None) => f.write_str(&self.description),
        }
    }
}

/// The result of verifying the whole state: record counts and the problems found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VerifyReport {
    /// The last log entry that was applied to the verified state.
    pub applied: Applied,
    /// The [`StateHash`] computed from the records. Replicas at the same log position have the same
    /// hash.
    pub state_hash: StateHash,
    /// The total number of records of all kinds.
    pub records: u64,
    /// The number of files and directories, including those that are being freed.
    pub inodes: u64,
    /// The number of inodes that are files.
    pub files: u64,
    /// The number of directory entries.
    pub names: u64,
    /// The number of mounts.
    pub mounts: u64,
    /// The number of intents.
    pub intents: u64,
    /// The number of effects.
    pub effects: u64,
    /// The number of client sessions.
    pub sessions: u64,
    /// The number of block nodes, including removed ones.
    pub nodes: u64,
    /// The problems found, up to a limit of 1,000.
    pub problems: Vec<VerifyProblem>,
    /// The number of further problems that are not listed in `problems`.
    pub more_problems: u64,
}

impl VerifyReport {
    /// Returns the number of inodes that are directories.
    pub fn directories(&self) -> u64 {
        self.inodes - self.files
    }

    /// Returns `true` if no problems were found.
    pub fn is_consistent(&self) -> bool {
        self.problems.is_empty()
    }

    fn add(&mut self, inode: Option<InodeId>, description: String) {
        if self.problems.len() < MAX_REPORTED_PROBLEMS {
            self.problems.push(VerifyProblem {
                inode,
                path: None,
                description,
            })
        } else {
            self.more_problems += 1
        }
    }

    fn add_problem(&mut self, description: impl fmt::Display) {
        self.add(None, description.to_string());
    }

    fn add_inode_problem(&mut self, inode: InodeId, description: impl fmt::Display) {
        self.add(Some(inode), description.to_string());
    }
}

struct Verifier<'e> {
    engine: &'e dyn KvEngine,
    txn: Txn<'e>,
    applied: Applied,
    counters: Counters,
    root: InodeId,
    mounts: BTreeMap<MountId, MountEntry>,
    /// The roots of the directory trees that have been unlinked from the namespace but not freed
    /// yet.
    detached: BTreeSet<InodeId>,
    /// The inodes whose objects still have to be moved in the store after a rename.
    moving: BTreeSet<InodeId>,
    /// The large directories whose objects are being moved in steps.
    moving_trees: BTreeSet<InodeId>,
    /// Deferred problem descriptions, by inode. They are discarded if the inode turns out to be in
    /// a deleted tree that awaits garbage collection, because directory counts are not maintained
    /// in such trees.
    suspects: BTreeMap<InodeId, Vec<String>>,
    /// The explicit keys stored in inodes that have no pending rename. Each must match the key that
    /// the inode's path implies.
    explicit_keys: BTreeMap<InodeId, UfsKey>,
    report: VerifyReport,
}

/// Checks every invariant of the state in `engine`, and returns a report of the violations. Fails
/// if the engine cannot be read or a record cannot be decoded.
pub fn verify(engine: &dyn KvEngine) -> Result<VerifyReport, StateMachineError> {
    let txn = Txn::new(engine);
    let mounts = txn.mounts()?;
    let applied: Applied = txn.get(Family::Meta, key::APPLIED)?.unwrap_or_default();
    let mut verifier = Verifier {
        engine,
        applied,
        counters: txn.counters()?,
        root: txn.root()?,
        mounts: mounts.into_iter().map(|mount| (mount.id, mount)).collect(),
        txn,
        detached: BTreeSet::new(),
        moving: BTreeSet::new(),
        moving_trees: BTreeSet::new(),
        suspects: BTreeMap::new(),
        explicit_keys: BTreeMap::new(),
        report: VerifyReport {
            applied,
            ..VerifyReport::default()
        },
    };
    verifier.report.mounts = verifier.mounts.len() as u64;
    verifier.check_meta()?;
    verifier.check_intents()?;
    verifier.check_effects()?;
    verifier.check_garbage()?;
    verifier.check_inodes()?;
    let no_duplicate_links = verifier.check_link_counts()?;
    verifier.check_mounts()?;
    verifier.check_credentials()?;
    verifier.check_access()?;
    verifier.check_settings()?;
    verifier.check_sessions()?;
    verifier.check_nodes()?;
    verifier.check_hash()?;
    verifier.check_reachability(no_duplicate_links)?;
    Ok(verifier.report)
}

/// A callback for each key/value pair of a scan.
type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> Read<()> + 'v;

/// Calls `visit` for each pair of `family` whose key starts with `prefix`.
fn each(engine: &dyn KvEngine, family: Family, prefix: &[u8], visit: &mut Visit<'_>) -> Read<()> {
    let end = prefix_end(prefix);
    let scan = Scan::range(prefix, end.as_deref());
    engine.try_scan(family, scan, |record_key, value| {
        visit(record_key, value).map(ControlFlow::Continue)
    })
}

fn malformed_key(family: Family) -> StateMachineError {
    StateMachineError::Corrupt {
        what: "a key",
        detail: format!("the {family} family has a key with an unexpected format"),
    }
}

impl Verifier<'_> {
    fn check_meta(&mut self) -> Read<()> {
        let report = &mut self.report;
        each(self.engine, Family::Meta, &[], &mut |record_key, _| {
            if !key::ALL_META.contains(&record_key) {
                let record_key = String::from_utf8_lossy(record_key);
                report.add_problem(format!("the meta family has an unknown key {record_key:?}"));
            }
            Ok(())
        })
    }

    /// Reports a problem if `id` is not below its counter `next`, because the ID would be issued
    /// again.
    fn check_id_issued(&mut self, kind: &str, id: u64, next: u64) {
        if id >= next {
            self.report.add_problem(format!(
                "{kind} {id} exists, but the next ID to be issued is {next}"
            ));
        }
    }

    fn defer_problem(&mut self, inode: InodeId, description: String) {
        if self.suspects.len() < MAX_SUSPECTS {
            self.suspects.entry(inode).or_default().push(description)
        } else {
            self.report.add_inode_problem(inode, description)
        }
    }

    fn check_hash(&mut self) -> Read<()> {
        let (state_hash, records) = StateHash::compute(self.engine)?;
        (self.report.state_hash, self.report.records) = (state_hash, records);
        let stored = StateHash::load(self.engine)?;
        if state_hash != stored {
            self.report.add_problem(format!(
                "the computed state hash is {state_hash}, but the stored hash is {stored}"
            ));
        }
        Ok(())
    }

    /// Checks that every directory entry is reachable from the root or from a deleted tree that
    /// awaits garbage collection. Also reports the problems that earlier checks deferred, except
    /// for inodes in deleted trees, and adds the inode's path to each problem.
    ///
    /// The trees are walked only if `no_duplicate_links` is set, because an inode with two entries
    /// can form a cycle.
    fn check_reachability(&mut self, no_duplicate_links: bool) -> Read<()> {
        let mut reached = 0_u64;
        for tree_root in self.detached.iter().filter(|_| no_duplicate_links) {
            self.suspects.remove(tree_root);
            self.explicit_keys.remove(tree_root);
            for node in tree::walk(&self.txn, *tree_root) {
                let inode = node?.id;
                self.suspects.remove(&inode);
                self.explicit_keys.remove(&inode);
                reached += 1;
            }
        }
        for (inode, problems) in std::mem::take(&mut self.suspects) {
            for description in problems {
                self.report.add_inode_problem(inode, description);
            }
        }
        if !no_duplicate_links {
            return Ok(());
        }
        let problems = self.report.problems.iter();
        let problem_inodes: BTreeSet<InodeId> =
            problems.filter_map(|problem| problem.inode).collect();
        let mut paths = BTreeMap::from([(self.root, FsPath::root())]);
        let mut misplaced = Vec::new();
        for node in tree::walk(&self.txn, self.root) {
            let node = node?;
            reached += 1;
            let key = self.explicit_keys.get(&node.id);
            if (key.is_some() || problem_inodes.contains(&node.id))
                && let Ok(path) = FsPath::root().join_relative(&node.relative)
            {
                if let Some(key) = key.filter(|_| !problem_inodes.contains(&node.id))
                    && resolve::is_expected_key(&self.txn, &path, key)?
                {
                    continue;
                }
                misplaced.extend(key.map(|_| node.id));
                paths.insert(node.id, path);
            }
        }
        for inode in misplaced {
            let description = "its object key does not match its path, and no rename is pending";
            self.report.add_inode_problem(inode, description);
        }
        for problem in &mut self.report.problems {
            problem.path = problem.inode.and_then(|inode| paths.get(&inode).cloned());
        }
        if reached != self.report.names {
            let unreachable = self.report.names.abs_diff(reached);
            self.report.add_problem(format!(
                "{unreachable} entries are not reachable from the root or from a tree that is \
                 being freed"
            ));
        }
        Ok(())
    }
}
