//! What metadata servers tell one another of themselves, and the words for it.
//!
//! A server introduces itself from its first moment on: its number, the instance of its
//! folder, the fingerprint of its key, and, once there is one, the record of how its
//! cluster began and who belongs to the group.

use std::time::Duration;

use arustio_client::net::{self, Channel};
use arustio_meta::MemberIdentity;
use arustio_meta::consensus::{MemberInfo, Membership};
use arustio_meta::namespace::limits::Limits;
use arustio_meta::store::StoreStatus;
use arustio_proto::common::v1::Bits128;
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_types::{ClusterId, ErrorKind, Incarnation, NodeId};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::bootstrap::{BootstrapRecord, LocalMember, Members, PeerHello};
use crate::member_auth::{Challenge, MemberKey, Side};
use crate::random::random;

/// The version of the conversation; 2 brought the proof of the cluster key.
pub(crate) const PROTOCOL: u32 = 2;
/// The one group there is.
pub(crate) const GROUP: u64 = 0;
/// How long a connection, and a short question, may take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);
/// More members than any list can have.
const MOST_MEMBERS: usize = 4096;

/// This server, and what became of it.
#[derive(Debug)]
pub(crate) struct Introduction {
    pub(crate) me: LocalMember,
    key: MemberKey,
    founding: Mutex<Option<BootstrapRecord>>,
}

impl Introduction {
    pub(crate) fn new(me: LocalMember, key: MemberKey) -> Self {
        Self {
            me,
            key,
            founding: Mutex::default(),
        }
    }

    /// Tells of this cluster from now on; it has to be durable before.
    pub(crate) fn belongs_to(&self, founding: &BootstrapRecord) {
        *self.founding.lock() = Some(founding.clone());
    }

    /// The answer to whoever asks, with the proof of the key for this connection.
    pub(crate) fn answer(
        &self,
        known: Option<(StoreStatus, &Membership)>,
        asked: &[u8],
        challenge: &Challenge,
    ) -> wire::HelloResponse {
        let proof = self.key.prove(Side::Responder, asked, challenge);
        let listed = match self.me.listed.is_empty() {
            true => vec![self.me.member.get()],
            false => self.me.listed.keys().map(|number| number.get()).collect(),
        };
        wire::HelloResponse {
            protocol: PROTOCOL,
            software: concat!("arustio-server ", env!("CARGO_PKG_VERSION")).to_owned(),
            member: self.me.member.get(),
            instance: Some(self.me.instance.into()),
            key: self.me.key.to_vec().into(),
            listed,
            founding: self.founding.lock().as_ref().map(say_founding),
            members: known.map(|(status, members)| say_members(status, members)),
            challenge: challenge.to_vec().into(),
            proof: proof.into(),
        }
    }

    /// Whether a caller that was given this challenge has the key.
    pub(crate) fn is_member(&self, said: &wire::ProveRequest, challenge: &Challenge) -> bool {
        let key = &self.key;
        key.check(Side::Caller, &said.challenge, challenge, &said.proof)
    }

    /// A connection to another metadata server, made now, on which both sides have proven the key.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, Failure> {
        in_time(TIMEOUT * 2, async {
            let channel = connect(address).await?;
            let (said, own) = self.greet(&channel).await?;
            // Whoever has our key has proven it, with a challenge that is one.
            let theirs = said.challenge.as_ref().try_into().ok();
            let Some(theirs) = theirs.filter(|_| said.key == self.me.key[..]) else {
                return Err(self.other_key(said.member));
            };
            let request = wire::ProveRequest {
                proof: self.key.prove(Side::Caller, &own, theirs).into(),
                challenge: own.to_vec().into(),
            };
            let mut client = RaftServiceClient::new(channel.clone());
            client.prove(request).await?;
            Ok(channel)
        })
        .await
    }

    fn other_key(&self, member: u64) -> Failure {
        let message = format!(
            "member {member} has another cluster key than this server (member {}): copy the file \
             (cluster.key in the data folder, or cluster.key_file) from one member to all others",
            self.me.member
        );
        Failure::new(ErrorKind::Unauthenticated, message)
    }

    /// Says hello, and refuses whoever does not prove the key in the answer.
    async fn greet(&self, channel: &Channel) -> Result<(wire::HelloResponse, Challenge), Failure> {
        let own: Challenge = random()?;
        let request = wire::HelloRequest {
            protocol: PROTOCOL,
            member: self.me.member.get(),
            key: self.me.key.to_vec().into(),
            challenge: own.to_vec().into(),
        };
        let mut client = RaftServiceClient::new(channel.clone());
        let said = client.hello(request).await?.into_inner();
        // Whose key is another one is told what to copy, by whoever looks at the answer.
        if said.key == self.me.key[..] {
            self.check(&said, &own)?;
        }
        Ok((said, own))
    }

    fn check(&self, said: &wire::HelloResponse, own: &Challenge) -> Result<(), Failure> {
        if said.protocol < PROTOCOL {
            let software: String = said.software.chars().take(64).collect();
            let message = format!(
                "it runs {software:?}, which cannot prove the cluster key: stop all metadata \
                 servers, install one release on all of them, and start them"
            );
            return Err(Failure::new(ErrorKind::Unavailable, message));
        }
        let challenge = said.challenge.as_ref().try_into().ok();
        let proven = challenge.is_some_and(|challenge| {
            let key = &self.key;
            key.check(Side::Responder, own, challenge, &said.proof)
        });
        if !proven {
            let message = "it does not prove the cluster key, so it is no member of this cluster";
            return Err(Failure::new(ErrorKind::Unauthenticated, message));
        }
        Ok(())
    }

    /// Asks a server who it is.
    pub(crate) async fn hello(&self, address: &str) -> Result<PeerHello, String> {
        let asked = in_time(TIMEOUT * 2, async {
            let channel = connect(address).await?;
            self.greet(&channel).await
        });
        match asked.await {
            Ok((said, _)) => understand(said),
            Err(failure) => Err(failure.message),
        }
    }

    /// Asks a server to have this member bound to its folder.
    pub(crate) async fn bind(
        &self,
        address: &str,
        identity: MemberIdentity,
    ) -> Result<(), Failure> {
        let asked = async {
            let channel = self.connect(address).await?;
            let request = wire::BindRequest {
                from: Some(say_peer(identity)),
                instance: Some(self.me.instance.into()),
                address: self.me.address.clone(),
                level: Limits::NEWEST.get(),
            };
            RaftServiceClient::new(channel).bind(request).await?;
            Ok(())
        };
        in_time(Duration::from_secs(10), asked).await
    }
}

/// A conversation with another server, which has to end soon.
async fn in_time<T>(
    most: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let late = |_| {
        let message = format!("no answer within {} s", most.as_secs());
        Failure::new(ErrorKind::Timeout, message)
    };
    timeout(most, work).await.map_err(late)?
}

/// A connection to another server, made now.
pub(crate) async fn connect(address: &str) -> Result<Channel, Failure> {
    let endpoint = endpoint(address)?;
    let connected = timeout(TIMEOUT, net::connect_channel(&endpoint)).await;
    let unreachable = |why: &str| Failure::new(ErrorKind::Unavailable, why);
    match connected {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => Err(unreachable(&deepest(&error))),
        Err(_) => Err(unreachable("no connection within 2 s")),
    }
}

/// Returns the connection settings for another server, or `InvalidArgument` for a malformed address.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, Failure> {
    let odd = |error: tonic::transport::Error| {
        let message = format!("{address:?} is no address: {error}");
        Failure::new(ErrorKind::InvalidArgument, message)
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(odd)?;
    // A peer that is cut off without a word is noticed within seconds.
    Ok(endpoint
        .connect_timeout(TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true))
}

/// The deepest cause says the most: "connection refused" rather than "transport error".
fn deepest(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

pub(crate) fn say_peer(identity: MemberIdentity) -> wire::Peer {
    wire::Peer {
        cluster: Some(identity.cluster.get().into()),
        incarnation: identity.incarnation.get(),
        group: GROUP,
        member: identity.member.get(),
    }
}

/// Who a peer says it is; refused unless it is of the same life of the same cluster.
pub(crate) fn check_peer(
    peer: Option<wire::Peer>,
    own: MemberIdentity,
) -> Result<MemberIdentity, Failure> {
    let refuse = |message| Failure::new(ErrorKind::InvalidArgument, message);
    let peer = peer.ok_or_else(|| refuse("it is not said who sends this".to_owned()))?;
    let group = peer.group;
    let identity = MemberIdentity {
        cluster: ClusterId::new(bits(peer.cluster)),
        incarnation: Incarnation::new(peer.incarnation),
        member: NodeId::new(peer.member),
    };
    if (identity.cluster, identity.incarnation) != (own.cluster, own.incarnation) {
        let message = format!(
            "this server belongs to cluster {} in incarnation {}, the sender to {} in {}: correct \
             the addresses of one of them",
            own.cluster, own.incarnation, identity.cluster, identity.incarnation
        );
        return Err(Failure::new(ErrorKind::Stale, message));
    }
    if group != GROUP || identity.member.get() == 0 || identity.member == own.member {
        return Err(refuse(format!(
            "member {} of group {group} cannot be the sender: two servers with one number?",
            identity.member
        )));
    }
    Ok(identity)
}

fn say_founding(founding: &BootstrapRecord) -> wire::Founding {
    let founder = |(member, info): (&NodeId, &MemberInfo)| wire::Founder {
        member: member.get(),
        address: info.address.clone(),
        instance: Some(info.instance.into()),
    };
    wire::Founding {
        cluster: Some(founding.cluster.get().into()),
        incarnation: founding.incarnation.get(),
        founders: founding.initial_members.iter().map(founder).collect(),
    }
}

fn say_members(status: StoreStatus, members: &Membership) -> wire::Members {
    let member = |(number, info): (&NodeId, &MemberInfo)| wire::Member {
        member: number.get(),
        address: info.address.clone(),
        instance: (info.instance != 0).then(|| info.instance.into()),
        voter: members.is_voter(*number),
    };
    wire::Members {
        position: status.applied.get(),
        members: members.members.iter().map(member).collect(),
        removed: members.removed.iter().map(|number| number.get()).collect(),
        leader: status.leader.map_or(0, NodeId::get),
    }
}

fn bits(bits: Option<Bits128>) -> u128 {
    bits.map_or(0, u128::from)
}

fn understand(said: wire::HelloResponse) -> Result<PeerHello, String> {
    let info = |member, address, instance| {
        let instance = bits(instance);
        (NodeId::new(member), MemberInfo { address, instance })
    };
    let counts = [
        said.listed.len(),
        said.founding.as_ref().map_or(0, |said| said.founders.len()),
        said.members.as_ref().map_or(0, |said| said.members.len()),
    ];
    if counts.iter().any(|count| *count > MOST_MEMBERS) {
        return Err("its answer is absurdly long".to_owned());
    }
    let founding = said.founding.map(|said| BootstrapRecord {
        cluster: ClusterId::new(bits(said.cluster)),
        incarnation: Incarnation::new(said.incarnation),
        initial_members: said
            .founders
            .into_iter()
            .map(|one| info(one.member, one.address, one.instance))
            .collect(),
    });
    let members = said.members.map(|said| Members {
        position: said.position,
        members: said
            .members
            .into_iter()
            .map(|one| info(one.member, one.address, one.instance))
            .collect(),
        removed: said.removed.into_iter().map(NodeId::new).collect(),
        leader: Some(NodeId::new(said.leader)).filter(|leader| leader.get() != 0),
    });
    Ok(PeerHello {
        member: NodeId::new(said.member),
        instance: bits(said.instance),
        key: said.key.to_vec(),
        listed: said.listed.into_iter().map(NodeId::new).collect(),
        bootstrap: founding,
        members,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn me(member: u64) -> LocalMember {
        let (member, address) = (NodeId::new(member), format!("host{member}:1"));
        LocalMember {
            member,
            instance: 22,
            address: address.clone(),
            key: [1; 4],
            listed: [(member, address)].into(),
        }
    }

    #[test]
    fn an_introduction_is_understood() {
        let info = MemberInfo {
            address: "host2:1".to_owned(),
            instance: 22,
        };
        let founding = BootstrapRecord {
            cluster: ClusterId::new(3),
            incarnation: Incarnation::new(4),
            initial_members: [(NodeId::new(2), info.clone())].into(),
        };
        let introduction = Introduction::new(me(2), MemberKey::new(&[1; 32]));
        let answer = |known| introduction.answer(known, &[], &[2; 32]);
        let empty = understand(answer(None)).unwrap();
        assert_eq!((empty.member, empty.instance), (NodeId::new(2), 22));
        assert!(empty.bootstrap.is_none() && empty.members.is_none());
        introduction.belongs_to(&founding);
        let mut members = Membership::with_voters([(NodeId::new(2), info)]);
        members.removed.insert(NodeId::new(9));
        let status = StoreStatus {
            leader: Some(NodeId::new(2)),
            ..StoreStatus::default()
        };
        let heard = understand(answer(Some((status, &members)))).unwrap();
        assert_eq!(heard.bootstrap, Some(founding));
        let known = heard.members.unwrap();
        assert_eq!(known.members, members.members);
        assert_eq!(known.removed, members.removed);
        assert_eq!(known.leader, Some(NodeId::new(2)));
    }

    #[test]
    fn who_answers_without_the_key_is_told_from_an_older_release() {
        let introduction = Introduction::new(me(1), MemberKey::new(&[1; 32]));
        let own = [3; 32];
        let sound = introduction.answer(None, &own, &[2; 32]);
        introduction.check(&sound, &own).unwrap();
        let elsewhere = introduction.check(&sound, &[4; 32]).unwrap_err();
        assert_eq!(elsewhere.kind, ErrorKind::Unauthenticated);
        let older = wire::HelloResponse {
            protocol: 1,
            software: "arustio-server 0.1.0".to_owned(),
            ..wire::HelloResponse::default()
        };
        let told = introduction.check(&older, &own).unwrap_err();
        assert_eq!(told.kind, ErrorKind::Unavailable);
        assert!(
            told.message.contains("install one release on all"),
            "{told}"
        );
    }

    #[test]
    fn a_peer_of_another_cluster_or_with_our_number_is_refused() {
        let own = MemberIdentity {
            cluster: ClusterId::new(1),
            incarnation: Incarnation::new(1),
            member: NodeId::new(1),
        };
        let other = MemberIdentity {
            member: NodeId::new(2),
            ..own
        };
        assert_eq!(check_peer(Some(say_peer(other)), own).unwrap(), other);
        let foreign = MemberIdentity {
            cluster: ClusterId::new(9),
            ..other
        };
        let refused = |peer| check_peer(peer, own).unwrap_err().kind;
        assert_eq!(refused(Some(say_peer(foreign))), ErrorKind::Stale);
        assert_eq!(refused(Some(say_peer(own))), ErrorKind::InvalidArgument);
        assert_eq!(refused(None), ErrorKind::InvalidArgument);
    }
}
