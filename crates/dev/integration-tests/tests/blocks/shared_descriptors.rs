//! Tests of shared block descriptors: what a client can do with one, which clients get them, and
//! that a client that holds on to them does not affect other clients.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use arustio_block_client::{
    BlockClient as _, BlockRead, BlockSelector, LocalBlocks, ReadOrLeaseRequest, SharedBlockFile,
};
use arustio_client::config::LocalConfig;
use arustio_frames::BufferPool;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_server::config::Passing;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::TestServer;
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, BlockSize, ByteSize};
use bytes::Bytes;
use tokio::net::UnixStream;

use super::peer::{
    BlockNode as _, Peer, TEST_TIMEOUT, bytes_of, framed, key, local, payload_text, start, store,
    whole_write, write,
};

const LENGTH: usize = 1_000_000;

/// Starts a server that caches blocks only on disk.
async fn disk_only_server(capacity_mib: u64) -> TestServer {
    start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.block.disk.capacity = Some(ByteSize::mib(capacity_mib));
    })
    .await
}

async fn read(client: &LocalBlocks, node: &NodeInfo, key: BlockKey) -> Bytes {
    let request = BlockRead {
        key,
        range: 0..LENGTH as u64,
        epoch: 0,
        lane: None,
    };
    let parts = client.read(node, request, TEST_TIMEOUT).await.unwrap();
    assert_eq!(parts.len(), 1, "expected the whole block in one part");
    parts[0].bytes.clone()
}

fn contents(shared: &SharedBlockFile) -> Vec<u8> {
    let mut file = shared.file.try_clone().unwrap();
    file.seek(SeekFrom::Start(shared.offset)).unwrap();
    let mut bytes = Vec::new();
    file.take(shared.length).read_to_end(&mut bytes).unwrap();
    bytes
}

fn pass_request(key: &BlockKey) -> (Header, Vec<u8>) {
    (
        Header::request(FrameOperation::Pass, 0).with_key(key),
        Vec::new(),
    )
}

async fn status(peer: &mut Peer<UnixStream>, key: &BlockKey) -> Status {
    peer.request(pass_request(key)).await.unwrap().0.status
}

#[tokio::test]
async fn shared_descriptor_is_correct_read_only_and_outlives_the_cached_block() {
    let mut server = disk_only_server(128).await;
    let node = server.node();
    let key = key(1, 3);
    let client = framed();
    assert!(
        client
            .open_shared_file(&node, key, TEST_TIMEOUT)
            .await
            .unwrap()
            .is_none()
    );
    store(&server, key, LENGTH).await;
    let mut shared = client
        .open_shared_file(&node, key, TEST_TIMEOUT)
        .await
        .unwrap()
        .unwrap();
    let all = bytes_of(&key, LENGTH);
    assert_eq!(shared.checksum.0, crc32c::crc32c(&all));
    assert!(contents(&shared) == all);
    assert!(shared.file.write(b"x").is_err());
    assert!(shared.file.set_len(0).is_err());

    let removed = client.remove(&node, BlockSelector::Block(key), TEST_TIMEOUT);
    assert!(removed.await.unwrap() >= 1);
    assert!(
        client
            .open_shared_file(&node, key, TEST_TIMEOUT)
            .await
            .unwrap()
            .is_none()
    );
    assert!(contents(&shared) == all);
    server.stop().await;
    drop(server);
    assert!(contents(&shared) == all);
}

#[tokio::test]
async fn partial_blocks_are_not_shared() {
    let mut server = disk_only_server(128).await;
    store(&server, key(1, 0), LENGTH).await;
    let half = write(key(1, 1), LENGTH, 0..LENGTH / 2);
    let node = server.node();
    let client = framed();
    client.write(&node, half, TEST_TIMEOUT).await.unwrap();
    let shared = client
        .open_shared_file(&node, key(1, 1), TEST_TIMEOUT)
        .await
        .unwrap();
    assert!(shared.is_none());
    server.stop().await;
}

#[tokio::test]
async fn shared_descriptors_are_limited_per_connection() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.frames.passes_per_connection = 3;
    })
    .await;
    store(&server, key(1, 0), LENGTH).await;
    let mut greedy = server.unix_peer().await;
    for attempt in 0..test_size(200, 2000) {
        let status = status(&mut greedy, &key(1, 0)).await;
        let expected = if attempt < 3 {
            Status::Ok
        } else {
            Status::Busy
        };
        assert_eq!(status, expected);
    }
    let mut modest = server.unix_peer().await;
    assert_eq!(status(&mut modest, &key(1, 0)).await, Status::Ok);
    // The first descriptor request had ID 2, because the handshake used ID 1.
    for (request, count) in [(2, 1), (2, 0), (77, 0)] {
        let mut release = Header::request(FrameOperation::Release, 0);
        release.offset = request;
        let (response, _) = greedy.request((release, Vec::new())).await.unwrap();
        assert_eq!((response.status, response.length), (Status::Ok, count));
    }
    assert_eq!(status(&mut greedy, &key(1, 0)).await, Status::Ok);
    assert_eq!(status(&mut greedy, &key(1, 0)).await, Status::Busy);
    server.stop().await;
}

#[tokio::test]
async fn shared_blocks_are_pinned_and_use_at_most_half_of_the_cache() {
    let mut server = disk_only_server(8).await;
    let mut holders = Vec::new();
    for index in 0..4 {
        store(&server, key(1, index), LENGTH).await;
        let mut holder = server.unix_peer().await;
        assert_eq!(status(&mut holder, &key(1, index)).await, Status::Ok);
        holders.push(holder);
    }
    store(&server, key(1, 9), LENGTH).await;
    let mut late = server.unix_peer().await;
    assert_eq!(status(&mut late, &key(1, 9)).await, Status::Miss);
    // Other blocks cycle through the remaining capacity.
    for index in 0..30 {
        store(&server, key(2, index), LENGTH).await;
    }
    for index in 0..4 {
        let (header, payload) = late
            .request(super::peer::read(&key(1, index), 0, 10))
            .await
            .unwrap();
        assert_eq!((header.status, payload.len()), (Status::Ok, 10));
    }
    // Disconnecting releases a peer's descriptors.
    holders.clear();
    store(&server, key(3, 0), LENGTH).await;
    let released = async {
        while status(&mut late, &key(3, 0)).await != Status::Ok {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, released).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn descriptors_that_a_client_drops_are_released() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.frames.passes_per_connection = 2;
    })
    .await;
    let node = server.node();
    let client = framed();
    store(&server, key(1, 0), LENGTH).await;
    for _ in 0..50 {
        // The release of a canceled request may still be in flight. If it never arrives, the
        // connection runs out of descriptor slots after two rounds.
        let acquired = async {
            while !matches!(
                client
                    .open_shared_file(&node, key(1, 0), TEST_TIMEOUT)
                    .await,
                Ok(Some(_))
            ) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, acquired).await.unwrap();
        // Cancel the request before its response arrives.
        let dropped = client.open_shared_file(&node, key(1, 0), TEST_TIMEOUT);
        let _ = tokio::time::timeout(Duration::from_micros(1), dropped).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn client_falls_back_to_the_socket_when_sharing_is_disabled() {
    let mut server = start(|config| config.frames.pass = Passing::Nobody).await;
    store(&server, key(1, 0), LENGTH).await;
    let mut peer = server.unix_peer().await;
    let (response, reason) = peer.request(pass_request(&key(1, 0))).await.unwrap();
    assert_eq!(response.status, Status::Unsupported);
    assert!(
        payload_text(&reason).contains("with the user"),
        "{}",
        payload_text(&reason)
    );
    let client = local();
    let all = bytes_of(&key(1, 0), LENGTH);
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}

#[tokio::test]
async fn client_falls_back_to_tcp_on_another_host_or_without_a_socket() {
    let mut server = disk_only_server(128).await;
    store(&server, key(1, 0), LENGTH).await;
    let all = bytes_of(&key(1, 0), LENGTH);
    let mut node = server.node();
    node.data.host = Some("another".to_owned());
    let client = local();
    assert!(read(&client, &node, key(1, 0)).await == all);
    assert_eq!(
        client.cached_block_count(),
        0,
        "the client requested a descriptor from a node on another host"
    );
    std::fs::remove_file(server.socket()).unwrap();
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}

#[tokio::test]
async fn client_descriptor_cache_is_bounded_and_outlives_the_node() {
    let mut server = disk_only_server(128).await;
    let node = server.node();
    let mut config = LocalConfig::new();
    config.descriptors = 2;
    let client = LocalBlocks::new(
        Box::new(framed()),
        node.data.host.clone().unwrap(),
        &config,
        BufferPool::default(),
    );
    for index in 0..5 {
        store(&server, key(1, index), LENGTH).await;
        let all = bytes_of(&key(1, index), LENGTH);
        assert!(read(&client, &node, key(1, index)).await == all);
        assert!(client.cached_block_count() <= 2);
    }
    server.stop().await;
    drop(server);
    let all = bytes_of(&key(1, 4), LENGTH);
    assert!(read(&client, &node, key(1, 4)).await == all);
    // The client can also read the blocks of a new node.
    let mut server = disk_only_server(128).await;
    store(&server, key(2, 0), LENGTH).await;
    let all = bytes_of(&key(2, 0), LENGTH);
    assert!(read(&client, &server.node(), key(2, 0)).await == all);
    server.stop().await;
}

#[tokio::test]
async fn a_waiter_gets_a_complete_block_as_a_descriptor_and_a_partial_one_as_bytes() {
    const BLOCK: usize = 2 << 20;
    let mut server = start(|config| config.block.fill.lease = TEST_TIMEOUT).await;
    let node = server.node();
    let holder = framed();
    let waiter = local();
    let waits = async || server.metric("arustio_block_fills_waited_total").await as u64;
    for (index, filled, wire) in [(0, BLOCK, "passed"), (1, BLOCK / 2, "tcp")] {
        let key = BlockKey {
            size: BlockSize::from_log2(21).unwrap(),
            ..key(1, index)
        };
        let request = ReadOrLeaseRequest {
            key,
            range: 0..BLOCK as u64,
            block_length: BLOCK as u64,
            epoch: 0,
            wait: TEST_TIMEOUT,
            omit_data: false,
        };
        let miss = waiter.read(&node, request.to_read(), TEST_TIMEOUT).await;
        assert!(miss.unwrap().is_empty());
        let offer = holder.read_or_lease(&node, request.clone(), TEST_TIMEOUT);
        let lease = offer.await.unwrap().leases[0].id;
        let data = write(key, BLOCK, 0..filled);
        let earlier_waits = waits().await;
        let filling = async {
            while waits().await == earlier_waits {
                tokio::task::yield_now().await;
            }
            holder.fill(&node, lease, data, TEST_TIMEOUT).await.unwrap();
        };
        let (offer, ()) = tokio::join!(waiter.read_or_lease(&node, request, TEST_TIMEOUT), filling);
        let parts = offer.unwrap().parts.into_iter().map(|part| part.bytes);
        assert!(Vec::from_iter(parts).concat() == bytes_of(&key, filled));
        let sent = format!(r#"arustio_server_block_bytes_total{{wire="{wire}",direction="out"}}"#);
        assert_eq!(server.metric(&sent).await as usize, filled);
    }
    assert_eq!(
        waiter.cached_block_count(),
        0,
        "a scan retains no large block"
    );
    server.stop().await;
}

#[tokio::test]
async fn idle_peer_that_holds_descriptors_is_not_closed() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        // Active peers send their requests at much shorter intervals.
        config.frames.idle_timeout = Duration::from_secs(5);
    })
    .await;
    store(&server, key(1, 0), LENGTH).await;
    let mut holder = server.unix_peer().await;
    assert_eq!(status(&mut holder, &key(1, 0)).await, Status::Ok);
    let mut idle = server.unix_peer().await;
    assert!(idle.receive().await.is_none());
    assert!(holder.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn shared_memory_block_is_sealed_and_counts_against_capacity() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::mib(8));
        config.block.disk.capacity = Some(ByteSize::default());
    })
    .await;
    let mut peer = server.unix_peer().await;
    let node = server.node();
    let client = framed();
    let mut shared_files = Vec::new();
    for index in 0..4 {
        let stored = peer
            .request(whole_write(&key(1, index), LENGTH))
            .await
            .unwrap();
        assert_eq!(stored.0.status, Status::Ok);
        let shared = client
            .open_shared_file(&node, key(1, index), TEST_TIMEOUT)
            .await
            .unwrap();
        shared_files.push(shared.unwrap());
    }
    let mut reopened = std::fs::OpenOptions::new()
        .write(true)
        .open(format!(
            "/proc/self/fd/{}",
            shared_files[0].file.as_raw_fd()
        ))
        .unwrap();
    assert!(reopened.write(b"x").is_err(), "the memfd is not sealed");
    // Other blocks cycle through the remaining capacity.
    for index in 0..40 {
        let stored = peer
            .request(whole_write(&key(2, index), LENGTH))
            .await
            .unwrap();
        assert_eq!(stored.0.status, Status::Ok);
    }
    let over_limit = client
        .open_shared_file(&node, key(2, 39), TEST_TIMEOUT)
        .await;
    assert!(
        over_limit.unwrap().is_none(),
        "more than half of the cache is pinned by shared descriptors"
    );
    let other_client = framed();
    let again = other_client.open_shared_file(&node, key(1, 0), TEST_TIMEOUT);
    assert!(
        again.await.unwrap().is_some(),
        "a block that is already pinned has counted against the limit again"
    );
    // The pinned copy keeps its memory, so a new copy of the same block needs its own share.
    let remove = Header::request(FrameOperation::Remove, 0).with_key(&key(1, 0));
    let removed = peer.request((remove, Vec::new())).await.unwrap();
    assert_eq!(removed.0.status, Status::Ok);
    let stored = peer.request(whole_write(&key(1, 0), LENGTH)).await.unwrap();
    assert_eq!(stored.0.status, Status::Ok);
    let rewritten = other_client.open_shared_file(&node, key(1, 0), TEST_TIMEOUT);
    assert!(
        rewritten.await.unwrap().is_none(),
        "a second copy of a pinned block has not counted against the limit"
    );
    for (shared, index) in shared_files.iter().zip(0..) {
        assert!(contents(shared) == bytes_of(&key(1, index), LENGTH));
    }
    server.stop().await;
    assert!(contents(&shared_files[0]) == bytes_of(&key(1, 0), LENGTH));
}

#[tokio::test]
async fn client_falls_back_to_frames_when_memfd_is_disabled() {
    let mut server = start(|config| {
        config.block.memory.memfd = false;
        config.block.disk.capacity = Some(ByteSize::default());
    })
    .await;
    let mut peer = server.unix_peer().await;
    peer.request(whole_write(&key(1, 0), LENGTH)).await.unwrap();
    let client = local();
    let all = bytes_of(&key(1, 0), LENGTH);
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}
