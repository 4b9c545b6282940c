//! The fault scheduler, which uses the seeded RNG to choose each fault and the time of the next
//! one.

use std::time::Duration;

use arustio_types::NodeId;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::sync::oneshot;

use super::super::faults::Fault;
use super::super::invariants::Checked;
use super::{Event, World};
use crate::consensus::test_access::Input;
use crate::consensus::{Membership, MembershipChange};
use crate::state_machine::FeatureLevel;
use crate::store::RaftRole;

/// Maximum number of servers in a run, including removed ones.
const MAX_SERVERS: usize = 8;
/// Minimum interval between clock changes, chosen so that a lease spans at most one.
const MIN_CLOCK_CHANGE_INTERVAL: Duration = Duration::from_millis(2_500);

impl World<'_> {
    pub(super) fn inject_fault(&mut self) -> Checked<()> {
        if self.recovery_start.is_some() {
            return Ok(());
        }
        let next = self
            .profile
            .fault_interval()
            .mul_f64(self.rng.random_range(0.3..1.7))
            .mul_f64(1.0 + self.queue.now().as_secs_f64() / 20.0);
        self.queue.schedule_after(next, Event::Fault);
        let fault = self.profile.fault(&mut self.rng);
        match fault {
            Fault::Members => self.change_members(),
            Fault::OneWay | Fault::Partition => {
                self.partition(fault);
                Ok(())
            }
            other => {
                self.inject_simple_fault(other);
                Ok(())
            }
        }
    }

    fn inject_simple_fault(&mut self, fault: Fault) {
        let alive = self.alive();
        let Some(&index) = alive.choose(&mut self.rng) else {
            return;
        };
        match fault {
            Fault::Crash => return self.crash(index, fault),
            // This fault is counted when the crash actually happens.
            Fault::CrashInRound => return self.crash_in_round(index),
            Fault::SlowDisk => {
                let stall = Duration::from_millis(self.rng.random_range(50..1_800));
                self.servers[index].stalled_until = self.queue.now() + stall;
            }
            Fault::Clock if !self.change_clock(index) => return,
            Fault::PausedLeader if !self.pause_leader() => return,
            Fault::Transfer => self.transfer(),
            Fault::Snapshot => {
                let (reply, _) = oneshot::channel();
                self.input(index, Input::Snapshot(reply));
            }
            Fault::ClientDied => {
                let client = self.rng.random_range(1..self.clients.len());
                if self.is_client_finished(client) {
                    return;
                }
                self.replace_client(client);
            }
            Fault::ClientFroze => {
                let client = self.rng.random_range(1..self.clients.len());
                let time = Duration::from_millis(self.rng.random_range(self.profile.freeze_ms()));
                self.clients[client].frozen_until = self.queue.now() + time;
            }
            Fault::ExternalWrite => self.inject_external_write(),
            _ => {}
        }
        let id = self.servers[index].id;
        self.log(|| format!("{} (member {id})", fault.name()));
        self.fault_counts.record(fault);
    }

    fn is_client_finished(&self, client: usize) -> bool {
        self.tasks[self.clients[client].tasks[0]].is_finished()
    }

    fn alive(&self) -> Vec<usize> {
        let all = 0..self.servers.len();
        all.filter(|index| self.servers[*index].process.is_some())
            .collect()
    }

    fn leader(&self) -> Option<usize> {
        let status = |index: &usize| {
            let process = self.servers[*index].process.as_ref()?;
            Some(process.member.status()).filter(|status| status.role == RaftRole::Leader)
        };
        let leaders = self
            .alive()
            .into_iter()
            .filter(|index| status(index).is_some());
        leaders.max_by_key(|index| status(index).map(|status| status.term))
    }

    /// Splits the servers into two random groups and blocks traffic between them, in one direction
    /// or both.
    fn partition(&mut self, fault: Fault) {
        let ids: Vec<u64> = self.servers.iter().map(|server| server.id.get()).collect();
        let (senders, receivers): (Vec<u64>, Vec<u64>) =
            ids.iter().partition(|_| self.rng.random_range(0..100) < 40);
        if senders.is_empty() || receivers.is_empty() {
            return;
        }
        for one in &senders {
            for other in &receivers {
                self.network.block_link(*one, *other);
                if fault == Fault::Partition {
                    self.network.block_link(*other, *one);
                }
            }
        }
        self.log(|| format!("{}: {senders:?} cannot reach {receivers:?}", fault.name()));
        self.fault_counts.record(fault);
        let time = Duration::from_millis(self.rng.random_range(200..2_500));
        self.queue.schedule_after(time, Event::HealNetwork);
    }

    /// Isolates the leader from the other members and stops its Raft clock, while clients still reach
    /// it. Duplicates of its last messages keep arriving, in order. Returns `false` if there is no leader.
    fn pause_leader(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let id = self.servers[leader].id.get();
        for other in self.servers.iter().map(|server| server.id.get()) {
            self.network.block_link(id, other);
            self.network.block_link(other, id);
        }
        let pause = Duration::from_millis(self.rng.random_range(1_000..2_500));
        self.servers[leader].paused_until = self.queue.now() + pause;
        self.queue.schedule_after(pause, Event::HealNetwork);
        for (position, envelope) in (0..).zip(&self.servers[leader].received) {
            for percent in [50, 70, 90] {
                let delay = pause * percent / 100 + Duration::from_micros(position);
                self.queue
                    .schedule_after(delay, Event::Deliver(envelope.clone()));
            }
        }
        true
    }

    /// Changes a server's clock: it may jump forward slightly, slow down sharply, or drift at a new
    /// rate. Returns `false`, without a change, if the last one was too recent.
    fn change_clock(&mut self, index: usize) -> bool {
        let now = self.queue.now();
        if now < self.last_clock_change + MIN_CLOCK_CHANGE_INTERVAL {
            return false;
        }
        self.last_clock_change = now;
        let jump = match self.rng.random_range(0..3) {
            0 => Duration::from_millis(self.rng.random_range(0..250)),
            _ => Duration::ZERO,
        };
        let rate = match self.rng.random_range(0..3) {
            0 => 0.3,
            _ => self.random_clock_rate(),
        };
        self.servers[index].clock.change(now, jump, rate);
        true
    }

    pub(super) fn transfer(&mut self) {
        let to = self.membership().voters.iter().copied().collect::<Vec<_>>();
        let to = to
            .choose(&mut self.rng)
            .copied()
            .filter(|_| self.rng.random());
        if let Some(leader) = self.leader() {
            let (reply, _) = oneshot::channel();
            self.input(leader, Input::Transfer(to, reply));
        }
    }

    fn change_members(&mut self) -> Checked<()> {
        let Some(leader) = self.leader() else {
            return Ok(());
        };
        let members = self.membership();
        let Some(change) = self.draw_change(&members)? else {
            return Ok(());
        };
        self.log(|| format!("membership change requested: {change:?}"));
        self.fault_counts.record(Fault::Members);
        let (reply, _) = oneshot::channel();
        self.input(leader, Input::MembershipChange(change, reply));
        Ok(())
    }

    fn draw_change(&mut self, members: &Membership) -> Checked<Option<MembershipChange>> {
        let learners: Vec<NodeId> = members.learners.iter().copied().collect();
        let voters: Vec<NodeId> = members.voters.iter().copied().collect();
        let voter = voters.choose(&mut self.rng).copied();
        let initial_size = self.initial_size as usize;
        let mut upgrading = voters.iter().chain(&learners).copied();
        let not_upgraded = upgrading.find(|id| members.supported_level(*id) == FeatureLevel::FIRST);
        Ok(match self.rng.random_range(0..10) {
            0..4 if learners.is_empty() && self.servers.len() < MAX_SERVERS => {
                let id = self.add_server(Membership::default())?;
                let address = format!("host{id}:1");
                Some(MembershipChange::AddLearner { id, address })
            }
            0..8 => learners
                .choose(&mut self.rng)
                .map(|id| MembershipChange::Promote {
                    id: *id,
                    replacing: voter.filter(|_| voters.len() >= initial_size || self.rng.random()),
                }),
            8 if voters.len() > 2 => voter.map(|id| MembershipChange::Remove { id }),
            // Simulate a rolling upgrade, one member at a time.
            _ => not_upgraded.or(voter).map(|id| MembershipChange::Bind {
                id,
                instance: u128::from(id.get()),
                address: format!("host{id}:2"),
                level: FeatureLevel::new(2),
            }),
        })
    }
}
