//! The handshake between metadata servers, and conversions for its messages.
//!
//! Mutual TLS authenticates both servers. A server responds to `Hello` as soon as it starts. It
//! reports its member ID and the instance ID of its data directory. Once they are available, it
//! also reports the cluster's bootstrap record and the Raft membership.

use std::time::Duration;

use arustio_meta::MemberIdentity;
use arustio_meta::consensus::{MemberInfo, Membership};
use arustio_meta::namespace::limits::Limits;
use arustio_meta::store::StoreStatus;
use arustio_proto::common::v1::Bits128;
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_service::data_dir::BootstrapRecord;
use arustio_service::net::dial::{CONNECT_TIMEOUT, connect_failure, endpoint};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_transport::tls::TlsError;
use arustio_types::{ClusterId, ErrorKind, Incarnation, NodeId};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::raft::bootstrap::{HelloError, LocalMember, Members, PeerHello};

/// The version of the server-to-server protocol.
pub(crate) const PROTOCOL_VERSION: u32 = 1;
/// Sanity limit on the length of the member lists in a `Hello` response.
const MAX_MEMBERS: usize = 4096;

/// Performs both sides of the handshake between metadata servers, using this server's identity, its
/// certificate and the bootstrap record (the cluster's identity and initial members).
#[derive(Debug)]
pub(crate) struct PeerHandshake {
    pub(crate) me: LocalMember,
    credentials: Credentials,
    bootstrap: Mutex<Option<BootstrapRecord>>,
}

impl PeerHandshake {
    pub(crate) fn new(me: LocalMember, credentials: Credentials) -> Self {
        Self {
            me,
            credentials,
            bootstrap: Mutex::default(),
        }
    }

    /// Includes `bootstrap` (the cluster's identity and initial members) in all later `Hello`
    /// responses. The record must already be durable.
    pub(crate) fn set_bootstrap_record(&self, bootstrap: &BootstrapRecord) {
        *self.bootstrap.lock() = Some(bootstrap.clone());
    }

    /// Returns whether `peer` belongs to an incarnation that a recovery has replaced with this
    /// server's.
    pub(crate) fn has_replaced(&self, peer: &wire::Peer) -> bool {
        let incarnation = Incarnation::new(peer.incarnation);
        let bootstrap = self.bootstrap.lock();
        (bootstrap.as_ref()).is_some_and(|own| own.has_replaced(incarnation))
    }

    /// Builds the `Hello` response. `known` is the Raft status and membership, once available.
    pub(crate) fn hello_response(
        &self,
        known: Option<(StoreStatus, &Membership)>,
    ) -> wire::HelloResponse {
        let listed = if self.me.listed.is_empty() {
            vec![self.me.member.get()]
        } else {
            self.me.listed.keys().map(|number| number.get()).collect()
        };
        wire::HelloResponse {
            protocol: PROTOCOL_VERSION,
            software: concat!("arustio-server ", env!("CARGO_PKG_VERSION")).to_owned(),
            member: self.me.member.get(),
            instance: Some(self.me.instance.into()),
            listed,
            bootstrap: self.bootstrap.lock().as_ref().map(encode_bootstrap_record),
            members: known.map(|(status, members)| encode_members(status, members)),
        }
    }

    /// Connects to another metadata server with mutual TLS. Fails if the server is unreachable or has
    /// a different cluster key.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, Failure> {
        let connected = self.connect_and_hello(address).await;
        connected.map(|(channel, _)| channel).map_err(|error| match error {
            HelloError::Failed(failure) => failure,
            HelloError::OtherKey => {
                let message = format!(
                    "the server at {address} has a different cluster key than this server (member \
                     {}): on the server whose key differs from the majority's, move the file \
                     (cluster.key in the data directory, or cluster.key_file) aside and copy the \
                     majority's",
                    self.me.member
                );
                Failure::new(ErrorKind::Unauthenticated, message)
            }
        })
    }

    /// Queries the identity and cluster state of the server at `address`.
    pub(crate) async fn hello(&self, address: &str) -> Result<PeerHello, HelloError> {
        let (_, response) = self.connect_and_hello(address).await?;
        let invalid = |reason| Failure::new(ErrorKind::InvalidArgument, reason).into();
        decode_hello(response).map_err(invalid)
    }

    /// Connects and exchanges `Hello` messages. In TLS 1.3, only a response shows that the server
    /// has accepted this server's certificate.
    async fn connect_and_hello(
        &self,
        address: &str,
    ) -> Result<(Channel, wire::HelloResponse), HelloError> {
        let connected = net::connect_channel_with(&endpoint(address)?, &self.credentials).await;
        let channel = connected.map_err(|error| match TlsError::find(&error) {
            Some(TlsError::UnknownCa { .. }) => HelloError::OtherKey,
            _ => connect_failure(&error).into(),
        })?;
        let request = wire::HelloRequest {
            protocol: PROTOCOL_VERSION,
            member: self.me.member.get(),
        };
        let mut client = RaftServiceClient::new(channel.clone());
        let call = async { Ok(client.hello(request).await?.into_inner()) };
        let response = with_timeout(CONNECT_TIMEOUT, call).await?;
        check_protocol(response.protocol)?;
        Ok((channel, response))
    }

    /// Requests that the server at `address` record in the Raft membership that this member ID
    /// belongs to this server's data directory and address.
    pub(crate) async fn bind(
        &self,
        address: &str,
        identity: MemberIdentity,
    ) -> Result<(), Failure> {
        let call = async {
            let channel = self.connect(address).await?;
            let request = wire::BindMemberRequest {
                from: Some(encode_peer(identity)),
                instance: Some(self.me.instance.into()),
                address: self.me.address.clone(),
                level: Limits::NEWEST.get(),
            };
            RaftServiceClient::new(channel).bind_member(request).await?;
            Ok(())
        };
        with_timeout(Duration::from_secs(10), call).await
    }
}

/// Rejects a peer with an older protocol. Both sides of a handshake call this, because only the
/// newer one knows which versions it supports.
pub(crate) fn check_protocol(found: u32) -> Result<(), Failure> {
    if found >= PROTOCOL_VERSION {
        return Ok(());
    }
    let message = format!(
        "protocol {found} cannot form a cluster with protocol \
         {PROTOCOL_VERSION}: install the same release on all metadata servers"
    );
    Err(Failure::new(ErrorKind::Unsupported, message))
}

/// Runs an exchange with another server, and fails with `Timeout` after `limit`.
async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let timed_out = |_| {
        let message = format!("no response within {} s", limit.as_secs());
        Failure::new(ErrorKind::Timeout, message)
    };
    timeout(limit, work).await.map_err(timed_out)?
}

pub(crate) fn encode_peer(identity: MemberIdentity) -> wire::Peer {
    wire::Peer {
        cluster: Some(identity.cluster.get().into()),
        incarnation: identity.incarnation.get(),
        member: identity.member.get(),
    }
}

/// Validates and returns the sender's identity. The sender must be a member other than `own`, with
/// the same cluster ID and incarnation (an ID that changes with each restore from a
/// backup).
pub(crate) fn check_peer(
    peer: Option<wire::Peer>,
    own: MemberIdentity,
) -> Result<MemberIdentity, Failure> {
    let invalid = |message| Failure::new(ErrorKind::InvalidArgument, message);
    let peer =
        peer.ok_or_else(|| invalid("the request does not identify its sender".to_owned()))?;
    let identity = MemberIdentity {
        cluster: ClusterId::new(bits(peer.cluster)),
        incarnation: Incarnation::new(peer.incarnation),
        member: NodeId::new(peer.member),
    };
    if (identity.cluster, identity.incarnation) != (own.cluster, own.incarnation) {
        let message = format!(
            "this server belongs to cluster {} (incarnation {}), but the sender belongs to \
             cluster {} (incarnation {}): correct the configured addresses of one of them",
            own.cluster, own.incarnation, identity.cluster, identity.incarnation
        );
        return Err(Failure::new(ErrorKind::Stale, message));
    }
    if identity.member.get() == 0 || identity.member == own.member {
        return Err(invalid(format!(
            "member {} is not a valid sender; check whether two servers have \
             the same member ID",
            identity.member
        )));
    }
    Ok(identity)
}

fn encode_bootstrap_record(bootstrap: &BootstrapRecord) -> wire::Bootstrap {
    let initial_member = |(member, info): (&NodeId, &MemberInfo)| wire::InitialMember {
        member: member.get(),
        address: info.address.clone(),
        instance: Some(info.instance.into()),
    };
    wire::Bootstrap {
        cluster: Some(bootstrap.cluster.get().into()),
        incarnation: bootstrap.incarnation.get(),
        initial_members: bootstrap
            .initial_members
            .iter()
            .map(initial_member)
            .collect(),
        replaced: bootstrap.replaced.iter().map(|old| old.get()).collect(),
    }
}

fn encode_members(status: StoreStatus, members: &Membership) -> wire::Members {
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

fn decode_hello(response: wire::HelloResponse) -> Result<PeerHello, String> {
    let info = |member, address, instance| {
        let instance = bits(instance);
        (NodeId::new(member), MemberInfo { address, instance })
    };
    let counts = [
        response.listed.len(),
        response
            .bootstrap
            .as_ref()
            .map_or(0, |wire_value| wire_value.initial_members.len()),
        response
            .members
            .as_ref()
            .map_or(0, |wire_value| wire_value.members.len()),
    ];
    if counts.iter().any(|count| *count > MAX_MEMBERS) {
        return Err("the Hello response lists too many members".to_owned());
    }
    let bootstrap = response.bootstrap.map(|wire_value| BootstrapRecord {
        cluster: ClusterId::new(bits(wire_value.cluster)),
        incarnation: Incarnation::new(wire_value.incarnation),
        initial_members: wire_value
            .initial_members
            .into_iter()
            .map(|entry| info(entry.member, entry.address, entry.instance))
            .collect(),
        replaced: wire_value
            .replaced
            .into_iter()
            .map(Incarnation::new)
            .collect(),
    });
    let members = response.members.map(|wire_value| Members {
        position: wire_value.position,
        members: wire_value
            .members
            .into_iter()
            .map(|entry| info(entry.member, entry.address, entry.instance))
            .collect(),
        removed: wire_value.removed.into_iter().map(NodeId::new).collect(),
        leader: Some(NodeId::new(wire_value.leader)).filter(|leader| leader.get() != 0),
    });
    Ok(PeerHello {
        member: NodeId::new(response.member),
        instance: bits(response.instance),
        listed: response.listed.into_iter().map(NodeId::new).collect(),
        bootstrap,
        members,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_member(member: u64) -> LocalMember {
        let address = format!("host{member}:1");
        let member = NodeId::new(member);
        LocalMember {
            member,
            instance: 22,
            address: address.clone(),
            listed: [(member, address)].into(),
        }
    }

    #[test]
    fn hello_response_round_trips() {
        let info = MemberInfo {
            address: "host2:1".to_owned(),
            instance: 22,
        };
        let bootstrap = BootstrapRecord {
            cluster: ClusterId::new(3),
            incarnation: Incarnation::new(4),
            initial_members: [(NodeId::new(2), info.clone())].into(),
            replaced: vec![Incarnation::new(5)],
        };
        let handshake = PeerHandshake::new(local_member(2), Credentials::none());
        let respond = |known| handshake.hello_response(known);
        let empty = decode_hello(respond(None)).unwrap();
        assert_eq!((empty.member, empty.instance), (NodeId::new(2), 22));
        assert!(empty.bootstrap.is_none() && empty.members.is_none());
        handshake.set_bootstrap_record(&bootstrap);
        let mut members = Membership::with_voters([(NodeId::new(2), info)]);
        members.removed.insert(NodeId::new(9));
        let status = StoreStatus {
            leader: Some(NodeId::new(2)),
            ..StoreStatus::default()
        };
        let decoded = decode_hello(respond(Some((status, &members)))).unwrap();
        assert_eq!(decoded.bootstrap, Some(bootstrap));
        let known = decoded.members.unwrap();
        assert_eq!(known.members, members.members);
        assert_eq!(known.removed, members.removed);
        assert_eq!(known.leader, Some(NodeId::new(2)));
    }

    #[test]
    fn peer_from_another_cluster_or_with_our_member_id_is_rejected() {
        let own = MemberIdentity {
            cluster: ClusterId::new(1),
            incarnation: Incarnation::new(1),
            member: NodeId::new(1),
        };
        let other = MemberIdentity {
            member: NodeId::new(2),
            ..own
        };
        assert_eq!(check_peer(Some(encode_peer(other)), own).unwrap(), other);
        let foreign = MemberIdentity {
            cluster: ClusterId::new(9),
            ..other
        };
        let error_kind = |peer| check_peer(peer, own).unwrap_err().kind;
        assert_eq!(error_kind(Some(encode_peer(foreign))), ErrorKind::Stale);
        assert_eq!(
            error_kind(Some(encode_peer(own))),
            ErrorKind::InvalidArgument
        );
        assert_eq!(error_kind(None), ErrorKind::InvalidArgument);
    }
}
