//! A Raft group that is stepped on a single thread, for benchmarking consensus without disks,
//! threads or a network. Not for production use: nothing is persisted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, MkdirArgs};
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::{ClusterId, FsPath, Incarnation, NodeId, RequestId, SessionId, WriteId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use super::member::{Input, Member, MemberDeps};
use super::peer::Peer;
use super::snapshot::InlinePreparer;
use super::{Envelope, MemberIdentity, MemberInfo, Membership, OutgoingSnapshot, RaftTransport};
use crate::config::MetaConfig;
use crate::engine::{EngineKind, MemEngine};
use crate::error::FatalError;
use crate::namespace::Namespace;
use crate::state_machine::StateMachine as _;
use crate::store::RaftRole;

/// Number of ticks within which a group elects a leader, whatever its random timeouts are.
const MAX_ELECTION_TICKS: usize = 1_000;

/// A Raft group with in-memory engines that the caller steps manually.
#[derive(Debug)]
pub struct SteppedGroup {
    members: Vec<Member<Namespace>>,
    transport: Arc<InMemoryTransport>,
    leader: usize,
    now: Duration,
    session: SessionId,
    sequence: u64,
}

impl SteppedGroup {
    /// Creates a group of `size` members, elects a leader and opens a session. Returns `None` if no
    /// leader was elected or the session could not be opened.
    pub fn new(size: u64) -> Result<Option<Self>, FatalError> {
        let transport = Arc::new(InMemoryTransport::default());
        let members = (1..=size).map(|id| new_member(id, size, &transport));
        let mut group = Self {
            members: members.collect::<Result<_, _>>()?,
            transport,
            leader: 0,
            now: Duration::ZERO,
            session: SessionId::default(),
            sequence: 0,
        };
        for member in &mut group.members {
            member.start()?;
        }
        for _ in 0..MAX_ELECTION_TICKS {
            group.tick()?;
            let is_leader = |member: &Member<Namespace>| member.status().role == RaftRole::Leader;
            if let Some(leader) = group.members.iter().position(is_leader) {
                group.leader = leader;
                return Ok(group.open_session()?.then_some(group));
            }
        }
        Ok(None)
    }

    /// Advances every member by one tick and delivers the resulting messages.
    pub fn tick(&mut self) -> Result<(), FatalError> {
        self.now += Duration::from_millis(50);
        for member in &mut self.members {
            member.tick();
            member.run(self.now)?;
        }
        self.deliver()
    }

    /// Proposes `commands` mkdir commands as one batch and returns the number of directories
    /// created.
    pub fn propose(&mut self, commands: u64) -> Result<u64, FatalError> {
        let payloads = (0..commands).map(|_| self.next_mkdir()).collect();
        let outcomes = self.replicate(payloads)?;
        let is_created = |outcome: &&Outcome| matches!(outcome, Outcome::DirectoryCreated { .. });
        Ok(outcomes.iter().filter(is_created).count() as u64)
    }

    /// Proposes the encoded commands in `payloads` as one batch, and returns the outcomes of those
    /// that were acknowledged.
    fn replicate(&mut self, payloads: Vec<Vec<u8>>) -> Result<Vec<Outcome>, FatalError> {
        let mut responses = Vec::new();
        let leader = &mut self.members[self.leader];
        for payload in payloads {
            let (reply, response) = oneshot::channel();
            leader.handle(Input::Propose(payload, reply));
            responses.push(response);
        }
        leader.run(self.now)?;
        self.deliver()?;
        let done = responses
            .iter_mut()
            .filter_map(|response| response.try_recv().ok());
        Ok(done.flatten().map(|proposed| proposed.outcome).collect())
    }

    fn open_session(&mut self) -> Result<bool, FatalError> {
        let open = Command::OpenSession {
            nonce: 1,
            ttl: Duration::from_secs(24 * 3_600),
        };
        let payload = Namespace::encode(&RequestContext::default(), &open);
        let outcomes = self.replicate(vec![payload])?;
        let Some(Outcome::SessionOpened { session }) = outcomes.first() else {
            return Ok(false);
        };
        self.session = *session;
        Ok(true)
    }

    fn next_mkdir(&mut self) -> Vec<u8> {
        self.sequence += 1;
        let path = format!("/entry-{:012}", self.sequence);
        let command = Command::Mkdir(MkdirArgs {
            path: FsPath::new(&path).expect("the generated path is valid"),
            parents: false,
            exist_ok: false,
            write_id: WriteId::new(u128::from(self.sequence)),
            attributes: AttributeChange::default(),
            proofs: Vec::new(),
            guards: Vec::new(),
        });
        let id = RequestId {
            session: self.session,
            sequence: self.sequence,
            first_unacked: self.sequence,
        };
        let context = RequestContext {
            id,
            ..RequestContext::default()
        };
        Namespace::encode(&context, &command)
    }

    fn deliver(&mut self) -> Result<(), FatalError> {
        loop {
            let messages = std::mem::take(&mut *self.transport.0.lock());
            if messages.is_empty() {
                return Ok(());
            }
            for envelope in messages {
                let index = usize::try_from(envelope.to.get() - 1).unwrap_or(usize::MAX);
                if let Some(member) = self.members.get_mut(index) {
                    member.handle(Input::Step(envelope.bytes));
                }
            }
            for member in &mut self.members {
                member.run(self.now)?;
            }
        }
    }
}

fn new_member(
    id: u64,
    size: u64,
    transport: &Arc<InMemoryTransport>,
) -> Result<Member<Namespace>, FatalError> {
    let identity = MemberIdentity {
        cluster: ClusterId::new(1),
        incarnation: Incarnation::new(1),
        member: NodeId::new(id),
    };
    let config = MetaConfig::default();
    let config = config.validate().expect("the defaults are valid");
    let state = Arc::new(MemEngine::new(EngineKind::State));
    let machine = Namespace::open(state, identity.cluster, identity.incarnation)?;
    let all = (1..=size).map(|id| (NodeId::new(id), MemberInfo::default()));
    let initial_members = Membership::with_voters(all);
    let log = Arc::new(MemEngine::new(EngineKind::Log));
    let peer = Peer::open(&config, identity, &initial_members, log, &machine, id)?;
    let machine = Arc::new(RwLock::new(machine));
    let deps = MemberDeps {
        transport: Arc::clone(transport) as Arc<dyn RaftTransport>,
        preparer: Box::new(InlinePreparer::new(&machine)),
        snapshot_dir: PathBuf::new(),
        run: id,
    };
    Ok(Member::new(&config, peer, machine, deps))
}

/// A transport that collects sent messages until the group delivers them.
#[derive(Debug, Default)]
struct InMemoryTransport(Mutex<Vec<Envelope>>);

impl RaftTransport for InMemoryTransport {
    fn send(&self, envelope: Envelope) {
        self.0.lock().push(envelope);
    }

    fn send_snapshot(&self, _: OutgoingSnapshot) {}

    fn members(&self, _: &Membership) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_of_one_and_three_acknowledge_every_proposal() {
        for size in [1, 3] {
            let mut group = SteppedGroup::new(size).unwrap().unwrap();
            group.tick().unwrap();
            assert_eq!(group.propose(1).unwrap(), 1, "{size} members");
            assert_eq!(group.propose(16).unwrap(), 16, "{size} members");
        }
    }
}
