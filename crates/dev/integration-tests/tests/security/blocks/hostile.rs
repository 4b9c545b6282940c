//! A frame client that bypasses the library, and the requests with which it probes a block node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_client::ClientConfig;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_frames::{BufferPool, FdReader, FrameReceiver, ReceivedFds};
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_proto::frame::batch::{self, WholeBlock};
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{Flags, FrameOperation, Header, Status};
use arustio_testkit::test_cluster::{TestServer, with_timeout};
use arustio_transport::tls::Trust;
use arustio_transport::token::{file_name, user_token_dirs};
use arustio_types::access::Access;
use arustio_types::token::BLOCK_NAME;
use arustio_types::{BlockExtent, BlockKey, BlockSize, ContentId, ErrorKind, MountId};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};

/// The data of every block. It is just large enough to be stored in a memfd.
static DATA: [u8; 32 << 10] = [9; 32 << 10];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Plaintext,
    Tls,
    Unix,
}

/// A request that targets the blocks of one mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Ping,
    Release,
    Cancel,
    Read,
    Pass,
    Stat,
    ReadMany,
    TakeLease,
    Write,
    WriteInFile,
    Fill,
    RenewLease,
    EndLease,
    HintWanted,
    HintUnwanted,
    RemoveBlock,
    RemoveContent,
    RemoveMount,
    Load,
    LoadLocalCopy,
}

impl Probe {
    pub(super) const ALL: [Self; 20] = [
        Self::Ping,
        Self::Release,
        Self::Cancel,
        Self::Read,
        Self::Pass,
        Self::Stat,
        Self::ReadMany,
        Self::TakeLease,
        Self::Write,
        Self::WriteInFile,
        Self::Fill,
        Self::RenewLease,
        Self::EndLease,
        Self::HintWanted,
        Self::HintUnwanted,
        Self::RemoveBlock,
        Self::RemoveContent,
        Self::RemoveMount,
        Self::Load,
        Self::LoadLocalCopy,
    ];

    pub(super) fn needed_access(self) -> Option<Access> {
        match self {
            Self::Ping | Self::Release | Self::Cancel => None,
            Self::Read
            | Self::Pass
            | Self::Stat
            | Self::ReadMany
            | Self::HintWanted
            | Self::Load
            | Self::LoadLocalCopy => Some(Access::Read),
            _ => Some(Access::Write),
        }
    }

    pub(super) fn operation(self) -> FrameOperation {
        match self {
            Self::Ping => FrameOperation::Ping,
            Self::Release => FrameOperation::Release,
            Self::Cancel => FrameOperation::Cancel,
            Self::Read | Self::TakeLease => FrameOperation::Read,
            Self::Pass => FrameOperation::Pass,
            Self::Stat | Self::HintWanted | Self::HintUnwanted => FrameOperation::Stat,
            Self::ReadMany => FrameOperation::ReadMany,
            Self::Load | Self::LoadLocalCopy => FrameOperation::Load,
            Self::Write | Self::WriteInFile => FrameOperation::Write,
            Self::Fill | Self::RenewLease | Self::EndLease => FrameOperation::Fill,
            Self::RemoveBlock | Self::RemoveContent | Self::RemoveMount => FrameOperation::Remove,
        }
    }

    /// Returns the status that a caller with the needed access gets.
    pub(super) fn success(self, transport: Transport) -> Status {
        match self {
            Self::Pass | Self::WriteInFile if transport != Transport::Unix => Status::Unsupported,
            // The probes pass no descriptor and no valid job.
            Self::WriteInFile | Self::Load | Self::LoadLocalCopy => {
                Status::Failed(ErrorKind::InvalidArgument)
            }
            Self::TakeLease => Status::YouFill,
            _ => Status::Ok,
        }
    }

    /// Builds the request. Wherever a field does not select the target, it names the decoy's mount.
    fn request(self, target: &Target) -> (Header, Vec<u8>) {
        let mut header = Header::request(self.operation(), 0);
        header.mount = target.decoy.content.mount();
        header.length = DATA.len() as u64;
        header.block_length = DATA.len() as u32;
        let items = [target.decoy, target.cached];
        let extent = |key: BlockKey| BlockExtent::for_content(key.content, key.size, 1);
        let extents = body::encode_extents(&items.map(extent));
        let blocks = items.map(|key| WholeBlock::new(key, DATA.len() as u64).unwrap());
        let (key, flags, payload) = match self {
            Self::Ping | Self::Release | Self::Cancel | Self::RenewLease | Self::EndLease => {
                (target.decoy, Flags::NONE, Vec::new())
            }
            Self::Read | Self::Pass | Self::RemoveBlock => (target.cached, Flags::NONE, Vec::new()),
            Self::Stat => (target.decoy, Flags::NONE, extents),
            Self::HintWanted => (target.decoy, Flags::WANTED, extents),
            Self::HintUnwanted => (target.decoy, Flags::UNWANTED, extents),
            Self::ReadMany => (target.decoy, Flags::NONE, batch::encode_request(&blocks)),
            Self::TakeLease => (target.missing, Flags::WANT_FILL, Vec::new()),
            Self::Write => (target.missing, Flags::NONE, DATA.to_vec()),
            Self::WriteInFile => (target.missing, Flags::IN_FILE, Vec::new()),
            Self::Fill => (target.leased, Flags::NONE, DATA.to_vec()),
            Self::Load => (target.missing, Flags::WANTED, vec![0xff]),
            Self::LoadLocalCopy => (target.missing, Flags::UNWANTED, vec![0xff]),
            Self::RemoveContent => (target.cached, Flags::OF_CONTENT, Vec::new()),
            Self::RemoveMount => {
                header.mount = target.cached.content.mount();
                (target.decoy, Flags::OF_MOUNT, Vec::new())
            }
        };
        header.flags = flags;
        if header.operation == FrameOperation::Fill {
            header.epoch = target.lease;
        }
        if self == Self::EndLease {
            header.status = Status::Miss;
        }
        (header.with_key(&key), payload)
    }
}

/// Three blocks of the mount under attack, and a decoy in a mount that the attacker may write to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    cached: BlockKey,
    missing: BlockKey,
    /// A block on which an administrator holds `lease`.
    leased: BlockKey,
    lease: u64,
    decoy: BlockKey,
}

/// A connection to a block node.
pub(super) struct Connection {
    receiver: FrameReceiver<Box<dyn AsyncRead + Unpin>>,
    write: Box<dyn AsyncWrite + Unpin>,
    transport: Transport,
    pub(super) descriptors: ReceivedFds,
}

impl Connection {
    /// Connects without sending a `Hello`.
    pub(super) async fn open(server: &TestServer, transport: Transport) -> Self {
        let tcp = async || TcpStream::connect(frames_address(server)).await.unwrap();
        match transport {
            Transport::Plaintext => Self::over(tcp().await, transport),
            Transport::Tls => {
                let stream = trust(server).connect(tcp().await, BLOCK_NAME).await;
                Self::over(stream.unwrap(), transport)
            }
            Transport::Unix => {
                let socket = UnixStream::connect(server.data_dir().join("block.sock")).await;
                let (read, write) = socket.unwrap().into_split();
                let descriptors = ReceivedFds::default();
                let read = Box::new(FdReader::new(read, descriptors.clone()));
                Self {
                    receiver: FrameReceiver::new(read, BufferPool::default()),
                    write: Box::new(write),
                    transport,
                    descriptors,
                }
            }
        }
    }

    pub(super) fn over(
        stream: impl AsyncRead + AsyncWrite + 'static,
        transport: Transport,
    ) -> Self {
        let (read, write) = tokio::io::split(stream);
        Self {
            receiver: FrameReceiver::new(Box::new(read), BufferPool::default()),
            write: Box::new(write),
            transport,
            descriptors: ReceivedFds::default(),
        }
    }

    pub(super) async fn reconnect_if_closed(&mut self, server: &TestServer) {
        let ping = Header::request(FrameOperation::Ping, 0);
        if self.request(ping, &[]).await.is_none() {
            *self = Self::open(server, self.transport).await;
        }
    }

    /// Presents `token`, and returns the status and the message of the response.
    pub(super) async fn hello(&mut self, token: &[u8]) -> (Status, String) {
        let hello = Hello {
            token: token.to_vec(),
            ..Hello::default()
        };
        let header = Header::request(FrameOperation::Hello, 0);
        let (status, payload) = self.request(header, &hello.encode()).await.unwrap();
        (status, body::decode_text(&payload))
    }

    /// Sends a request and returns its response, or `None` if the node has closed the connection.
    pub(super) async fn request(
        &mut self,
        header: Header,
        payload: &[u8],
    ) -> Option<(Status, Bytes)> {
        let mut bytes = [&header.with_payload(payload).encode(), payload].concat();
        if header.operation == FrameOperation::Cancel {
            // A `Cancel` gets no response.
            bytes.extend(Header::request(FrameOperation::Ping, 0).encode());
        }
        with_timeout(async {
            self.write.write_all(&bytes).await.ok()?;
            self.write.flush().await.ok()?;
            let header = Header::decode(&self.receiver.header().await.ok()??).unwrap();
            assert!(!header.flags.has(Flags::MORE));
            let payload = self.receiver.payload(&header).await.ok()?;
            Some((header.status, payload.bytes))
        })
        .await
    }

    /// Sends a write without its last byte, so that the node keeps buffering it.
    pub(super) async fn start_write(&mut self, target: &Target) {
        let (header, data) = Probe::Write.request(target);
        let bytes = [&header.with_payload(&data).encode(), &data[1..]].concat();
        self.write.write_all(&bytes).await.unwrap();
        self.write.flush().await.unwrap();
    }

    /// Returns the number of bytes of writes that have started to arrive at the node.
    pub(super) async fn uploaded_bytes(&mut self) -> u64 {
        let ping = Header::request(FrameOperation::Ping, 0).encode();
        self.write.write_all(&ping).await.unwrap();
        let response = self.receiver.header().await.unwrap().unwrap();
        Header::decode(&response).unwrap().offset
    }

    pub(super) async fn run(&mut self, probe: Probe, target: &Target) -> Option<Status> {
        let (header, payload) = probe.request(target);
        self.request(header, &payload)
            .await
            .map(|(status, _)| status)
    }

    /// Creates a new target in `mount`. The connection must be an administrator's.
    pub(super) async fn prepare(&mut self, mount: MountId, decoy_mount: MountId) -> Target {
        static NEXT_CONTENT: AtomicU64 = AtomicU64::new(1);
        let key = |mount| BlockKey {
            content: ContentId::new(NEXT_CONTENT.fetch_add(1, Ordering::Relaxed).into())
                .in_mount(mount),
            size: BlockSize::MIN,
            index: 0,
        };
        let mut target = Target {
            cached: key(mount),
            missing: key(mount),
            leased: key(mount),
            lease: 0,
            decoy: key(decoy_mount),
        };
        let (mut write, data) = Probe::Write.request(&Target {
            missing: target.cached,
            ..target
        });
        write.mount = mount;
        assert_eq!(self.request(write, &data).await.unwrap().0, Status::Ok);
        let (read, _) = Probe::TakeLease.request(&Target {
            missing: target.leased,
            ..target
        });
        let (_, grants) = self.request(read, &[]).await.unwrap();
        target.lease = body::decode_grants(&grants).unwrap()[0].lease;
        target
    }

    /// Panics if a block of `target` was added or removed, or if its lease has ended.
    pub(super) async fn assert_unchanged(&mut self, target: &Target, case: &str) {
        for (cached, expected) in [
            (target.cached, Status::Ok),
            (target.missing, Status::Miss),
            (target.leased, Status::Miss),
        ] {
            let status = self.run(Probe::Read, &Target { cached, ..*target }).await;
            assert_eq!(status, Some(expected), "{case}");
        }
        assert_eq!(
            self.run(Probe::RenewLease, target).await,
            Some(Status::Ok),
            "{case}"
        );
    }
}

pub(super) fn frames_address(server: &TestServer) -> SocketAddr {
    server.server().addresses().frames.unwrap()
}

pub(super) fn trust(server: &TestServer) -> Trust {
    Trust::from_fingerprint(server.server().tls().unwrap().fingerprint())
}

pub(super) fn local_token(server: &TestServer) -> Vec<u8> {
    let name = file_name(frames_address(server));
    let mut files = user_token_dirs().iter().map(|dir| dir.join(&name));
    let text = files.find_map(|file| std::fs::read(file).ok()).unwrap();
    text.trim_ascii().to_vec()
}

/// Requests a block token with the credentials in `config`.
pub(super) async fn block_token(config: ClientConfig) -> Vec<u8> {
    let entropy = Arc::new(Entropy::from_os());
    let metadata = RemoteMetadata::new(&config, Default::default(), entropy).unwrap();
    metadata.block_token().await.unwrap().secret.to_vec()
}
