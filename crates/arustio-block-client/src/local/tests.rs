//! Tests of short-circuit reads against a scripted fake node that shares valid and invalid
//! descriptors.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use arustio_frames::{FrameReceiver, FrameSender, WriteHalf};
use arustio_meta_client::ClusterIdentity;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_types::cluster::DataEndpoints;
use arustio_types::{BlockSize, ByteSize, Checksum, ContentId, NodeId};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::net::unix::OwnedReadHalf;

use super::super::FramedBlocks;
use super::super::framed::tests::FakeNodeReceiver as _;
use super::*;

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const HOST: &str = "this start of this machine";
const LENGTH: u64 = 100_000;

struct Node {
    _dir: TempDir,
    path: PathBuf,
    listener: UnixListener,
}

/// The fake node's end of a connection.
struct Peer {
    receiver: FrameReceiver<OwnedReadHalf>,
    sender: FrameSender,
}

impl Node {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let listener = UnixListener::bind(&path).unwrap();
        Self {
            _dir: dir,
            path,
            listener,
        }
    }

    /// Describes this node, which is reachable only through its UNIX socket.
    fn info(&self) -> NodeInfo {
        NodeInfo {
            id: NodeId::new(1),
            address: "127.0.0.1:1".to_owned(),
            weight: 1,
            draining: false,
            data: DataEndpoints {
                frames: None,
                socket: Some(self.path.to_str().unwrap().to_owned()),
                host: Some(HOST.to_owned()),
                socket_owner: None,
                is_s3_server: false,
            },
        }
    }

    async fn accept(&self) -> Peer {
        let (stream, _) = self.listener.accept().await.unwrap();
        let (read, write) = stream.into_split();
        let mut peer = Peer {
            receiver: FrameReceiver::new(read, BufferPool::default()),
            sender: FrameSender::new(WriteHalf::Unix(write)),
        };
        let request = peer.receiver.next_request().await;
        let payload = Hello::default().encode();
        let response = Header::response(FrameOperation::Hello, request.request_id, Status::Ok)
            .with_payload(&payload);
        peer.sender
            .send(&response, [payload.into()], Vec::new())
            .unwrap();
        peer
    }
}

impl Peer {
    fn pass(&self, header: Header, file: &File) {
        let payload = body::encode_pass_checksum(Checksum(7));
        let file = Arc::new(file.try_clone().unwrap());
        self.sender
            .send_with_fd(
                &header.with_payload(&payload),
                Bytes::from(payload).into(),
                file,
            )
            .unwrap();
    }
}

fn key(index: u64) -> BlockKey {
    BlockKey {
        content: ContentId::new(1),
        size: BlockSize::from_log2(20).unwrap(),
        index,
    }
}

fn bytes() -> Vec<u8> {
    (0..LENGTH).map(|at| (at % 251) as u8).collect()
}

/// Creates a disk file in which the block follows 4096 bytes of unrelated data.
fn on_disk() -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&[0xee; 4096]).unwrap();
    file.write_all(&bytes()).unwrap();
    file
}

fn in_memory(seals: SealFlags) -> File {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut file = File::from(memfd_create("test", flags).unwrap());
    file.write_all(&bytes()).unwrap();
    fcntl_add_seals(&file, seals).unwrap();
    file
}

fn sealed() -> File {
    in_memory(SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW)
}

/// Builds the response header that accompanies a shared descriptor.
fn pass_response(request: &Header, offset: u64) -> Header {
    let response = Header::response(FrameOperation::Pass, request.request_id, Status::Ok);
    Header {
        offset,
        length: LENGTH,
        ..response.with_key(&request.key().unwrap())
    }
}

fn client(descriptors: usize) -> LocalBlocks {
    let mut config = LocalConfig::default();
    config.descriptors = descriptors;
    client_with(config)
}

fn client_with(config: LocalConfig) -> LocalBlocks {
    let framed = FramedBlocks::new(ClusterIdentity::default());
    LocalBlocks::new(
        Box::new(framed),
        HOST.to_owned(),
        &config,
        BufferPool::default(),
    )
}

fn read(index: u64, range: Range<u64>) -> BlockRead {
    BlockRead {
        key: key(index),
        range,
        epoch: 0,
        lane: None,
    }
}

#[tokio::test]
async fn descriptor_is_requested_once_and_reused_for_later_reads() {
    for (file, offset) in [(on_disk(), 4096), (sealed(), 0)] {
        let node = Node::start();
        let client = client(8);
        let info = node.info();
        let server_side = async {
            let mut peer = node.accept().await;
            let request = peer.receiver.next_request().await;
            assert_eq!(
                (request.operation, request.key()),
                (FrameOperation::Pass, Some(key(3)))
            );
            peer.pass(pass_response(&request, offset), &file);
            peer
        };
        let client_side = async {
            let all = bytes();
            for range in [0..10, 5..LENGTH, 99_999..1 << 20, 50_000..50_001] {
                let parts = client
                    .read(&info, read(3, range.clone()), TEST_TIMEOUT)
                    .await;
                let parts = parts.unwrap();
                let end = range.end.min(LENGTH) as usize;
                assert_eq!(parts[0].offset, range.start);
                assert!(parts[0].bytes[..] == all[range.start as usize..end]);
            }
            let beyond = client
                .read(&info, read(3, LENGTH..1 << 20), TEST_TIMEOUT)
                .await;
            assert!(beyond.unwrap().is_empty());
        };
        tokio::join!(server_side, client_side);
        // The block stays readable after its node is gone.
        drop(node);
        let parts = client.read(&info, read(3, 0..LENGTH), TEST_TIMEOUT).await;
        assert!(parts.unwrap()[0].bytes[..] == bytes());
    }
}

#[tokio::test]
async fn concurrent_reads_of_a_block_share_one_descriptor_request() {
    let node = Node::start();
    let client = client(8);
    let info = node.info();
    // The fake node responds only to the descriptor request, so a socket read would time out.
    let server_side = async {
        let mut peer = node.accept().await;
        let request = peer.receiver.next_request().await;
        peer.pass(pass_response(&request, 0), &sealed());
        peer
    };
    let reads = [0..10, 10..20].map(|range| client.read(&info, read(0, range), TEST_TIMEOUT));
    let (_peer, results) = tokio::join!(server_side, futures::future::try_join_all(reads));
    assert!(results.unwrap()[1][0].bytes[..] == bytes()[10..20]);
}

#[tokio::test]
async fn evicted_block_is_released_when_its_last_reader_drops_it() {
    let mut one_block_config = LocalConfig::default();
    one_block_config.bytes = ByteSize(LENGTH);
    let node = Node::start();
    let client = client_with(one_block_config);
    let info = node.info();
    let server_side = async {
        let mut peer = node.accept().await;
        let first = peer.receiver.next_request().await;
        peer.pass(pass_response(&first, 0), &sealed());
        let second = peer.receiver.next_request().await;
        peer.pass(pass_response(&second, 0), &sealed());
        let release = peer.receiver.next_request().await;
        assert_eq!(release.operation, FrameOperation::Release);
        assert_eq!(release.offset, first.request_id);
        let release = peer.receiver.next_request().await;
        assert_eq!(release.offset, second.request_id);
        peer
    };
    let client_side = async {
        let held = client
            .read(&info, read(0, 0..10), TEST_TIMEOUT)
            .await
            .unwrap();
        client
            .read(&info, read(1, 0..10), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(client.cached_block_count(), 1);
        // The first block has been evicted, but `held` still refers to it.
        tokio::task::yield_now().await;
        drop(held);
        let evicted = client.fd_cache.lock().remove_matching(|_| true);
        drop(evicted);
    };
    let (_peer, ()) = tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn descriptor_for_a_canceled_request_is_released() {
    let node = Node::start();
    let client = client(8);
    let info = node.info();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let (canceled_tx, canceled_rx) = tokio::sync::oneshot::channel::<()>();
    let server_side = async {
        let mut peer = node.accept().await;
        let request = peer.receiver.next_request().await;
        sender.send(()).unwrap();
        canceled_rx.await.unwrap();
        peer.pass(pass_response(&request, 0), &sealed());
        let release = peer.receiver.next_request().await;
        assert_eq!(
            (release.operation, release.offset),
            (FrameOperation::Release, request.request_id)
        );
        peer
    };
    let client_side = async {
        tokio::select! {
            _ = client.open_shared_file(&info, key(0), TEST_TIMEOUT) => panic!("the request completed before it was canceled"),
            receiver = receiver => receiver.unwrap(),
        }
        canceled_tx.send(()).unwrap();
    };
    tokio::join!(server_side, client_side);
}

#[tokio::test]
async fn file_that_does_not_match_the_block_is_rejected_and_released() {
    let short = || {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"short").unwrap();
        file
    };
    type CorruptHeader = fn(&mut Header);
    let cases: [(File, CorruptHeader); 6] = [
        (short(), |_| {}),
        (File::open("/dev/null").unwrap(), |_| {}),
        (sealed(), |header| header.length = 0),
        (sealed(), |header| header.length = u64::MAX),
        (sealed(), |header| header.offset = u64::MAX),
        (sealed(), |header| header.index += 1),
    ];
    for (file, corrupt_header) in cases {
        let node = Node::start();
        let client = client(8);
        let info = node.info();
        let server_side = async {
            let mut peer = node.accept().await;
            let request = peer.receiver.next_request().await;
            let mut header = pass_response(&request, 0);
            corrupt_header(&mut header);
            peer.pass(header, &file);
            let release = peer.receiver.next_request().await;
            assert_eq!(release.offset, request.request_id);
            peer
        };
        let client_side = async {
            let result = client.open_shared_file(&info, key(0), TEST_TIMEOUT).await;
            assert!(matches!(result, Err(NodeError::Rejected { .. })));
        };
        let (_peer, ()) = tokio::join!(server_side, client_side);
    }
}

#[tokio::test]
async fn response_without_its_descriptor_closes_the_connection() {
    let node = Node::start();
    let client = client(8);
    let info = node.info();
    let server_side = async {
        // The client retries on a new connection, which misbehaves in the same way.
        for _ in 0..2 {
            let mut peer = node.accept().await;
            let request = peer.receiver.next_request().await;
            let payload = body::encode_pass_checksum(Checksum(7));
            let header = pass_response(&request, 0).with_payload(&payload);
            peer.sender
                .send(&header, [payload.into()], Vec::new())
                .unwrap();
            assert!(peer.receiver.is_closed().await);
        }
    };
    let client_side = async {
        let result = client.open_shared_file(&info, key(0), TEST_TIMEOUT).await;
        assert!(matches!(result, Err(NodeError::Unreachable { .. })));
    };
    tokio::join!(server_side, client_side);
}

fn shared_file(file: File) -> SharedBlockFile {
    SharedBlockFile {
        file,
        offset: 0,
        length: LENGTH,
        checksum: Checksum(0),
        release_guard: Box::new(()),
    }
}

#[tokio::test]
async fn writable_memfd_is_read_instead_of_mapped() {
    for seals in [SealFlags::empty(), SealFlags::GROW | SealFlags::SHRINK] {
        assert!(matches!(
            CachedBlock::from_shared_file(shared_file(in_memory(seals)), false),
            CachedBlock::File(_)
        ));
    }
}

/// Returns how many KiB of the mapping that starts at `bytes` have page table entries.
fn resident_kib(bytes: &[u8]) -> u64 {
    let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let start = format!("{:08x}-", bytes.as_ptr().addr());
    let mut lines = mappings.lines().skip_while(|it| !it.starts_with(&start));
    let size = lines.find_map(|line| line.strip_prefix("Rss:")).unwrap();
    size.trim_end_matches("kB").trim().parse().unwrap()
}

#[tokio::test]
async fn a_block_is_prefaulted_for_a_scan_but_not_for_a_random_read() {
    for (end, lane, is_prefaulted) in [(10, Some(1), true), (LENGTH, None, true), (10, None, false)]
    {
        let node = Node::start();
        let client = client(8);
        let info = node.info();
        let server_side = async {
            let mut peer = node.accept().await;
            let request = peer.receiver.next_request().await;
            peer.pass(pass_response(&request, 0), &sealed());
            peer
        };
        let request = BlockRead {
            lane,
            ..read(0, 0..end)
        };
        let (_peer, parts) = tokio::join!(server_side, client.read(&info, request, TEST_TIMEOUT));
        let resident = resident_kib(&parts.unwrap()[0].bytes) << 10;
        assert_eq!(resident >= LENGTH, is_prefaulted, "{end}, {lane:?}");
    }
}

#[tokio::test]
async fn truncated_file_fails_the_read_and_is_evicted() {
    let node = Node::start();
    let client = client(8);
    let info = node.info();
    let file = on_disk();
    let server_side = async {
        let mut peer = node.accept().await;
        let request = peer.receiver.next_request().await;
        peer.pass(pass_response(&request, 4096), &file);
        peer
    };
    let client_side = async {
        client
            .read(&info, read(0, 0..10), TEST_TIMEOUT)
            .await
            .unwrap();
        assert_eq!(client.cached_block_count(), 1);
        file.set_len(5000).unwrap();
        // The fallback to TCP fails too, because the node has no TCP endpoint.
        let error = client.read(&info, read(0, 0..LENGTH), TEST_TIMEOUT).await;
        assert!(matches!(error, Err(NodeError::Unreachable { .. })));
        assert_eq!(client.cached_block_count(), 0);
    };
    tokio::join!(server_side, client_side);
}

#[test]
fn full_fd_cache_admits_a_small_file_at_its_second_read() {
    let mut cache = FdCache::new(8, LENGTH);
    assert!(cache.admits(&read(0, 0..LENGTH)));
    drop(cache.insert(key(7), CachedBlock::Mapped(Bytes::new()), LENGTH));
    assert!(cache.admits(&read(1, 0..LENGTH)));
    assert!(cache.admits(&read(0, 0..1 << 20)));
    assert!(!cache.admits(&read(0, 0..LENGTH)));
    assert!(cache.admits(&read(0, 0..LENGTH)));
}

#[tokio::test]
async fn the_blocks_of_a_completed_job_are_read_through_descriptors_despite_a_miss() {
    let node = Node::start();
    let client = client(8);
    // Jobs are sent over TCP.
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut info = node.info();
    info.data.frames = Some(proxy.local_addr().unwrap().to_string());
    let mut socket = tokio::net::UnixStream::connect(&node.path).await.unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = proxy.accept().await.unwrap();
        tokio::io::copy_bidirectional(&mut stream, &mut socket).await
    });
    let now = Instant::now();
    let fd_cache = &client.fd_cache;
    (0..4).for_each(|index| fd_cache.lock().record_miss(key(index), now));
    let server_side = async {
        let mut peer = node.accept().await;
        let id = peer.receiver.next_request().await.request_id;
        let payload = arustio_proto::codec::RpcMessage::to_wire(&LoadResult {
            is_complete: true,
            ..LoadResult::default()
        });
        let response =
            Header::response(FrameOperation::Load, id, Status::Ok).with_payload(&payload);
        peer.sender.send(&response, [payload], Vec::new()).unwrap();
        peer
    };
    let request = LoadRequest {
        end: 2 << 20,
        ..LoadRequest::default()
    };
    let job = client.load(&info, key(1), None, &request, TEST_TIMEOUT);
    tokio::join!(server_side, async { job.await.unwrap() });
    let is_requested = |index| {
        matches!(
            fd_cache.lock().lookup(key(index), info.id, true, now),
            Lookup::Request
        )
    };
    assert_eq!([0, 1, 2, 3].map(is_requested), [false, true, true, false]);
}

#[test]
fn missing_blocks_and_node_errors_start_a_backoff() {
    let mut fd_cache = FdCache::new(8, 1 << 20);
    let node = NodeId::new(1);
    let now = Instant::now();
    let later = now + Duration::from_secs(2);
    let should_request = |fd_cache: &mut FdCache, key, now| {
        let should_request = matches!(fd_cache.lookup(key, node, true, now), Lookup::Request);
        if should_request {
            fd_cache.finish_request(key);
        }
        should_request
    };
    assert!(matches!(
        fd_cache.lookup(key(0), node, true, now),
        Lookup::Request
    ));
    assert!(
        !should_request(&mut fd_cache, key(0), now),
        "a request for this block is already in flight"
    );
    fd_cache.finish_request(key(0));
    assert!(!matches!(
        fd_cache.lookup(key(0), node, false, now),
        Lookup::Request
    ));
    fd_cache.record_miss(key(0), now);
    assert!(!should_request(&mut fd_cache, key(0), now));
    assert!(should_request(&mut fd_cache, key(1), now));
    assert!(should_request(&mut fd_cache, key(0), later));
    fd_cache.record_miss(key(0), later);
    fd_cache.clear_miss(key(0));
    assert!(should_request(&mut fd_cache, key(0), later));
    fd_cache.record_node_error(node, now);
    assert!(!should_request(&mut fd_cache, key(2), now));
    assert!(should_request(&mut fd_cache, key(2), later));
}

#[test]
fn fd_cache_evicts_in_lru_order_at_its_descriptor_and_byte_limits() {
    let file = || CachedBlock::from_shared_file(shared_file(on_disk()), false);
    let mapped = || CachedBlock::Mapped(Bytes::from_static(b"x"));
    let mut fd_cache = FdCache::new(3, 100);
    let node = NodeId::new(1);
    let is_cached = |fd_cache: &mut FdCache, index| {
        let lookup = fd_cache.lookup(key(index), node, false, Instant::now());
        matches!(lookup, Lookup::Hit(_))
    };
    for index in 0..3 {
        assert!(fd_cache.insert(key(index), file(), 10).is_empty());
        assert!(is_cached(&mut fd_cache, 0));
    }
    for index in 10..14 {
        assert!(fd_cache.insert(key(index), mapped(), 10).is_empty());
    }
    assert_eq!(
        fd_cache.insert(key(3), file(), 10).len(),
        1,
        "exceeding the descriptor limit evicts one file"
    );
    assert!(is_cached(&mut fd_cache, 0) && !is_cached(&mut fd_cache, 1));
    assert!(
        is_cached(&mut fd_cache, 10),
        "a mapped block does not count as a descriptor"
    );
    assert_eq!(fd_cache.len(), 7);
    assert_eq!(
        fd_cache.insert(key(4), mapped(), 70).len(),
        4,
        "the least recently used blocks are evicted first"
    );
    assert!(
        is_cached(&mut fd_cache, 0) && is_cached(&mut fd_cache, 3) && is_cached(&mut fd_cache, 10)
    );
    assert_eq!(
        fd_cache.insert(key(5), file(), 101).len(),
        1,
        "a block larger than the cache is not inserted"
    );
    assert_eq!(fd_cache.remove_matching(|_| true).len(), 4);
    assert!(fd_cache.insert(key(6), mapped(), 100).is_empty());
}
