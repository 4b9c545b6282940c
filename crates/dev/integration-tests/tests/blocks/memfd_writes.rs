//! Tests of writes and fills that pass their data in a memfd: how the node stores the data, and how
//! it handles malicious peers.

use std::fs::File;
use std::io::{IoSlice, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::time::Duration;

use arustio_block_client::{BlockClient as _, BlockRead};
use arustio_frames::{BufferPool, FrameReceiver, FrameSender, WriteHalf};
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{Flags, FrameOperation, Header, Status};
use arustio_server::config::Passing;
use arustio_testkit::test_cluster::TestServer;
use arustio_types::{BlockKey, ByteSize, ErrorKind};
use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;

use super::peer::{
    BlockNode as _, TEST_TIMEOUT, bytes_of, framed, hello, key, payload_text, read, start,
    whole_write,
};

const CHUNK: usize = 32 << 10;
const LENGTH: usize = 8 * CHUNK;
/// A timeout that is longer than any test runs.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// A peer on the node's host that sends handcrafted frames and can pass descriptors.
struct LocalPeer {
    raw: StdUnixStream,
    receiver: FrameReceiver<OwnedReadHalf>,
    sender: Arc<FrameSender>,
    next_request_id: u64,
    features: u32,
}

impl LocalPeer {
    async fn connect(server: &TestServer) -> Self {
        let raw = StdUnixStream::connect(server.socket()).unwrap();
        raw.set_nonblocking(true).unwrap();
        let stream = UnixStream::from_std(raw.try_clone().unwrap()).unwrap();
        let (read, write) = stream.into_split();
        let sender = Arc::new(FrameSender::new(WriteHalf::Unix(write)));
        let sending = Arc::clone(&sender);
        // The task stops when the test's runtime shuts down.
        tokio::spawn(async move { sending.run(LONG_TIMEOUT).await });
        let mut neighbor = Self {
            raw,
            receiver: FrameReceiver::new(read, BufferPool::default()),
            sender,
            next_request_id: 1,
            features: 0,
        };
        let (header, payload) = hello(&Hello::default());
        let sent = neighbor.sender.send(&header, [payload.into()], Vec::new());
        sent.unwrap();
        let (_, payload) = neighbor.receive().await.unwrap();
        neighbor.features = Hello::decode(&payload).unwrap().features;
        neighbor
    }

    async fn receive(&mut self) -> Option<(Header, Bytes)> {
        let receiving = async {
            let bytes = self.receiver.header().await.ok()??;
            let header = Header::decode(&bytes).unwrap();
            let payload = self.receiver.payload(&header).await.ok()?;
            Some((header, payload.bytes))
        };
        let receiving = tokio::time::timeout(TEST_TIMEOUT, receiving).await;
        receiving.expect("the node neither responded nor closed the connection")
    }

    async fn request(&mut self, header: Header, file: Option<&File>) -> Option<(Header, Bytes)> {
        let request = self.next_request_id;
        self.next_request_id += 1;
        let header = Header {
            request_id: request,
            ..header
        };
        // Ignore send errors: the receive below detects a closed connection.
        let _ = match file {
            Some(file) => {
                let file = Arc::new(file.try_clone().unwrap());
                self.sender.send_with_fd(&header, Bytes::new().into(), file)
            }
            None => self.sender.send(&header, [], Vec::new()),
        };
        let (response, payload) = self.receive().await?;
        assert_eq!(response.request_id, request);
        Some((response, payload))
    }

    async fn responds_to_ping(&mut self) -> bool {
        let ping = Header::request(FrameOperation::Ping, 0);
        let response = self.request(ping, None).await;
        response.is_some_and(|(response, _)| response.status == Status::Ok)
    }

    /// Acquires a single fill lease (the right to fetch missing data from the store) that covers
    /// the whole block, and returns its ID.
    async fn lease(&mut self, key: &BlockKey) -> u64 {
        let (header, _) = read(key, 0, LENGTH as u64);
        let want = Header {
            flags: Flags::WANT_FILL,
            block_length: LENGTH as u32,
            millis: 60_000,
            ..header
        };
        let (response, payload) = self.request(want, None).await.unwrap();
        assert_eq!(response.status, Status::YouFill);
        body::decode_grants(&payload).unwrap()[0].lease
    }
}

fn memfd(flags: MemfdFlags, bytes: &[u8]) -> File {
    let mut file = File::from(memfd_create("test", flags | MemfdFlags::CLOEXEC).unwrap());
    file.write_all(bytes).unwrap();
    file
}

fn file(bytes: &[u8]) -> File {
    memfd(MemfdFlags::ALLOW_SEALING, bytes)
}

/// Returns the header of a request that passes `bytes` in a memfd.
fn memfd_header(operation: FrameOperation, key: &BlockKey, offset: usize, bytes: &[u8]) -> Header {
    Header {
        flags: Flags::IN_FILE,
        offset: offset as u64,
        length: bytes.len() as u64,
        block_length: LENGTH as u32,
        payload_crc32c: crc32c::crc32c(bytes),
        ..Header::request(operation, 0).with_key(key)
    }
}

fn fill_header(lease: u64, key: &BlockKey, bytes: &[u8]) -> Header {
    Header {
        epoch: lease,
        ..memfd_header(FrameOperation::Fill, key, 0, bytes)
    }
}

async fn server() -> TestServer {
    start(|config| config.block.fill.lease = LONG_TIMEOUT).await
}

async fn cached_bytes(server: &TestServer, key: BlockKey) -> Vec<u8> {
    let request = BlockRead {
        key,
        range: 0..LENGTH as u64,
        epoch: 0,
        lane: None,
    };
    let parts = framed()
        .read(&server.node(), request, TEST_TIMEOUT)
        .await
        .unwrap();
    let slices: Vec<&[u8]> = parts.iter().map(|part| &part.bytes[..]).collect();
    slices.concat()
}

#[tokio::test]
async fn node_adopts_and_seals_a_memfd_that_holds_a_whole_block() {
    let mut server = server().await;
    let mut peer = LocalPeer::connect(&server).await;
    assert_eq!(peer.features & body::FILES, body::FILES);
    for (index, operation) in [(0, FrameOperation::Write), (1, FrameOperation::Fill)] {
        let key = key(1, index);
        let data = bytes_of(&key, LENGTH);
        let lease = peer.lease(&key).await;
        let file = file(&data);
        let header = Header {
            epoch: lease,
            ..memfd_header(operation, &key, 0, &data)
        };
        let (response, _) = peer.request(header, Some(&file)).await.unwrap();
        assert_eq!(response.status, Status::Ok);
        assert!(
            file.write_all_at(b"x", 0).is_err(),
            "the memfd is still writable"
        );
        assert!(cached_bytes(&server, key).await == data);
        let shared = framed()
            .open_shared_file(&server.node(), key, TEST_TIMEOUT)
            .await;
        let cached_inode = shared.unwrap().unwrap().file.metadata().unwrap().ino();
        assert_eq!(
            cached_inode,
            file.metadata().unwrap().ino(),
            "the node copied the memfd instead of adopting it"
        );
        // Passing the same memfd again changes nothing.
        let (response, _) = peer.request(header, Some(&file)).await.unwrap();
        assert_eq!(response.status, Status::AlreadyPresent);
    }
    server.stop().await;
}

#[tokio::test]
async fn partial_memfd_fills_are_copied_and_sent_to_waiting_readers() {
    let mut server = server().await;
    let mut peer = LocalPeer::connect(&server).await;
    let mut waiter = server.peer().await;
    let key = key(1, 0);
    let data = bytes_of(&key, LENGTH);
    let lease = peer.lease(&key).await;
    let (header, _) = read(&key, 0, LENGTH as u64);
    let want = Header {
        request_id: 9,
        flags: Flags::WANT_FILL,
        block_length: LENGTH as u32,
        millis: 60_000,
        ..header
    };
    waiter.send(want, &[]).await;
    assert!(waiter.responds_to_ping().await);
    for offset in [0, LENGTH / 2] {
        let half = &data[offset..offset + LENGTH / 2];
        let header = Header {
            epoch: lease,
            ..memfd_header(FrameOperation::Fill, &key, offset, half)
        };
        let (response, _) = peer.request(header, Some(&file(half))).await.unwrap();
        assert_eq!(response.status, Status::Ok);
    }
    let (delivered, payload) = waiter.receive().await.unwrap();
    assert_eq!((delivered.request_id, delivered.status), (9, Status::Ok));
    assert!(data.starts_with(&payload) && !payload.is_empty());
    assert!(cached_bytes(&server, key).await == data);
    server.stop().await;
}

#[tokio::test]
async fn invalid_memfd_is_rejected_and_releases_the_lease() {
    let mut server = server().await;
    let mut peer = LocalPeer::connect(&server).await;
    let mut next = LocalPeer::connect(&server).await;
    let key = key(1, 0);
    let data = bytes_of(&key, LENGTH);
    let mut on_disk = tempfile::tempfile().unwrap();
    on_disk.write_all(&data).unwrap();
    let sparse = file(&[]);
    sparse.set_len(LENGTH as u64).unwrap();
    let longer = [&data[..], b"x"].concat();
    for (file, reason) in [
        (on_disk, "not a sealable memfd"),
        (File::open("/dev/null").unwrap(), "not a sealable memfd"),
        (memfd(MemfdFlags::empty(), &data), "not a sealable memfd"),
        (file(&data[1..]), "bytes, not"),
        (file(&longer), "bytes, not"),
        (sparse, "holes"),
        (file(&longer[1..]), "checksum"),
    ] {
        let lease = peer.lease(&key).await;
        let header = fill_header(lease, &key, &data);
        let (response, message) = peer.request(header, Some(&file)).await.unwrap();
        assert_eq!(response.status, Status::Rejected, "{reason}");
        assert!(
            payload_text(&message).contains(reason),
            "{}",
            payload_text(&message)
        );
        // The lease goes to another client immediately, since its fill may succeed.
        let lease = next.lease(&key).await;
        let end = Header {
            epoch: lease,
            status: Status::Miss,
            ..Header::request(FrameOperation::Fill, 0)
        };
        next.request(end, None).await.unwrap();
    }
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn invalid_memfd_requests_are_rejected_and_the_connection_stays_open() {
    let mut server = server().await;
    let mut peer = LocalPeer::connect(&server).await;
    let key = key(1, 0);
    let data = bytes_of(&key, LENGTH);
    let file = file(&data);
    let invalid_argument = Status::Failed(ErrorKind::InvalidArgument);
    // A fill without its descriptor is rejected and releases the lease.
    for _ in 0..2 {
        let lease = peer.lease(&key).await;
        let header = fill_header(lease, &key, &data);
        let (response, _) = peer.request(header, None).await.unwrap();
        assert_eq!(response.status, invalid_argument);
    }
    let good = memfd_header(FrameOperation::Write, &key, 0, &data);
    let reading = Header {
        operation: FrameOperation::Read,
        ..good
    };
    let empty = Header { length: 0, ..good };
    let long = Header {
        length: u64::MAX,
        ..good
    };
    let outside = Header { offset: 1, ..good };
    for invalid in [reading, empty, long, outside] {
        let (response, _) = peer.request(invalid, Some(&file)).await.unwrap();
        assert_eq!(response.status, invalid_argument, "{invalid:?}");
    }
    assert!(cached_bytes(&server, key).await.is_empty());
    // After all the rejections, a valid write of the same memfd still succeeds.
    let (response, _) = peer.request(good, Some(&file)).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    server.stop().await;
}

#[tokio::test]
async fn unexpected_descriptors_close_the_connection() {
    let mut server = server().await;
    let data = bytes_of(&key(1, 0), LENGTH);
    let file = file(&data);
    let ping = Header::request(FrameOperation::Ping, 1);
    let write = memfd_header(FrameOperation::Write, &key(1, 0), 0, &data);
    for (header, count) in [(ping, 1), (ping, 4), (write, 2), (write, 20)] {
        let mut peer = LocalPeer::connect(&server).await;
        let files = vec![file.as_fd(); count];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(20))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&files)));
        let bytes = header.encode();
        let sent = sendmsg(
            &peer.raw,
            &[IoSlice::new(&bytes)],
            &mut control,
            SendFlags::empty(),
        );
        assert_eq!(sent.unwrap(), bytes.len());
        assert!(peer.receive().await.is_none(), "{count} with {header:?}");
    }
    let mut peer = LocalPeer::connect(&server).await;
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn memfds_are_accepted_only_over_the_unix_socket_from_the_same_user() {
    let mut server = start(|config| config.frames.pass = Passing::Nobody).await;
    let data = bytes_of(&key(1, 0), LENGTH);
    let header = memfd_header(FrameOperation::Write, &key(1, 0), 0, &data);
    let mut peer = LocalPeer::connect(&server).await;
    assert_eq!(peer.features & body::FILES, 0);
    let (response, reason) = peer.request(header, Some(&file(&data))).await.unwrap();
    assert_eq!(response.status, Status::Unsupported);
    assert!(
        payload_text(&reason).contains("the user"),
        "{}",
        payload_text(&reason)
    );
    assert!(peer.responds_to_ping().await);
    server.stop().await;

    let mut server = start(|_| ()).await;
    let mut peer = server.connect_without_handshake().await;
    let (_, payload) = peer.request(hello(&Hello::default())).await.unwrap();
    assert_eq!(Hello::decode(&payload).unwrap().features & body::FILES, 0);
    let (response, _) = peer.request((header, Vec::new())).await.unwrap();
    assert_eq!(response.status, Status::Unsupported);
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}

#[tokio::test]
async fn memfds_count_against_the_write_buffer() {
    let mut server = start(|config| {
        config.block.fill.lease = LONG_TIMEOUT;
        config.frames.transfer_buffer = ByteSize::kib(LENGTH as u64 >> 10);
        config.frames.stall_timeout = LONG_TIMEOUT;
    })
    .await;
    let key = key(1, 0);
    let data = bytes_of(&key, LENGTH);
    let mut peer = LocalPeer::connect(&server).await;
    // Another peer starts a write and stalls, which occupies the write buffer.
    let mut slow = server.peer().await;
    let (header, payload) = whole_write(&super::peer::key(2, 0), LENGTH);
    slow.send(
        Header {
            request_id: 9,
            ..header
        },
        &payload[..100],
    )
    .await;
    let lease = peer.lease(&key).await;
    let header = fill_header(lease, &key, &data);
    let file = file(&data);
    // Retry, because the node may not have received the stalled write yet.
    let mut status = Status::AlreadyPresent;
    let busy = async {
        while status != Status::Busy {
            status = peer.request(header, Some(&file)).await.unwrap().0.status;
            let remove = Header::request(FrameOperation::Remove, 0).with_key(&key);
            peer.request(remove, None).await.unwrap();
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, busy).await.unwrap();
    slow.send_raw(&payload[100..]).await;
    let (response, _) = slow.receive().await.unwrap();
    assert_eq!((response.request_id, response.status), (9, Status::Ok));
    let write = memfd_header(FrameOperation::Write, &key, 0, &data);
    let (response, _) = peer.request(write, Some(&file)).await.unwrap();
    assert_eq!(response.status, Status::Ok);
    server.stop().await;
}

#[tokio::test]
async fn every_concurrent_memfd_write_gets_a_response() {
    let mut server = server().await;
    let mut peer = LocalPeer::connect(&server).await;
    let count = 100;
    for index in 0..count {
        let key = key(1, index);
        let data = bytes_of(&key, LENGTH);
        let header = Header {
            request_id: 1000 + index,
            ..memfd_header(FrameOperation::Write, &key, 0, &data)
        };
        let file = Arc::new(file(&data));
        peer.sender
            .send_with_fd(&header, Bytes::new().into(), file)
            .unwrap();
    }
    let mut outstanding: Vec<u64> = (1000..1000 + count).collect();
    while !outstanding.is_empty() {
        let (response, _) = peer.receive().await.unwrap();
        let expected_status = matches!(response.status, Status::Ok | Status::Busy);
        assert!(expected_status, "{response:?}");
        let at = outstanding
            .iter()
            .position(|known| *known == response.request_id);
        outstanding.swap_remove(at.expect("duplicate response, or response to an unknown request"));
    }
    server.stop().await;
}
