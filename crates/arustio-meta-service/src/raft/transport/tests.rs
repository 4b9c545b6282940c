//! Tests of peer address selection and reconnect backoff in the Raft transport.

use arustio_meta::consensus::MemberInfo;
use arustio_transport::credentials::Credentials;
use arustio_types::{ClusterId, Incarnation};

use super::*;
use crate::raft::bootstrap::LocalMember;

fn id(number: u64) -> NodeId {
    NodeId::new(number)
}

fn transport() -> GrpcTransport {
    let fallback = |number: u64| (id(number), format!("listed{number}:1"));
    let me = LocalMember {
        member: id(1),
        instance: 1,
        address: "host1:1".to_owned(),
        listed: [fallback(2), fallback(3)].into(),
    };
    let identity = MemberIdentity {
        cluster: ClusterId::new(1),
        incarnation: Incarnation::new(1),
        member: id(1),
    };
    let handshake = Arc::new(PeerHandshake::new(me, Credentials::none()));
    GrpcTransport::new(identity, handshake, ByteSize::mib(1), 1)
}

fn group(members: &[(u64, &str)]) -> Membership {
    let member = |(number, address): &(u64, &str)| {
        let address = (*address).to_owned();
        let instance = 1;
        (id(*number), MemberInfo { address, instance })
    };
    Membership::with_voters(members.iter().map(member))
}

fn addresses(transport: &GrpcTransport, number: u64) -> Vec<String> {
    transport.0.links.lock().addresses(id(number))
}

#[tokio::test]
async fn membership_address_is_preferred_over_the_configured_one() {
    let transport = transport();
    assert_eq!(addresses(&transport, 2), ["listed2:1"]);
    transport.members(&group(&[(1, "host1:1"), (2, "host2:1"), (3, "listed3:1")]));
    assert_eq!(addresses(&transport, 2), ["host2:1", "listed2:1"]);
    assert_eq!(addresses(&transport, 3), ["listed3:1"]);
    transport.add_address_hint(id(2), "moved2:1");
    assert_eq!(addresses(&transport, 2), ["host2:1", "moved2:1"]);
    assert!(transport.close(Duration::from_secs(60)).await);
}

#[tokio::test]
async fn address_hints_are_validated_and_bounded() {
    let transport = transport();
    transport.add_address_hint(id(9), "http://nonsense");
    assert!(addresses(&transport, 9).is_empty());
    for number in 10..1000 {
        transport.add_address_hint(id(number), "host:1");
    }
    assert_eq!(transport.0.links.lock().hints.len(), MAX_ADDRESS_HINTS);
}

#[tokio::test]
async fn no_link_is_opened_to_removed_or_unknown_members() {
    let transport = transport();
    let mut members = group(&[(1, "host1:1"), (2, "host2:1")]);
    members.removed.insert(id(3));
    transport.members(&members);
    let linked = |number| Inner::link(&transport.0, id(number)).is_some();
    assert!(linked(2) && !linked(3) && !linked(4) && !linked(1));
    let link = Inner::link(&transport.0, id(2)).unwrap();
    members.members.remove(&id(2));
    members.removed.insert(id(2));
    transport.members(&members);
    assert!(link.stop.is_cancelled());
    assert!(transport.close(Duration::from_secs(60)).await);
}

#[tokio::test]
async fn reconnect_backoff_is_bounded() {
    let transport = transport();
    for failures in [0, 1, 5, 100] {
        let delay = transport.0.backoff_delay(failures);
        assert!(
            delay >= RECONNECT_BACKOFF.initial / 2 && delay <= RECONNECT_BACKOFF.max,
            "{delay:?}"
        );
    }
}
