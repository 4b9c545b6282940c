//! Descriptors of blocks: what they are good for, who gets them, and that a client which
//! keeps them harms nobody.

use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use arustio_client::block::{
    BlockClient as _, BlockRead, BlockSelector, LocalBlocks, SharedBlockFile,
};
use arustio_client::config::LocalConfig;
use arustio_proto::frame::io::BufferPool;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_server::config::Passing;
use arustio_testkit::test_cluster::TestServer;
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, ByteSize};
use bytes::Bytes;
use tokio::net::UnixStream;

use super::peer::{
    BlockNode as _, PATIENT, Peer, bytes_of, framed, key, local, start, store, whole_write, words,
    write,
};

const LENGTH: usize = 1_000_000;

/// A server whose blocks lie on the disk alone.
async fn on_disk(capacity: u64) -> TestServer {
    start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.block.disk.capacity = Some(ByteSize::mib(capacity));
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
    let parts = client.read(node, request, PATIENT).await.unwrap();
    assert_eq!(parts.len(), 1, "not all of it");
    parts[0].bytes.clone()
}

fn contents(loan: &SharedBlockFile) -> Vec<u8> {
    let mut file = loan.file.try_clone().unwrap();
    file.seek(SeekFrom::Start(loan.offset)).unwrap();
    let mut bytes = Vec::new();
    file.take(loan.length).read_to_end(&mut bytes).unwrap();
    bytes
}

fn pass(key: &BlockKey) -> (Header, Vec<u8>) {
    (
        Header::request(FrameOperation::Pass, 0).with_key(key),
        Vec::new(),
    )
}

async fn status(peer: &mut Peer<UnixStream>, key: &BlockKey) -> Status {
    peer.ask(pass(key)).await.unwrap().0.status
}

#[tokio::test]
async fn a_passed_block_is_right_read_only_and_stays_when_it_is_gone_from_the_node() {
    let mut server = on_disk(128).await;
    let (node, key) = (server.node(), key(1, 3));
    let client = framed();
    assert!(
        client
            .open_shared_file(&node, key, PATIENT)
            .await
            .unwrap()
            .is_none()
    );
    store(&server, key, LENGTH).await;
    let mut loan = client
        .open_shared_file(&node, key, PATIENT)
        .await
        .unwrap()
        .unwrap();
    let all = bytes_of(&key, LENGTH);
    assert_eq!(loan.checksum.0, crc32c::crc32c(&all));
    assert!(contents(&loan) == all);
    assert!(loan.file.write(b"x").is_err());
    assert!(loan.file.set_len(0).is_err());

    let gone = client.remove(&node, BlockSelector::Block(key), PATIENT);
    assert!(gone.await.unwrap() >= 1);
    assert!(
        client
            .open_shared_file(&node, key, PATIENT)
            .await
            .unwrap()
            .is_none()
    );
    assert!(contents(&loan) == all);
    server.stop().await;
    drop(server);
    assert!(contents(&loan) == all);
}

#[tokio::test]
async fn partial_blocks_are_not_passed() {
    let mut server = on_disk(128).await;
    store(&server, key(1, 0), LENGTH).await;
    let half = write(key(1, 1), LENGTH, 0..LENGTH / 2);
    let (node, client) = (server.node(), framed());
    client.write(&node, half, PATIENT).await.unwrap();
    let loan = client
        .open_shared_file(&node, key(1, 1), PATIENT)
        .await
        .unwrap();
    assert!(loan.is_none());
    server.stop().await;
}

#[tokio::test]
async fn a_client_has_so_many_descriptors_at_a_time_and_others_are_served() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.frames.passes_per_connection = 3;
    })
    .await;
    store(&server, key(1, 0), LENGTH).await;
    let mut greedy = server.neighbour().await;
    for asked in 0..2000 {
        let status = status(&mut greedy, &key(1, 0)).await;
        let expected = if asked < 3 { Status::Ok } else { Status::Busy };
        assert_eq!(status, expected);
    }
    let mut modest = server.neighbour().await;
    assert_eq!(status(&mut modest, &key(1, 0)).await, Status::Ok);
    // The second request after the greeting was the first for a descriptor.
    for (request, count) in [(2, 1), (2, 0), (77, 0)] {
        let mut release = Header::request(FrameOperation::Release, 0);
        release.offset = request;
        let (answer, _) = greedy.ask((release, Vec::new())).await.unwrap();
        assert_eq!((answer.status, answer.length), (Status::Ok, count));
    }
    assert_eq!(status(&mut greedy, &key(1, 0)).await, Status::Ok);
    assert_eq!(status(&mut greedy, &key(1, 0)).await, Status::Busy);
    server.stop().await;
}

#[tokio::test]
async fn half_of_the_cache_is_lent_at_most_and_what_is_lent_is_kept() {
    let mut server = on_disk(8).await;
    let mut keepers = Vec::new();
    for index in 0..4 {
        store(&server, key(1, index), LENGTH).await;
        let mut keeper = server.neighbour().await;
        assert_eq!(status(&mut keeper, &key(1, index)).await, Status::Ok);
        keepers.push(keeper);
    }
    store(&server, key(1, 9), LENGTH).await;
    let mut late = server.neighbour().await;
    assert_eq!(status(&mut late, &key(1, 9)).await, Status::Miss);
    // Everybody else's blocks go through what is left.
    for index in 0..30 {
        store(&server, key(2, index), LENGTH).await;
    }
    for index in 0..4 {
        let (header, payload) = late
            .ask(super::peer::read(&key(1, index), 0, 10))
            .await
            .unwrap();
        assert_eq!((header.status, payload.len()), (Status::Ok, 10));
    }
    // Who goes gives back.
    keepers.clear();
    store(&server, key(3, 0), LENGTH).await;
    let given_back = async {
        while status(&mut late, &key(3, 0)).await != Status::Ok {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENT, given_back).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn descriptors_that_a_client_drops_are_given_back() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        config.frames.passes_per_connection = 2;
    })
    .await;
    let (node, client) = (server.node(), framed());
    store(&server, key(1, 0), LENGTH).await;
    for _ in 0..50 {
        // What was given up may still be on its way back; if it never comes, the places of
        // the connection are gone after two rounds.
        let borrowed = async {
            while !matches!(
                client.open_shared_file(&node, key(1, 0), PATIENT).await,
                Ok(Some(_))
            ) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(PATIENT, borrowed).await.unwrap();
        // Given up before the answer is there.
        let dropped = client.open_shared_file(&node, key(1, 0), PATIENT);
        let _ = tokio::time::timeout(Duration::from_micros(1), dropped).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn who_gets_no_descriptors_reads_through_the_socket() {
    let mut server = start(|config| config.frames.pass = Passing::Nobody).await;
    store(&server, key(1, 0), LENGTH).await;
    let mut peer = server.neighbour().await;
    let (answer, why) = peer.ask(pass(&key(1, 0))).await.unwrap();
    assert_eq!(answer.status, Status::Unsupported);
    assert!(words(&why).contains("to the user"), "{}", words(&why));
    let client = local();
    let all = bytes_of(&key(1, 0), LENGTH);
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}

#[tokio::test]
async fn without_a_socket_or_on_another_host_the_wires_do_it() {
    let mut server = on_disk(128).await;
    store(&server, key(1, 0), LENGTH).await;
    let all = bytes_of(&key(1, 0), LENGTH);
    let mut node = server.node();
    node.data.host = Some("another".to_owned());
    let client = local();
    assert!(read(&client, &node, key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0, "another host was asked");
    std::fs::remove_file(server.socket()).unwrap();
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}

#[tokio::test]
async fn a_client_keeps_a_bounded_number_and_reads_on_when_its_node_is_gone() {
    let mut server = on_disk(128).await;
    let node = server.node();
    let few = LocalConfig {
        descriptors: 2,
        ..LocalConfig::default()
    };
    let client = LocalBlocks::new(
        Box::new(framed()),
        node.data.host.clone().unwrap(),
        &few,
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
    // A new node at the same place has its own blocks.
    let mut server = on_disk(128).await;
    store(&server, key(2, 0), LENGTH).await;
    let all = bytes_of(&key(2, 0), LENGTH);
    assert!(read(&client, &server.node(), key(2, 0)).await == all);
    server.stop().await;
}

#[tokio::test]
async fn a_silent_peer_with_descriptors_is_not_closed() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::default());
        // The others take much less between two words.
        config.frames.idle_timeout = Duration::from_secs(5);
    })
    .await;
    store(&server, key(1, 0), LENGTH).await;
    let mut keeper = server.neighbour().await;
    assert_eq!(status(&mut keeper, &key(1, 0)).await, Status::Ok);
    let mut idle = server.neighbour().await;
    assert!(idle.heard().await.is_none());
    assert!(keeper.is_served().await);
    server.stop().await;
}

#[tokio::test]
async fn a_block_in_memory_is_passed_sealed_and_counts_while_it_is_lent() {
    let mut server = start(|config| {
        config.block.memory.capacity = Some(ByteSize::mib(8));
        config.block.disk.capacity = Some(ByteSize::default());
    })
    .await;
    let mut peer = server.neighbour().await;
    let (node, client) = (server.node(), framed());
    let mut loans = Vec::new();
    for index in 0..4 {
        let stored = peer.ask(whole_write(&key(1, index), LENGTH)).await.unwrap();
        assert_eq!(stored.0.status, Status::Ok);
        let loan = client
            .open_shared_file(&node, key(1, index), PATIENT)
            .await
            .unwrap();
        loans.push(loan.unwrap());
    }
    let mut again = std::fs::OpenOptions::new()
        .write(true)
        .open(format!("/proc/self/fd/{}", loans[0].file.as_raw_fd()))
        .unwrap();
    assert!(again.write(b"x").is_err(), "it is not sealed");
    // Everybody else shares what is left.
    for index in 0..40 {
        let stored = peer.ask(whole_write(&key(2, index), LENGTH)).await.unwrap();
        assert_eq!(stored.0.status, Status::Ok);
    }
    let beyond = client.open_shared_file(&node, key(2, 39), PATIENT).await;
    assert!(beyond.unwrap().is_none(), "more than half is lent");
    for (loan, index) in loans.iter().zip(0..) {
        assert!(contents(loan) == bytes_of(&key(1, index), LENGTH));
    }
    server.stop().await;
    assert!(contents(&loans[0]) == bytes_of(&key(1, 0), LENGTH));
}

#[tokio::test]
async fn without_memory_files_the_wires_do_it() {
    let mut server = start(|config| {
        config.block.memory.memfd = false;
        config.block.disk.capacity = Some(ByteSize::default());
    })
    .await;
    let mut peer = server.neighbour().await;
    peer.ask(whole_write(&key(1, 0), LENGTH)).await.unwrap();
    let client = local();
    let all = bytes_of(&key(1, 0), LENGTH);
    assert!(read(&client, &server.node(), key(1, 0)).await == all);
    assert_eq!(client.cached_block_count(), 0);
    server.stop().await;
}
