//! Creates, sends and installs a member's snapshots. See `snapshot` for the transfer protocol.

use std::mem;
use std::path::PathBuf;
use std::sync::Arc;

use arustio_types::LogIndex;

use super::Member;
use crate::consensus::membership::Membership;
use crate::consensus::peer::Peer;
use crate::consensus::snapshot::{SnapshotDir, SnapshotPreparer, StateCopy};
use crate::consensus::transport::{Envelope, OutgoingSnapshot};
use crate::consensus::{ReplySender, fail_all};
use crate::error::{FatalError, StoreError};
use crate::state_machine::{LogPosition, StateMachine, StateMachineError};

/// A member's local and received snapshots, and the pending requests for them.
#[derive(Debug)]
pub(super) struct Snapshots {
    pub(super) preparer: Box<dyn SnapshotPreparer>,
    dir: PathBuf,
    /// Counter that gives each snapshot directory of this process a unique name.
    dir_counter: u64,
    current: Option<(LogPosition, Arc<SnapshotDir>)>,
    /// Number of ticks since the current snapshot was last needed.
    idle_ticks: u32,
    flushing: bool,
    pub(super) flush_result: Option<Result<(), StateMachineError>>,
    /// Whether to create a snapshot as soon as the state has been flushed.
    should_create: bool,
    /// Callers waiting for a snapshot to be created.
    pub(super) snapshot_requests: Vec<ReplySender<LogPosition>>,
    /// Callers waiting for a private copy of the state, which is never sent to another member.
    pub(super) copy_requests: Vec<ReplySender<StateCopy>>,
    /// Received snapshots whose Raft message has been passed to raft-rs. Each snapshot is deleted
    /// after raft-rs's resulting work has been processed, whether or not the snapshot was
    /// installed.
    pub(super) received: Vec<(LogPosition, SnapshotDir)>,
    /// A received snapshot whose message has not been passed to raft-rs yet. A later one replaces
    /// it.
    pub(super) arrived: Option<(Vec<u8>, SnapshotDir)>,
}

impl Snapshots {
    pub(super) fn new(preparer: Box<dyn SnapshotPreparer>, dir: PathBuf) -> Self {
        Self {
            preparer,
            dir,
            dir_counter: 0,
            current: None,
            idle_ticks: 0,
            flushing: false,
            flush_result: None,
            should_create: false,
            snapshot_requests: Vec::new(),
            copy_requests: Vec::new(),
            received: Vec::new(),
            arrived: None,
        }
    }

    /// Pairs `envelope` with the current snapshot for sending. Returns `None` if there is no
    /// snapshot at `position`.
    pub(super) fn outgoing(
        &self,
        envelope: Envelope,
        position: LogPosition,
    ) -> Option<OutgoingSnapshot> {
        let (_, dir) = self
            .current
            .as_ref()
            .filter(|(snapshot, _)| *snapshot == position)?;
        Some(OutgoingSnapshot {
            envelope,
            dir: Arc::clone(dir),
            position,
        })
    }

    /// Returns the index of the current snapshot if it is being sent to a member.
    pub(super) fn in_use(&self) -> Option<LogIndex> {
        let used = |snapshot: &&(LogPosition, Arc<SnapshotDir>)| Arc::strong_count(&snapshot.1) > 1;
        self.current
            .as_ref()
            .filter(used)
            .map(|(snapshot, _)| snapshot.index)
    }

    /// Deletes the current snapshot once it has not been needed for more than `max_idle_ticks`.
    ///
    /// raft-rs requests a snapshot again only when the lagging member responds to a heartbeat. A
    /// snapshot deleted before then would be recreated over and over and never sent.
    pub(super) fn release_if_idle(&mut self, peer: &mut Peer, max_idle_ticks: u32) {
        let needed = self.in_use().is_some() || peer.progress().iter().any(|other| other.snapshot);
        self.idle_ticks = if needed {
            0
        } else {
            self.idle_ticks.saturating_add(1)
        };
        if self.idle_ticks > max_idle_ticks && self.current.take().is_some() {
            peer.offer_snapshot(None);
        }
    }

    pub(super) fn fail_all(&mut self, error: &StoreError) {
        fail_all(self.snapshot_requests.drain(..), error);
        fail_all(self.copy_requests.drain(..), error);
    }

    fn next_dir(&mut self, name: &str) -> PathBuf {
        self.dir_counter += 1;
        self.dir.join(format!("{name}-{}", self.dir_counter))
    }
}

impl<S: StateMachine> Member<S> {
    /// Creates a snapshot or a copy of the state if one was requested. The state is first flushed
    /// on a background thread, so a later call completes the work.
    pub(super) fn create_snapshot_if_needed(&mut self) -> Result<(), FatalError> {
        let wanted =
            self.peer.take_snapshot_request() || !self.snapshots.snapshot_requests.is_empty();
        self.snapshots.should_create |= wanted && self.snapshots.in_use().is_none();
        let due = self.snapshots.should_create || !self.snapshots.copy_requests.is_empty();
        if due && !self.snapshots.flushing {
            self.snapshots.flushing = true;
            if let Err(error) = self.snapshots.preparer.start_flush() {
                self.snapshots.flush_result = Some(Err(error));
            }
        }
        let Some(flush_result) = self.snapshots.flush_result.take() else {
            return Ok(());
        };
        self.snapshots.flushing = false;
        let should_create = mem::take(&mut self.snapshots.should_create);
        let created = flush_result.and_then(|()| {
            self.create_copy();
            should_create.then(|| self.create_snapshot()).transpose()
        });
        match created {
            Ok(Some(position)) => self.finish_snapshot_requests(position),
            Ok(None) => Ok(()),
            // A full disk must not stop a member that can keep running without a snapshot.
            Err(error) => {
                tracing::warn!("failed to create a snapshot: {error}");
                let failed = StoreError::Query(Arc::new(error));
                self.snapshots.fail_all(&failed);
                Ok(())
            }
        }
    }

    fn create_snapshot(&mut self) -> Result<LogPosition, StateMachineError> {
        let path = self.snapshots.next_dir("made");
        let dir = Arc::new(SnapshotDir::new(path));
        let position = self.machine.read().snapshot(dir.path())?.position;
        tracing::info!(index = %position.index, "created a snapshot");
        self.snapshots.current = Some((position, dir));
        self.snapshots.idle_ticks = 0;
        self.peer.offer_snapshot(Some(position));
        Ok(position)
    }

    /// Creates one copy of the state and shares it among all callers waiting for one.
    fn create_copy(&mut self) {
        let mut waiting = mem::take(&mut self.snapshots.copy_requests);
        waiting.retain(|reply| !reply.is_closed());
        let Some(last) = waiting.pop() else {
            return;
        };
        let path = self.snapshots.next_dir("copy");
        let dir = Arc::new(SnapshotDir::new(path));
        let created = self.machine.read().snapshot(dir.path());
        let copy = created.map(|applied| StateCopy { dir, applied });
        let copy = copy.map_err(|error| {
            tracing::warn!("failed to create a copy of the state: {error}");
            StoreError::Query(Arc::new(error))
        });
        for reply in waiting {
            let _ = reply.send(copy.clone());
        }
        // Keep no reference here, so that the last reader deletes the directory on its own thread.
        let _ = last.send(copy);
    }

    fn finish_snapshot_requests(&mut self, position: LogPosition) -> Result<(), FatalError> {
        let snapshot_requests = mem::take(&mut self.snapshots.snapshot_requests);
        if snapshot_requests.is_empty() {
            return Ok(());
        }
        self.machine.read().make_durable()?;
        self.peer.compact(position.index)?;
        for reply in snapshot_requests {
            let _ = reply.send(Ok(position));
        }
        Ok(())
    }

    /// Passes the Raft message of a received snapshot to raft-rs, which decides whether to install
    /// the snapshot. Does nothing until the current leader is known.
    pub(super) fn step_arrived_snapshot(&mut self) {
        if self.peer.status().leader.is_none() {
            return;
        }
        let Some((bytes, dir)) = self.snapshots.arrived.take() else {
            return;
        };
        match self.peer.step_snapshot(&bytes) {
            Ok(position) => self.snapshots.received.push((position, dir)),
            Err(reason) => tracing::warn!(reason, "dropped a snapshot from another member"),
        }
    }

    /// Replaces the state with a received snapshot and returns the new applied index.
    pub(super) fn install(
        &mut self,
        install: &(LogPosition, Membership),
    ) -> Result<LogIndex, FatalError> {
        let position = install.0;
        let has_position = |(known, _): &(LogPosition, SnapshotDir)| *known == position;
        let found = self
            .snapshots
            .received
            .iter()
            .find(|known| has_position(known));
        let Some((_, dir)) = found else {
            return Err(FatalError::WrongSnapshot {
                expected: position.index,
                found: LogIndex::default(),
            });
        };
        self.peer.begin_installation(install)?;
        let applied = self.machine.write().install(dir.path())?;
        if applied.position != position {
            return Err(FatalError::WrongSnapshot {
                expected: position.index,
                found: applied.position.index,
            });
        }
        tracing::info!(index = %position.index, "installed a snapshot");
        self.peer.installed(applied);
        self.applied = position.index;
        self.checkpoints.reset(self.applied);
        Ok(position.index)
    }
}
