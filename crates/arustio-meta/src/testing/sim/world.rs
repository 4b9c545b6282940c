//! The main loop of a simulation run: servers, clients and a store driven by one event queue. Each
//! event is one step, and the invariants are checked after every step.

mod clients;
mod schedule;
mod servers;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::NodeId;
use arustio_types::meta::{Query, QueryResponse};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::client::{ClientRole, SharedState};
use super::event_queue::EventQueue;
use super::faults::SimFaultCounts;
use super::invariants::objects::SeenVersions;
use super::invariants::{Checked, InvariantViolation, Invariants};
use super::network::{Network, NetworkConditions};
use super::observed::Observation;
use super::port::{PortResponse, Task};
use super::reference::ReferenceReplica;
use super::scenario::Scenario;
use super::server::{BufferedTransport, Requester, Server, ServerEnv};
use super::store::{Request, Store};
use super::{Profile, Report, Setup};
use crate::consensus::{Envelope, MemberInfo, Membership, OutgoingSnapshot};
use crate::state_machine::StateMachine as _;
use clients::ClientRequest;

/// Time within which the system must recover after fault injection stops.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum virtual time for reaching the minimum amount of work while faults are injected.
const MAX_FAULT_PHASE: Duration = Duration::from_secs(300);
/// Minimum number of the writer's rounds in the caching workload.
const MIN_CACHING_ROUNDS: u64 = 8;
/// Number of log entries between full consistency checks of the namespace.
const VERIFY_EVERY: u64 = 100;

/// An event in the simulation. Servers are identified by index, followed by their boot count if the
/// event must not survive a restart.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "large responses are rare, so boxing them would gain nothing"
)]
pub(super) enum Event {
    /// A server's Raft clock ticks. Holds the server's index and boot count.
    Tick(usize, u64),
    /// A server processes its pending Raft work. Holds the server's index and boot count.
    Run(usize, u64),
    Deliver(Envelope),
    /// A snapshot transfer ends. The flag is `true` if it arrived and `false` if it was lost.
    SnapshotTransfer(OutgoingSnapshot, bool),
    Flushed(usize, u64),
    /// A server is notified that it was removed from the Raft group. Holds the server's index and
    /// boot count.
    Removed(usize, u64),
    Restart(usize),
    /// A client's request arrives at a server.
    Arrive(ClientRequest),
    /// A client task receives a response.
    Respond(Requester, PortResponse),
    /// A modifying request reaches the store. The flag is `true` if the store's response is
    /// delivered.
    StoreWrite(Request, Requester, bool),
    /// The store serves a `HEAD` request for the key, or a listing if the key is `None`.
    StoreRead(Requester, Option<arustio_types::UfsKey>),
    Fault,
    HealNetwork,
}

/// A client process, with its workload task and its session keep-alive task. A caching reader has
/// two workload tasks.
#[derive(Debug)]
struct ClientProcess {
    role: ClientRole,
    tasks: [usize; 2],
    frozen_until: Duration,
}

/// An optional callback that receives a human-readable line for each event.
pub(super) type Logger<'t> = Option<&'t mut dyn FnMut(&str)>;

pub(super) struct World<'t> {
    profile: Profile,
    setup: Setup,
    queue: EventQueue<Event>,
    rng: StdRng,
    network: Network,
    fault_counts: SimFaultCounts,
    env: ServerEnv,
    servers: Vec<Server>,
    initial_size: u64,
    client_state: Rc<SharedState>,
    tasks: Vec<Task>,
    clients: Vec<ClientProcess>,
    store: Store,
    /// Number of in-flight store requests that may still execute.
    in_flight: usize,
    reference: ReferenceReplica,
    seen_versions: SeenVersions,
    invariants: Invariants,
    recovery_start: Option<Duration>,
    last_clock_change: Duration,
    /// The newest term that has had a leader.
    leader_term: u64,
    staged_snapshots: u64,
    steps: u64,
    trace: u64,
    /// A violation detected during the current step, reported when the step ends.
    violation: Option<InvariantViolation>,
    logger: Logger<'t>,
}

impl<'t> World<'t> {
    pub(super) fn new(seed: u64, setup: Setup, logger: Logger<'t>) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let initial_size = setup.peers.map_or_else(|| 3 + 2 * (seed % 2), u64::from);
        let profile = Profile::draw(&mut rng, setup.caching);
        let client_state = SharedState::new(setup.caching.then(|| Scenario::of_seed(seed)));
        let conditions = profile.network_conditions(&mut rng);
        let env = ServerEnv {
            config: profile.config(&mut rng),
            transport: Arc::new(BufferedTransport::default()),
            observations: Arc::default(),
            files: Arc::default(),
            mutation: setup.mutation,
            lease_time: setup.caching.then(|| client_state.lease_time.clone()),
        };
        let network = Network::new(conditions, StdRng::seed_from_u64(rng.random()));
        Self {
            profile,
            setup,
            queue: EventQueue::new(),
            network,
            fault_counts: SimFaultCounts::default(),
            env,
            servers: Vec::new(),
            initial_size,
            client_state: Rc::new(client_state),
            tasks: Vec::new(),
            clients: Vec::new(),
            store: Store::default(),
            in_flight: 0,
            reference: ReferenceReplica::new(setup.mutation),
            seen_versions: SeenVersions::default(),
            invariants: Invariants::default(),
            recovery_start: None,
            last_clock_change: Duration::ZERO,
            leader_term: 0,
            staged_snapshots: 0,
            steps: 0,
            trace: seed,
            violation: None,
            logger,
            rng,
        }
    }

    /// Runs the simulation until the system has recovered from all faults, or an invariant is
    /// violated.
    pub(super) fn run_to_completion(&mut self) -> Checked<Report> {
        let seed = self.trace;
        for _ in 0..self.initial_size {
            self.add_initial_server()?;
        }
        self.start_clients();
        self.queue
            .schedule_after(Duration::from_millis(400), Event::Fault);
        while !self.is_finished()? {
            self.step()?;
        }
        self.run_final_checks()?;
        let undecided = self.client_state.names.borrow().check(&BTreeSet::new())?
            + self
                .client_state
                .files
                .borrow()
                .check(&self.client_state.aborted_but_written())?;
        Ok(Report {
            seed,
            trace: self.trace,
            steps: self.steps,
            operations: self.client_state.operations.get(),
            calls: self.calls() as u64,
            cache_hits: self.client_state.cached_reads.borrow().hits,
            histories: self.histories() as u64,
            undecided: undecided as u64,
            entries: self.max_applied(),
            faults: self.fault_counts.clone(),
            virtual_time: self.queue.now(),
        })
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps
    }

    pub(super) fn is_caching(&self) -> bool {
        self.setup.caching
    }

    fn calls(&self) -> usize {
        let state = &self.client_state;
        let cached_reads = state.cached_reads.borrow().reads as usize;
        state.names.borrow().calls() + state.files.borrow().calls() + cached_reads
    }

    fn histories(&self) -> usize {
        self.client_state.names.borrow().count() + self.client_state.files.borrow().count()
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        let now = self.queue.now();
        if let Some(logger) = &mut self.logger {
            logger(&format!("{:>10.3} ms  {}", now.as_secs_f64() * 1e3, line()));
        }
    }

    fn hash_into_trace(&mut self, value: u64) {
        self.trace = (self.trace.rotate_left(7) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn step(&mut self) -> Checked<()> {
        let Some(event) = self.queue.next() else {
            return Err(InvariantViolation::new(
                "the system recovers after faults stop",
                "the event queue is empty".to_owned(),
            ));
        };
        self.steps += 1;
        let now = self.queue.now();
        let previous = self.client_state.now.replace(now);
        self.client_state.lease_time.advance(now - previous);
        self.hash_into_trace(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
        self.handle(event)?;
        let in_read = self.client_state.cached_reads.borrow_mut().violation.take();
        match self.violation.take().or(in_read) {
            Some(violation) => Err(violation),
            None => self.check_observations(),
        }
    }

    fn handle(&mut self, event: Event) -> Checked<()> {
        match event {
            Event::Tick(index, boot_count) => self.tick(index, boot_count),
            Event::Run(index, boot_count) => return self.run_round(index, boot_count),
            Event::Deliver(envelope) => self.deliver(envelope),
            Event::SnapshotTransfer(snapshot, arrives) => {
                self.finish_snapshot_transfer(snapshot, arrives)
            }
            Event::Flushed(index, boot_count) => self.finish_flush(index, boot_count),
            Event::Removed(index, boot_count) => self.notify_removed(index, boot_count),
            Event::Restart(index) => return self.restart(index),
            Event::Arrive(incoming) => self.arrive(incoming),
            Event::Respond(requester, response) => self.deliver_response(requester, response),
            Event::StoreWrite(request, requester, responds) => {
                return self.serve_store_write(&request, requester, responds);
            }
            Event::StoreRead(requester, key) => self.serve_store_read(requester, key),
            Event::Fault => return self.inject_fault(),
            Event::HealNetwork => {
                self.log(|| "all network partitions healed".to_owned());
                self.network.heal();
            }
        }
        Ok(())
    }

    /// Checks the invariants against what the replicas have done since the last step, such as
    /// applying entries and installing snapshots.
    fn check_observations(&mut self) -> Checked<()> {
        let observations = std::mem::take(&mut *self.env.observations.lock());
        for observation in observations {
            match observation {
                Observation::LogEntry(observed) => self.check_entry(observed)?,
                Observation::Outcome {
                    member,
                    index,
                    outcome,
                } => {
                    let known = self.reference.record(index);
                    if known.is_some_and(|record| record.outcome.as_ref() != outcome.as_deref()) {
                        let detail = format!(
                            "entry {index} had a different outcome on member \
                            {member}: {outcome:?}"
                        );
                        return Err(InvariantViolation::new(
                            "replicas have equal states",
                            detail,
                        ));
                    }
                }
                Observation::State { applied, hash } => {
                    self.reference.compare(applied.position.index.get(), hash)?;
                }
                Observation::Installed { member, applied } => {
                    let index = applied.position.index;
                    self.log(|| format!("member {member} installed a snapshot at index {index}"));
                }
            }
        }
        Ok(())
    }

    fn check_entry(&mut self, observed: super::observed::ObservedEntry) -> Checked<()> {
        let member = observed.member;
        let position = observed.position;
        for index in self.reference.observe(observed)? {
            let Some(record) = self.reference.record(index) else {
                continue;
            };
            self.invariants.on_commit(record)?;
            let request = super::invariants::applied_once::request(record);
            let outcome = record.outcome.clone();
            if let Some((context, command)) = request {
                self.record_merged_versions(&command);
                if let Some(scenario) = self.client_state.scenario {
                    let mut checker = self.client_state.cached_reads.borrow_mut();
                    checker.on_commit(&self.reference.namespace, scenario, context.id, &command);
                }
                self.log(|| {
                    let id = context.id;
                    format!(
                        "entry {index} (term {}, first applied by member {member}): session {} \
                         request {}: {command:?} => {outcome:?}",
                        position.term, id.session, id.sequence
                    )
                });
            }
            self.check_objects()?;
            if index % VERIFY_EVERY == 0 {
                self.verify()?;
            }
        }
        Ok(())
    }

    fn verify(&self) -> Checked<()> {
        let to_violation =
            |detail: String| InvariantViolation::new("the namespace is consistent", detail);
        let report = self
            .reference
            .namespace
            .verify()
            .map_err(|error| to_violation(error.to_string()))?;
        if report.is_consistent() {
            Ok(())
        } else {
            let problems = report.problems.iter().map(ToString::to_string);
            Err(to_violation(problems.collect::<Vec<_>>().join("; ")))
        }
    }

    /// Returns the group's committed membership.
    fn membership(&self) -> Membership {
        let stored = self.reference.namespace.members().ok().flatten();
        let known = stored.and_then(|bytes| Membership::decode(&bytes).ok());
        known.unwrap_or_else(|| self.initial_membership())
    }

    fn initial_membership(&self) -> Membership {
        let info = |id: u64| MemberInfo {
            address: format!("host{id}:1"),
            instance: u128::from(id),
        };
        Membership::with_voters((1..=self.initial_size).map(|id| (NodeId::new(id), info(id))))
    }

    fn server_index(&self, id: NodeId) -> Option<usize> {
        self.servers.iter().position(|server| server.id == id)
    }

    fn pending(
        &self,
    ) -> (
        Vec<arustio_types::meta::intent::Intent>,
        Vec<arustio_types::meta::effect::Effect>,
    ) {
        let query = Query::Pending {
            after: None,
            limit: 1_000,
        };
        match self.reference.namespace.query(query) {
            Ok(QueryResponse::Pending {
                intents, effects, ..
            }) => (intents, effects),
            _ => (Vec::new(), Vec::new()),
        }
    }

    // ---- recovery and final checks ----

    fn is_finished(&mut self) -> Checked<bool> {
        let now = self.queue.now();
        let Some(since) = self.recovery_start else {
            let enough = self.steps >= self.setup.steps
                && self.calls() as u64 >= super::MIN_CALLS
                && self.fault_counts.scheduled() >= super::MIN_FAULTS
                && (!self.setup.caching || self.client_state.rounds.get() >= MIN_CACHING_ROUNDS);
            if enough {
                self.stop_faults();
            } else if now > MAX_FAULT_PHASE {
                let calls = self.calls();
                let detail = format!("only {calls} calls completed in {MAX_FAULT_PHASE:?}");
                return Err(InvariantViolation::new(
                    "the system makes progress despite faults",
                    detail,
                ));
            }
            return Ok(false);
        };
        if self.has_recovered() {
            return Ok(true);
        }
        if now > since + RECOVERY_TIMEOUT {
            Err(InvariantViolation::new(
                "the system recovers after faults stop",
                self.describe_stall(),
            ))
        } else {
            Ok(false)
        }
    }

    /// Stops fault injection, and heals the network, disks, clocks and frozen clients.
    fn stop_faults(&mut self) {
        let now = self.queue.now();
        self.log(|| "fault injection stopped".to_owned());
        self.recovery_start = Some(now);
        self.client_state.stopping.set(true);
        self.network.conditions = NetworkConditions::RELIABLE;
        self.network.heal();
        for server in &mut self.servers {
            server.stalled_until = now;
            server.paused_until = now;
            server.clock.change(now, Duration::ZERO, 1.0);
        }
        for client in &mut self.clients {
            client.frozen_until = now;
        }
    }

    fn has_recovered(&mut self) -> bool {
        let all_finished = |world: &Self, role: fn(ClientRole) -> bool| {
            let mut matching = world.clients.iter().filter(|client| role(client.role));
            matching.all(|client| world.tasks[client.tasks[0]].is_finished())
        };
        if !all_finished(self, |role| role != ClientRole::Recoverer) {
            return false;
        }
        self.client_state.users_done.set(true);
        if !all_finished(self, |_| true) {
            return false;
        }
        self.client_state.all_done.set(true);
        let all = self.tasks.iter().all(Task::is_finished);
        all && self.in_flight == 0 && self.all_caught_up()
    }

    /// Returns `true` if every member has applied all committed entries, no request is waiting, and
    /// no membership change is in progress.
    fn all_caught_up(&self) -> bool {
        let members = self.membership();
        let mut current = self
            .servers
            .iter()
            .filter(|server| members.contains(server.id));
        let commit = self
            .servers
            .iter()
            .filter_map(|server| server.process.as_ref());
        let commit = commit
            .map(|process| process.member.status().commit.get())
            .max();
        current.all(|server| {
            let is_busy = server.process.as_ref().is_none_or(|process| {
                !process.writers.is_empty()
                    || !process.readers.is_empty()
                    || !process.inbox.is_empty()
            });
            server.applied() == commit && !is_busy
        }) && !members.is_joint()
    }

    fn max_applied(&self) -> u64 {
        self.servers
            .iter()
            .filter_map(Server::applied)
            .max()
            .unwrap_or(0)
    }

    fn describe_stall(&self) -> String {
        let running = self.tasks.iter().filter(|task| !task.is_finished()).count();
        let server = |server: &Server| {
            let process = server.process.as_ref();
            let status = process.map(|process| process.member.status());
            let waiting =
                process.map_or(0, |process| process.writers.len() + process.readers.len());
            let log = process.map(|process| process.member.peer().inspect().last);
            let progress = process.map(|process| process.member.peer().progress());
            format!(
                "member {}: {status:?}, log {log:?}, {waiting} waiting, {progress:?}",
                server.id
            )
        };
        let servers: Vec<_> = self.servers.iter().map(server).collect();
        let (intents, effects) = self.pending();
        format!(
            "after {RECOVERY_TIMEOUT:?}, {running} client tasks are still running; {} pending \
             intents, {} pending effects, membership {:?}; {}",
            intents.len(),
            effects.len(),
            self.membership(),
            servers.join("; ")
        )
    }

    /// Runs the final checks on the idle system: the replicas agree, nothing is pending, and the
    /// namespace matches the store.
    fn run_final_checks(&mut self) -> Checked<()> {
        self.check_observations()?;
        self.verify()?;
        let applied = self.max_applied();
        for server in self
            .servers
            .iter()
            .filter(|server| server.applied() == Some(applied))
        {
            if let Some(process) = &server.process {
                let hash = process.machine.read().namespace.state_hash().get();
                self.reference.compare(applied, hash)?;
            }
        }
        let (intents, effects) = self.pending();
        if !intents.is_empty() || !effects.is_empty() {
            let detail = format!("{intents:?} {effects:?}");
            return Err(InvariantViolation::new(
                "all pending operations complete",
                detail,
            ));
        }
        self.check_objects()?;
        self.compare_store()
    }
}
