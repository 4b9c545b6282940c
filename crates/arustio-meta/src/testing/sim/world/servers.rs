//! Drives the simulated servers: ticks, processing rounds, Raft messages, snapshot transfers and
//! crashes.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::NodeId;
use rand::RngExt as _;

use super::super::faults::Fault;
use super::super::invariants::{Checked, InvariantViolation};
use super::super::server::{Clock, Server};
use super::{Event, World};
use crate::consensus::test_access::{Input, promise};
use crate::consensus::{Envelope, Membership, OutgoingSnapshot, SnapshotDir};
use crate::error::FatalError;
use crate::store::RaftRole;
use crate::testing::faulty::{FaultPlan, WriteFault};

/// Range of the simulated disk latency for one batch of a server's Raft work, in microseconds.
const DISK_LATENCY_US: std::ops::Range<u64> = 50..1_500;
/// Range of the duration of a snapshot transfer, in milliseconds.
const SNAPSHOT_TRANSFER_MS: std::ops::Range<u64> = 10..250;
/// The number of a server's last messages whose duplicates can arrive while it is paused.
const RETAINED_MESSAGES: usize = 32;

impl World<'_> {
    pub(super) fn add_initial_server(&mut self) -> Checked<()> {
        self.add_server(self.initial_membership()).map(drop)
    }

    /// Adds and starts a server. If `initial_members` is empty, it joins the existing group instead
    /// of bootstrapping one.
    pub(super) fn add_server(&mut self, initial_members: Membership) -> Checked<NodeId> {
        let id = self.servers.len() as u64 + 1;
        let reading = Duration::from_millis(self.rng.random_range(0..1_000_000));
        let clock = Clock::new(reading, self.random_clock_rate());
        let server = Server::new(id, initial_members, &self.env, clock);
        self.servers.push(server);
        self.client_state.servers.borrow_mut().push(NodeId::new(id));
        self.boot(self.servers.len() - 1, FaultPlan::default())?;
        Ok(NodeId::new(id))
    }

    /// Returns a random clock rate within 3% of real time.
    pub(super) fn random_clock_rate(&mut self) -> f64 {
        1.0 + f64::from(self.rng.random_range(-3_i32..=3)) / 100.0
    }

    fn boot(&mut self, index: usize, faults: FaultPlan) -> Checked<()> {
        let seed = self.rng.random();
        let server = &mut self.servers[index];
        let is_first_boot = server.boot_count == 0;
        self.env.files.clear(&server.snapshot_dir());
        let id = server.id;
        let booted = server.boot(&self.env, faults, seed);
        if let Err(error) = booted {
            // The server failed during startup. That is acceptable only if the fault was injected.
            return if is_injected(&error) {
                self.crash(index, Fault::CrashInRound);
                Ok(())
            } else {
                Err(InvariantViolation::new(
                    "a member starts again",
                    format!("member {id} failed to start: {error}"),
                ))
            };
        }
        if let Some(process) = self.servers[index].process.as_ref() {
            let state = process.member.peer().inspect();
            if !is_first_boot {
                self.invariants.on_restart(id, &state)?;
            }
        }
        self.next_tick(index);
        self.schedule_round(index);
        Ok(())
    }

    pub(super) fn restart(&mut self, index: usize) -> Checked<()> {
        if self.servers[index].process.is_some() || self.servers[index].removed {
            return Ok(());
        }
        let id = self.servers[index].id;
        self.log(|| format!("member {id} restarts"));
        let faults = FaultPlan::default();
        if self.recovery_start.is_none() && self.rng.random_range(0..12) == 0 {
            faults.fail_at(self.rng.random_range(1..6), WriteFault::After);
        }
        self.boot(index, faults)
    }

    pub(super) fn crash(&mut self, index: usize, fault: Fault) {
        let id = self.servers[index].id;
        self.log(|| format!("member {id} crashes ({})", fault.name()));
        self.fault_counts.record(fault);
        self.servers[index].crash(&mut self.rng);
        let downtime = Duration::from_millis(self.rng.random_range(20..1_500));
        self.queue.schedule_after(downtime, Event::Restart(index));
    }

    fn next_tick(&mut self, index: usize) {
        let server = &self.servers[index];
        let interval = server.clock.tick_interval(self.env.config.tuning.tick);
        self.queue
            .schedule_after(interval, Event::Tick(index, server.boot_count));
    }

    pub(super) fn tick(&mut self, index: usize, boot_count: u64) {
        let now = self.queue.now();
        let server = &mut self.servers[index];
        if server.boot_count != boot_count || server.process.is_none() {
            return;
        }
        if now >= server.stalled_until.max(server.paused_until)
            && let Some(process) = &mut server.process
        {
            process.member.tick();
            self.schedule_round(index);
        }
        self.next_tick(index);
    }

    /// Schedules an event in which a server processes its pending Raft work, unless one is already
    /// scheduled.
    pub(super) fn schedule_round(&mut self, index: usize) {
        let now = self.queue.now();
        let server = &mut self.servers[index];
        let Some(process) = server
            .process
            .as_mut()
            .filter(|process| !process.round_scheduled)
        else {
            return;
        };
        process.round_scheduled = true;
        let disk = Duration::from_micros(self.rng.random_range(DISK_LATENCY_US));
        let stalled = server.stalled_until.saturating_sub(now);
        self.queue
            .schedule_after(stalled + disk, Event::Run(index, server.boot_count));
    }

    pub(super) fn input(&mut self, index: usize, input: Input<arustio_types::meta::Outcome>) {
        if let Some(process) = &mut self.servers[index].process {
            process.inbox.push_back(input);
            self.schedule_round(index);
        }
    }

    pub(super) fn run_round(&mut self, index: usize, boot_count: u64) -> Checked<()> {
        let now = self.queue.now();
        let server = &mut self.servers[index];
        let current = server.boot_count == boot_count;
        let Some(process) = server.process.as_mut().filter(|_| current) else {
            return Ok(());
        };
        process.round_scheduled = false;
        if now < server.stalled_until {
            self.schedule_round(index);
            return Ok(());
        }
        while let Some(input) = process.inbox.pop_front() {
            if !process.member.handle(input) {
                break;
            }
        }
        let has_more_input = !process.inbox.is_empty();
        let result = process.member.run(server.clock.read(now));
        self.dispatch_outgoing();
        if let Err(error) = result {
            return self.handle_fatal_error(index, &error);
        }
        self.after_round(index)?;
        if has_more_input {
            self.schedule_round(index);
        }
        Ok(())
    }

    /// Handles a member's fatal error. Anything other than an injected fault or the member's
    /// removal is a violation.
    fn handle_fatal_error(&mut self, index: usize, error: &FatalError) -> Checked<()> {
        let server = &mut self.servers[index];
        let id = server.id;
        let boot_count = server.boot_count;
        if server
            .process
            .as_ref()
            .is_some_and(|process| process.faults.has_triggered())
            && is_injected(error)
        {
            self.crash(index, Fault::CrashInRound);
            return Ok(());
        }
        let removed = matches!(error, FatalError::Removed { .. });
        if removed && self.was_removed(id) {
            self.log(|| format!("member {id} stops because it was removed"));
            let server = &mut self.servers[index];
            server.process = None;
            server.removed = true;
            self.client_state
                .servers
                .borrow_mut()
                .retain(|known| *known != id);
            return Ok(());
        }
        let detail = format!("member {id} failed after start number {boot_count}: {error}");
        Err(InvariantViolation::new(
            "a member does not fail unexpectedly",
            detail,
        ))
    }

    /// Returns `true` if any replica has applied the log entry that removes member `id`. All
    /// replicas are checked, because a member can learn of its removal from a peer before applying
    /// that entry itself. Member IDs are never reused, so one replica is enough.
    fn was_removed(&self, id: NodeId) -> bool {
        let observations = self.env.observations.lock();
        let memberships = observations
            .iter()
            .filter_map(|observation| match observation {
                super::Observation::LogEntry(observed) => observed.members.as_deref(),
                _ => None,
            });
        let memberships = memberships.filter_map(|bytes| Membership::decode(bytes).ok());
        memberships
            .chain([self.membership()])
            .any(|members| members.removed.contains(&id))
    }

    fn after_round(&mut self, index: usize) -> Checked<()> {
        let server = &mut self.servers[index];
        let id = server.id;
        let boot_count = server.boot_count;
        let Some(process) = &mut server.process else {
            return Ok(());
        };
        self.invariants.on_round(id, process.member.peer())?;
        let status = process.member.status();
        if let Some(lease_server) = &mut process.lease_server {
            lease_server.record_round(&process.machine.read().namespace);
        }
        if status.role == RaftRole::Leader && status.term > self.leader_term {
            self.leader_term = status.term;
            self.client_state.leader.set(Some(id));
        }
        for _ in 0..process.preparer.take_flush_requests() {
            let time = Duration::from_millis(self.rng.random_range(1..80));
            self.queue
                .schedule_after(time, Event::Flushed(index, boot_count));
        }
        self.hash_into_trace(status.commit.get() ^ status.term << 32);
        self.send_responses(index);
        Ok(())
    }

    /// Collects the messages and snapshots that members have sent, and schedules their delivery.
    fn dispatch_outgoing(&mut self) {
        let messages = std::mem::take(&mut *self.env.transport.messages.lock());
        for envelope in messages {
            let from = envelope.from.member.get();
            let to = envelope.to.get();
            if let Some(promise) = promise(&envelope.bytes, envelope.to) {
                let promised = self.invariants.on_promise(envelope.from.member, promise);
                self.violation = self.violation.take().or(promised.err());
            }
            for latency in self.network.send(from, to, &mut self.fault_counts) {
                self.queue
                    .schedule_after(latency, Event::Deliver(envelope.clone()));
            }
        }
        let snapshots = std::mem::take(&mut *self.env.transport.snapshots.lock());
        for snapshot in snapshots {
            let latency = Duration::from_millis(self.rng.random_range(SNAPSHOT_TRANSFER_MS));
            let envelope = &snapshot.envelope;
            let from = envelope.from.member.get();
            let to = envelope.to.get();
            let arrives = !self
                .network
                .send(from, to, &mut self.fault_counts)
                .is_empty();
            if !arrives {
                self.fault_counts.record(Fault::SnapshotLost);
            }
            self.queue
                .schedule_after(latency, Event::SnapshotTransfer(snapshot, arrives));
        }
    }

    pub(super) fn deliver(&mut self, envelope: Envelope) {
        let Some(index) = self.server_index(envelope.to) else {
            return;
        };
        let from = envelope.from.member;
        let knows_sender_removed = |server: &Server| {
            let process = server.process.as_ref();
            process.is_some_and(|process| process.member.members().removed.contains(&from))
        };
        if knows_sender_removed(&self.servers[index]) {
            // Like the real transport, notify the sender that it was removed.
            if let Some(sender) = self.server_index(from) {
                let boot_count = self.servers[sender].boot_count;
                let latencies =
                    self.network
                        .send(envelope.to.get(), from.get(), &mut self.fault_counts);
                for latency in latencies {
                    self.queue
                        .schedule_after(latency, Event::Removed(sender, boot_count));
                }
            }
            return;
        }
        let received = &mut self.servers[index].received;
        if received.len() == RETAINED_MESSAGES {
            received.pop_front();
        }
        received.push_back(envelope.clone());
        self.input(index, Input::Step(envelope.bytes));
    }

    pub(super) fn notify_removed(&mut self, index: usize, boot_count: u64) {
        if self.servers[index].boot_count == boot_count {
            self.input(index, Input::Removed);
        }
    }

    /// Completes a snapshot transfer like the real transport: copies the directory, delivers the
    /// message, then reports the result to the sender.
    pub(super) fn finish_snapshot_transfer(&mut self, snapshot: OutgoingSnapshot, arrives: bool) {
        let from = snapshot.envelope.from.member;
        let to = snapshot.envelope.to;
        let target = self
            .server_index(to)
            .filter(|index| arrives && self.servers[*index].process.is_some());
        let mut arrived = false;
        if let Some(index) = target {
            self.staged_snapshots += 1;
            let staged = self.servers[index]
                .snapshot_dir()
                .join(format!("staged-{}", self.staged_snapshots));
            arrived = self.env.files.copy(snapshot.dir.path(), &staged);
            if arrived {
                self.log(|| format!("member {to} received a snapshot from member {from}"));
                self.maybe_crash_during_install(index);
                let bytes = snapshot.envelope.bytes.clone();
                self.input(
                    index,
                    Input::SnapshotReceived(bytes, SnapshotDir::new(staged)),
                );
            }
        }
        if let Some(sender) = self.server_index(from) {
            self.input(sender, Input::SnapshotSent(to, arrived));
        }
    }

    fn maybe_crash_during_install(&mut self, index: usize) {
        if self.recovery_start.is_some() || self.rng.random_range(0..3) != 0 {
            return;
        }
        if let Some(process) = &self.servers[index].process {
            self.fault_counts.record(Fault::CrashInInstall);
            fail_after_writes(
                &process.faults,
                self.rng.random_range(1..6),
                self.rng.random(),
            );
        }
    }

    pub(super) fn finish_flush(&mut self, index: usize, boot_count: u64) {
        if self.servers[index].boot_count == boot_count {
            self.input(index, Input::Flushed(Ok(())));
        }
    }

    /// Makes a server crash at one of its next few writes.
    pub(super) fn crash_in_round(&mut self, index: usize) {
        if let Some(process) = &self.servers[index].process {
            fail_after_writes(
                &process.faults,
                self.rng.random_range(1..8),
                self.rng.random(),
            );
        }
    }
}

fn fail_after_writes(faults: &Arc<FaultPlan>, writes: u64, before: bool) {
    let fault = if before {
        WriteFault::Before
    } else {
        WriteFault::After
    };
    faults.fail_at(faults.writes() + writes, fault);
}

/// Returns `true` if `error` was caused by an injected engine fault.
fn is_injected(error: &FatalError) -> bool {
    error.to_string().contains("injected fault")
}
