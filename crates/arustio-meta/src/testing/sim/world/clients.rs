//! Delivers the requests of simulated clients to the servers and the store, and the responses back.

use std::rc::Rc;
use std::time::Duration;

use arustio_types::meta::command::{Command, Principal};
use arustio_types::meta::merge::MergeKind;
use arustio_types::meta::{FileKind, Query, QueryResponse};
use arustio_types::{ContentId, FsPath, NodeId, UfsKey};
use rand::RngExt as _;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::super::client::cached_reads::Cache;
use super::super::client::{Client, ClientRole, files};
use super::super::faults::Fault;
use super::super::invariants::{Checked, InvariantViolation, objects, one_executor};
use super::super::lease_clock::LeaseClock;
use super::super::port::{LockRequest, Port, PortRequest, PortResponse, Task};
use super::super::scenario::INITIAL_KEYS;
use super::super::server::Requester;
use super::super::store::{Operation, Request};
use super::{ClientProcess, Event, World};
use crate::consensus::test_access::Input;
use crate::state_machine::StateMachine as _;

/// Timeout of a client's request to a server, in milliseconds.
const SERVER_TIMEOUT_MS: u64 = 400;
/// Timeout of a client's request to the store.
const STORE_TIMEOUT: Duration = Duration::from_millis(120);
/// Range of the latency to or from the store, in microseconds.
const STORE_LATENCY_US: std::ops::Range<u64> = 500..15_000;
/// Number of client processes with a directory cache, in the caching workload.
const CACHING_READERS: usize = 3;
/// Network address of the first client. It is above all server addresses.
const FIRST_CLIENT_ADDRESS: u64 = 1_000;

/// A client request in flight to a server.
#[derive(Debug, Clone)]
pub(in crate::testing::sim) struct ClientRequest {
    requester: Requester,
    to: NodeId,
    body: RequestBody,
}

#[derive(Debug, Clone)]
enum RequestBody {
    Propose(Vec<u8>),
    Query(Principal, Query),
    SyncLock(LockRequest),
}

fn address(requester: Requester) -> u64 {
    let (task, _) = requester;
    FIRST_CLIENT_ADDRESS + task as u64
}

impl World<'_> {
    pub(super) fn start_clients(&mut self) {
        self.start_client(ClientRole::Mounter);
        if let Some(scenario) = self.client_state.scenario {
            for key in INITIAL_KEYS {
                self.store.write_externally(&UfsKey::new(key), Some(0));
            }
            self.start_client(ClientRole::CacheWriter(scenario));
            for _ in 0..CACHING_READERS {
                self.start_client(ClientRole::CachingReader(scenario));
            }
        } else {
            for _ in 0..self.profile.users() {
                self.start_client(ClientRole::User {
                    file_percent: self.profile.file_percent(),
                });
            }
        }
        self.start_client(ClientRole::Recoverer);
    }

    fn start_client(&mut self, role: ClientRole) {
        let seed = self.rng.random();
        let (client, port) = Client::new(Rc::clone(&self.client_state), seed);
        let (fork, fork_port) = client.fork();
        let tasks = if let ClientRole::CachingReader(scenario) = role {
            let clock = LeaseClock::start(&self.client_state.lease_time, &mut self.rng);
            let cache = Rc::new(Cache::new(clock, self.setup.mutation));
            [(client, port), (fork, fork_port)].map(|(client, port)| {
                let cache = Rc::clone(&cache);
                self.add_task(
                    port,
                    async move { client.read_cached(&cache, scenario).await },
                )
            })
        } else {
            let workload_task = self.add_task(port, client.run(role));
            [workload_task, self.add_task(fork_port, fork.keep_alive())]
        };
        self.clients.push(ClientProcess {
            role,
            tasks,
            frozen_until: Duration::ZERO,
        });
        for task in tasks {
            self.resume_task(task, None);
        }
    }

    fn add_task(&mut self, port: Port, future: impl Future<Output = ()> + 'static) -> usize {
        self.tasks.push(Task::new(port, future));
        self.tasks.len() - 1
    }

    pub(super) fn replace_client(&mut self, index: usize) {
        let role = self.clients[index].role;
        for task in self.clients[index].tasks {
            self.tasks[task].kill();
        }
        self.start_client(role);
    }

    fn resume_task(&mut self, task: usize, response: Option<PortResponse>) {
        let Some(request) = self.tasks[task].resume(response) else {
            return;
        };
        let requester = (task, self.tasks[task].sequence);
        match request {
            PortRequest::Sleep(time) => self
                .queue
                .schedule_after(time, Event::Respond(requester, PortResponse::Timeout)),
            PortRequest::Propose(to, payload) => {
                self.send_to_server(requester, to, RequestBody::Propose(payload))
            }
            PortRequest::Query(to, principal, query) => {
                self.send_to_server(requester, to, RequestBody::Query(principal, query))
            }
            PortRequest::SyncLock(to, request) => {
                self.send_to_server(requester, to, RequestBody::SyncLock(request))
            }
            PortRequest::TransferLeadership => {
                self.transfer();
                self.resume_task(task, Some(PortResponse::Timeout));
            }
            PortRequest::WriteExternally(path, key) => {
                self.write_externally(path, &key);
                self.resume_task(task, Some(PortResponse::Timeout));
            }
            PortRequest::Store(request) => self.send_to_store(requester, request),
            PortRequest::Head(key) => self.send_store_read(requester, Some(key)),
            PortRequest::List => self.send_store_read(requester, None),
        }
    }

    fn send_to_server(&mut self, requester: Requester, to: NodeId, body: RequestBody) {
        for latency in self
            .network
            .send(address(requester), to.get(), &mut self.fault_counts)
        {
            let body = body.clone();
            self.queue.schedule_after(
                latency,
                Event::Arrive(ClientRequest {
                    requester,
                    to,
                    body,
                }),
            );
        }
        let timeout = Duration::from_millis(SERVER_TIMEOUT_MS);
        self.queue
            .schedule_after(timeout, Event::Respond(requester, PortResponse::Timeout));
    }

    /// Delivers a response to a client task, unless the task is no longer waiting for it. If the
    /// client is frozen, delivery is postponed.
    pub(super) fn deliver_response(&mut self, requester: Requester, response: PortResponse) {
        let (task, sequence) = requester;
        if self.tasks[task].sequence != sequence || self.tasks[task].is_finished() {
            return;
        }
        let now = self.queue.now();
        let owner = self
            .clients
            .iter()
            .find(|client| client.tasks.contains(&task));
        let frozen_until = owner.map_or(Duration::ZERO, |client| client.frozen_until);
        if frozen_until > now {
            self.queue.schedule_after(
                frozen_until - now,
                Event::Respond((task, sequence), response),
            );
            return;
        }
        self.resume_task(task, Some(response));
    }

    // ---- servers ----

    pub(super) fn arrive(&mut self, request: ClientRequest) {
        let Some(index) = self.server_index(request.to) else {
            return;
        };
        let Some(process) = &mut self.servers[index].process else {
            return;
        };
        let input = match request.body {
            RequestBody::Propose(payload) => {
                let lease_server = process.lease_server.as_ref();
                let proposal = lease_server
                    .and_then(|it| it.before_propose(&process.machine.read().namespace, &payload));
                let (reply, receiver) = oneshot::channel();
                process
                    .writers
                    .push((request.requester, proposal, receiver));
                Input::Propose(payload, reply)
            }
            RequestBody::Query(principal, query) => {
                let (ready, receiver) = oneshot::channel();
                let reader = (request.requester, principal, query, receiver);
                process.readers.push(reader);
                Input::Read(ready)
            }
            RequestBody::SyncLock(lock) => {
                let lease_server = process.lease_server.as_ref();
                let status = process.member.status();
                let result = lease_server
                    .and_then(|it| it.lock(&process.machine.read().namespace, &status, &lock));
                let response = PortResponse::SyncLock(result);
                return self.respond(request.to, request.requester, response, Duration::ZERO);
            }
        };
        self.input(index, input);
    }

    /// Sends the responses that a server has ready to the waiting clients.
    pub(super) fn send_responses(&mut self, index: usize) {
        let server = &mut self.servers[index];
        let from = server.id;
        let Some(process) = &mut server.process else {
            return;
        };
        let status = process.member.status();
        let machine = process.machine.read();
        let (state, lease_server) = (&machine.namespace, process.lease_server.as_ref());
        let mut responses = Vec::new();
        process.writers.retain_mut(
            |(requester, proposal, receiver)| match receiver.try_recv() {
                Ok(result) => {
                    let mut result = result.map(|done| done.outcome);
                    let hold = match (&mut result, lease_server.zip(proposal.take())) {
                        (Ok(outcome), Some((server, proposal))) => {
                            server.after_apply(state, &status, proposal, outcome)
                        }
                        _ => Duration::ZERO,
                    };
                    responses.push((*requester, PortResponse::Proposed(result), hold));
                    false
                }
                Err(TryRecvError::Empty) => true,
                Err(TryRecvError::Closed) => false,
            },
        );
        process.readers.retain_mut(
            |(requester, principal, query, ready)| match ready.try_recv() {
                Ok(result) => {
                    let response = match (result, lease_server) {
                        (Err(error), _) => Ok((Err(error), Duration::ZERO)),
                        (Ok(()), Some(server)) => (server.query(state, &status, principal, query))
                            .map(|(response, hold)| (Ok(response), hold)),
                        (Ok(()), None) => state
                            .query(query.clone())
                            .map(|it| (Ok(it), Duration::ZERO)),
                    };
                    if let Ok((response, hold)) = response {
                        responses.push((*requester, PortResponse::Queried(response), hold));
                    }
                    false
                }
                Err(TryRecvError::Empty) => true,
                Err(TryRecvError::Closed) => false,
            },
        );
        drop(machine);
        for (requester, response, hold) in responses {
            self.respond(from, requester, response, hold);
        }
    }

    /// Sends a server's response after holding it for `hold`.
    fn respond(&mut self, from: NodeId, to: Requester, response: PortResponse, hold: Duration) {
        // Deliver only the first copy, because the client would ignore a duplicate.
        let latencies = self
            .network
            .send(from.get(), address(to), &mut self.fault_counts);
        if let Some(latency) = latencies.first() {
            self.queue
                .schedule_after(hold + *latency, Event::Respond(to, response));
        }
    }

    // ---- the store ----

    fn store_latency(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(STORE_LATENCY_US))
    }

    fn send_store_read(&mut self, requester: Requester, key: Option<UfsKey>) {
        let latency = self.store_latency();
        self.queue
            .schedule_after(latency, Event::StoreRead(requester, key));
    }

    pub(super) fn serve_store_read(&mut self, requester: Requester, key: Option<UfsKey>) {
        let response = match key {
            Some(key) => PortResponse::Object(self.store.head(&key).cloned()),
            None => {
                let all = self.store.all();
                PortResponse::Objects(
                    all.map(|(key, object)| (key.clone(), object.clone()))
                        .collect(),
                )
            }
        };
        let latency = self.store_latency();
        self.queue
            .schedule_after(latency, Event::Respond(requester, response));
    }

    fn send_to_store(&mut self, requester: Requester, request: Request) {
        let now = self.queue.now();
        let roll = match self.recovery_start {
            None => self.rng.random_range(0..100),
            Some(_) => 100,
        };
        let fault_percent = self.profile.store_fault_percent();
        let mut latency = self.store_latency();
        let responds = roll >= fault_percent;
        if !responds {
            self.fault_counts.record(Fault::NoStoreResponse);
        }
        if roll < fault_percent / 2 {
            // Delay the request by a random time up to its deadline.
            self.fault_counts.record(Fault::StoreRequestDelayed);
            latency = request.until.saturating_sub(now).mul_f64(self.rng.random());
        }
        if responds || roll % 4 != 0 {
            self.in_flight += 1;
            self.queue
                .schedule_after(latency, Event::StoreWrite(request, requester, responds));
        }
        self.queue.schedule_after(
            STORE_TIMEOUT,
            Event::Respond(requester, PortResponse::Timeout),
        );
    }

    pub(super) fn serve_store_write(
        &mut self,
        request: &Request,
        requester: Requester,
        responds: bool,
    ) -> Checked<()> {
        self.in_flight -= 1;
        if self.queue.now() >= request.until {
            return Ok(());
        }
        self.log(|| format!("the store executes {request:?}"));
        let (intents, effects) = self.pending();
        let before = self.store.head(&request.key).cloned();
        let reply = self.store.execute(request);
        let after = self.store.head(&request.key).cloned();
        if before != after {
            one_executor::check(request, &intents, &effects)?;
            self.seen_versions.check(before.as_ref(), after.as_ref())?;
            self.record_content_id(request);
            self.check_objects()?;
        }
        if responds {
            let latency = self.store_latency();
            self.queue.schedule_after(
                latency,
                Event::Respond(requester, PortResponse::StoreReply(reply)),
            );
        }
        Ok(())
    }

    /// Records the content ID (the ID of a file version's bytes) of the object that `request`
    /// wrote. This is the ID that the file gets if a store listing discovers the object.
    fn record_content_id(&self, request: &Request) {
        let (Operation::Put { bytes, .. }, Some(object)) =
            (&request.operation, self.store.head(&request.key))
        else {
            return;
        };
        let mounts = self.reference.namespace.query(Query::Mounts);
        let Ok(QueryResponse::Mounts(mounts)) = mounts else {
            return;
        };
        let incarnation = self.reference.namespace.identity().1;
        let content_ids = mounts.iter().map(|mount| {
            let identity = &object.version.identity;
            ContentId::derived(
                incarnation,
                mount.id,
                mount.generation,
                &request.key,
                identity,
                1,
            )
        });
        let mut written_contents = self.client_state.written_contents.borrow_mut();
        written_contents.extend(content_ids.map(|content_id| (content_id, *bytes)));
    }

    /// Simulates an external writer that replaces or deletes one of the shared files.
    pub(super) fn inject_external_write(&mut self) {
        let key =
            UfsKey::new(files::SHARED_NAMES[self.rng.random_range(0..files::SHARED_NAMES.len())]);
        let bytes = (self.rng.random_range(0..3) != 0).then(|| self.rng.random());
        self.log(|| format!("an external writer changes {key}"));
        self.store.write_externally(&key, bytes);
    }

    /// Simulates the external producer of the caching workload, which writes the file `path`.
    fn write_externally(&mut self, path: FsPath, key: &UfsKey) {
        self.log(|| format!("an external writer changes {key}"));
        self.fault_counts.record(Fault::ExternalWrite);
        let replaced = self.store.head(key).map(|object| object.version.clone());
        self.store.write_externally(key, Some(0));
        let now = self.client_state.lease_time.now();
        let mut checker = self.client_state.cached_reads.borrow_mut();
        checker.on_external_write(path, replaced, now);
    }

    /// If `command` applies a store listing to the namespace, records the object versions in that
    /// listing as seen.
    pub(super) fn record_merged_versions(&mut self, command: &Command) {
        let Command::Merge(merge) = command else {
            return;
        };
        for entry in &merge.entries {
            if let MergeKind::File { version, .. } = &entry.kind {
                self.seen_versions.record(version);
            }
        }
    }

    fn own_paths(&self) -> Vec<FsPath> {
        let count = self.client_state.files.borrow().count();
        let all =
            (0..count).flat_map(|history| (0..3).map(move |index| files::file(history, index)));
        all.collect()
    }

    pub(super) fn check_objects(&self) -> Checked<()> {
        let (intents, _) = self.pending();
        let paths = self.own_paths();
        let aborted = self.client_state.aborted.borrow();
        objects::check(
            &self.reference.namespace,
            &self.store,
            &intents,
            &aborted,
            &paths,
        )
    }

    /// Checks that the namespace exactly matches the store after the final sync.
    pub(super) fn compare_store(&self) -> Checked<()> {
        let violation = |detail: String| {
            Err(InvariantViolation::new(
                "the namespace matches the store after recovery",
                detail,
            ))
        };
        let shared = files::SHARED_NAMES
            .iter()
            .map(|name| FsPath::new(&format!("{}/{name}", files::MOUNT)));
        let shared = shared.filter_map(Result::ok);
        for path in self.own_paths().into_iter().chain(shared) {
            let key = UfsKey::new(path.name().unwrap_or_default());
            let object = self.store.head(&key).map(|object| &object.version);
            let stat = self.reference.namespace.query(Query::Stat {
                path: path.clone(),
                guards: Vec::new(),
                headers: false,
            });
            let source = match stat {
                Ok(QueryResponse::Status(status)) if status.kind == FileKind::File => status.source,
                _ => None,
            };
            let shown = source.as_ref().map(|source| &source.version);
            if shown != object {
                return violation(format!(
                    "{path} refers to {source:?}, but the store has {object:?}"
                ));
            }
        }
        Ok(())
    }
}
