//! Tests of the consensus layer: crashes at every write, manually stepped three-member groups, and
//! the consensus thread.

mod checkpoints;
mod crash;
mod deposed_leader;
mod group;
mod invalid_messages;
mod live;
mod network;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::RequestContext;
use arustio_types::{ByteSize, ClusterId, Incarnation, NodeId, RequestId, SessionId};
use parking_lot::RwLock;
use tokio::sync::oneshot;

use super::member::{Input, Member, MemberDeps};
use super::peer::Peer;
use super::snapshot::InlinePreparer;
use super::transport::RaftTransport;
use super::{MemberIdentity, MemberInfo, Membership, NullTransport};
use crate::config::{CheckedMetaConfig, MetaConfig};
use crate::engine::KvEngine;
use crate::error::{FatalError, StoreError};
use crate::state_machine::StateMachine as _;
use crate::store::Proposed;
use crate::testing::register::{Append, Register};

/// Returns a configuration with a low compaction threshold, so that every single-member test
/// compacts the log.
fn config() -> CheckedMetaConfig {
    let mut config = MetaConfig::default();
    config.tuning.compact_after = ByteSize(20 * 70);
    config.tuning.compact_keep = 5;
    config.validate().unwrap()
}

fn identity(member: u64) -> MemberIdentity {
    MemberIdentity {
        cluster: ClusterId::new(7),
        incarnation: Incarnation::new(1),
        member: NodeId::new(member),
    }
}

fn context(session: u64, sequence: u64) -> RequestContext {
    RequestContext {
        id: RequestId {
            session: SessionId::new(session),
            sequence,
            first_unacked: 1,
        },
        ..RequestContext::default()
    }
}

type ProposalReceiver = oneshot::Receiver<Result<Proposed<u64>, StoreError>>;

fn propose(member: &mut Member<Register>, session: u64, sequence: u64) -> ProposalReceiver {
    let (reply, response) = oneshot::channel();
    let command = Append {
        list: 0,
        number: sequence,
    };
    let payload = Register::encode(&context(session, sequence), &command);
    member.handle(Input::Propose(payload, reply));
    response
}

/// Returns the initial membership with the voters `ids`. An empty list is for a member that joins
/// later.
fn membership_of(ids: &[u64]) -> Membership {
    let info = |id: u64| MemberInfo {
        address: format!("host{id}:1"),
        instance: u128::from(id),
    };
    Membership::with_voters(ids.iter().map(|id| (NodeId::new(*id), info(*id))))
}

#[expect(
    clippy::too_many_arguments,
    reason = "a member needs all of these parts"
)]
fn open(
    id: u64,
    initial_members: &[u64],
    config: &CheckedMetaConfig,
    log: Arc<dyn KvEngine>,
    state: Arc<dyn KvEngine>,
    transport: Arc<dyn RaftTransport>,
    dir: PathBuf,
    seed: u64,
) -> Result<(Member<Register>, Arc<RwLock<Register>>), FatalError> {
    let machine = Register::open(state)?;
    let initial_members = membership_of(initial_members);
    let peer = Peer::open(config, identity(id), &initial_members, log, &machine, seed)?;
    let machine = Arc::new(RwLock::new(machine));
    let deps = MemberDeps {
        transport,
        preparer: Box::new(InlinePreparer::new(&machine)),
        snapshot_dir: dir,
        run: seed,
    };
    let member = Member::new(config, peer, Arc::clone(&machine), deps);
    Ok((member, machine))
}

fn open_single_member(
    log: Arc<dyn KvEngine>,
    state: Arc<dyn KvEngine>,
    seed: u64,
) -> Result<(Member<Register>, Arc<RwLock<Register>>), FatalError> {
    let no_peers = (Arc::new(NullTransport), PathBuf::new());
    let (mut member, machine) = open(1, &[1], &config(), log, state, no_peers.0, no_peers.1, seed)?;
    member.start()?;
    member.run(Duration::ZERO)?;
    Ok((member, machine))
}
