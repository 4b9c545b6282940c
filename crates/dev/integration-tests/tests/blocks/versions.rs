//! Compatibility tests between releases: unknown versions, operations and flags are handled
//! gracefully.

use arustio_proto::frame::body::{Hello, Versions};
use arustio_proto::frame::{Flags, FrameOperation, Header, MAX_TOKEN_LEN, Status};
use arustio_testkit::test_cluster::TestServer;
use arustio_types::{ClusterId, ErrorKind};

use super::peer::{BlockNode as _, forged, hello, key, payload_text, read, start, whole_write};

#[tokio::test]
async fn unknown_version_gets_an_error_with_both_versions_and_is_closed() {
    let mut server = start(|_| ()).await;
    for after_handshake in [false, true] {
        let mut peer = if after_handshake {
            server.peer().await
        } else {
            server.connect_without_handshake().await
        };
        let (header, payload) = hello(&Hello::default());
        peer.send_raw(&forged(&header, 4, &[9])).await;
        peer.send_raw(&payload).await;
        let (response, reason) = peer.receive().await.unwrap();
        assert_eq!(response.status, Status::UnknownVersion);
        assert_eq!(
            (response.index, response.offset, response.length),
            (9, 1, 1)
        );
        assert!(
            payload_text(&reason).contains("version 9"),
            "{}",
            payload_text(&reason)
        );
        assert!(peer.receive().await.is_none());
    }
    server.stop().await;
}

#[tokio::test]
async fn unknown_operation_gets_an_error_with_both_versions_and_is_closed() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let header = Header::request(FrameOperation::Ping, 77);
    peer.send_raw(&forged(&header, 5, &[200])).await;
    let (response, reason) = peer.receive().await.unwrap();
    assert_eq!(
        (response.status, response.request_id),
        (Status::UnknownOperation, 77)
    );
    assert_eq!(
        (response.index, response.offset, response.length),
        (1, 1, 1)
    );
    assert!(
        payload_text(&reason).contains("operation 200"),
        "{}",
        payload_text(&reason)
    );
    assert!(peer.receive().await.is_none());
    server.stop().await;
}

#[tokio::test]
async fn unknown_flag_is_ignored_or_rejected_and_the_connection_stays_open() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let write_with_flags = |bits| {
        let (mut header, payload) = whole_write(&key(1, 0), 70_000);
        header.flags = Flags::from_bits(bits);
        (header, payload)
    };
    let (response, reason) = peer.request(write_with_flags(0x4000)).await.unwrap();
    assert_eq!(response.status, Status::Unsupported);
    assert!(
        payload_text(&reason).contains("0x4000"),
        "{}",
        payload_text(&reason)
    );
    let (response, _) = peer.request(write_with_flags(0x0002)).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    server.stop().await;
}

#[tokio::test]
async fn unsupported_request_is_rejected_and_the_connection_stays_open() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    // Descriptors cannot be passed over TCP.
    let pass = Header::request(FrameOperation::Pass, 0).with_key(&key(1, 0));
    let (response, _) = peer.request((pass, Vec::new())).await.unwrap();
    assert_eq!(response.status, Status::Unsupported);
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn peer_without_a_handshake_or_of_another_cluster_is_closed() {
    let mut server = start(|_| ()).await;
    let mut without_handshake = server.connect_without_handshake().await;
    let (response, _) = without_handshake
        .request(read(&key(1, 0), 0, 10))
        .await
        .unwrap();
    assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
    assert!(without_handshake.receive().await.is_none());
    let mut wrong_cluster = server.connect_without_handshake().await;
    let other = Hello {
        cluster: ClusterId::new(4711),
        ..Hello::default()
    };
    let (response, reason) = wrong_cluster.request(hello(&other)).await.unwrap();
    assert_eq!(response.status, Status::Failed(ErrorKind::Conflict));
    assert!(payload_text(&reason).contains("another cluster"));
    assert!(wrong_cluster.receive().await.is_none());
    server.stop().await;
}

/// Returns the features that the node advertises to a peer that sends `peer_hello`, and asserts
/// that basic requests work on that connection.
async fn advertised_features(server: &TestServer, peer_hello: Hello) -> u32 {
    let mut peer = server.connect_without_handshake().await;
    let (response, payload) = peer.request(hello(&peer_hello)).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    let node_hello = Hello::decode(&payload).unwrap();
    assert_eq!(node_hello.versions, Versions::SUPPORTED);
    // Requests that every release supports are served.
    let stored = peer.request(whole_write(&key(1, 0), 70_000)).await.unwrap();
    assert!(matches!(
        stored.0.status,
        Status::Ok | Status::AlreadyPresent
    ));
    let (response, payload) = peer.request(read(&key(1, 0), 0, 10)).await.unwrap();
    assert_eq!((response.status, payload.len()), (Status::Ok, 10));
    assert!(peer.responds_to_ping().await);
    node_hello.features
}

#[tokio::test]
async fn current_and_newer_clients_are_served_and_get_the_nodes_features() {
    let mut server = start(|_| ()).await;
    for (features, newest) in [(0, 1), (u32::MAX, 9)] {
        let peer_hello = Hello {
            features,
            versions: Versions { oldest: 1, newest },
            ..Hello::default()
        };
        assert_eq!(advertised_features(&server, peer_hello).await, 0);
    }
    server.stop().await;
}

#[tokio::test]
async fn truncated_or_oversized_hello_closes_only_its_own_connection() {
    let mut server = start(|_| ()).await;
    let mut good = server.peer().await;
    let encoded_hello = Hello::default().encode();
    for length in [0, 1, encoded_hello.len() - 1] {
        let payload = encoded_hello[..length].to_vec();
        let header = Header::request(FrameOperation::Hello, 0).with_payload(&payload);
        let mut peer = server.connect_without_handshake().await;
        assert!(peer.request((header, payload)).await.is_none(), "{length}");
    }
    // The handshake has space for data of later releases, up to a limit.
    let max_token = Hello {
        token: vec![7; MAX_TOKEN_LEN],
        ..Hello::default()
    };
    let mut peer = server.connect_without_handshake().await;
    let (response, _) = peer.request(hello(&max_token)).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    let oversized_token = Hello {
        token: vec![7; MAX_TOKEN_LEN + 1],
        ..Hello::default()
    };
    let mut peer = server.connect_without_handshake().await;
    let (response, _) = peer.request(hello(&oversized_token)).await.unwrap();
    assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
    assert!(peer.receive().await.is_none());
    assert!(good.responds_to_ping().await);
    server.stop().await;
}
