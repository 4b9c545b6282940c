//! The loads of the flood benchmark. All but `clients` ignore errors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_client::{Builder, Client, ClientConfig, S3KeyControl as _, S3KeyOptions};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{MetadataClient as _, RemoteMetadata};
use arustio_proto::codec::{BytesCodec, RpcMessage as _};
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{FrameOperation, Header, MAX_EXTENTS};
use arustio_proto::meta::v1 as wire;
use arustio_testkit::direct_s3;
use arustio_transport::net;
use arustio_types::meta::Consistency;
use arustio_types::token::{BLOCK_NAME, METADATA_NAME};
use arustio_types::{BlockExtent, BlockKey, LogIndex};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::uri::PathAndQuery;
use object_store::signer::Signer as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::transport::Endpoint;

use super::http2;

pub(super) const PARTS: [&str; 11] = [
    "queries",
    "large-queries",
    "deletes",
    "header-tables",
    "block-reads",
    "block-scans",
    "unread-pings",
    "s3-gets",
    "unread-s3-gets",
    "unread-blocks",
    "clients",
];
pub(super) const SMALL_FILE: &str = "/data/small";
pub(super) const LARGE_FILE: &str = "/data/large";
const QUERY_PATH: &str = "/arustio.meta.v1.MetadataService/Query";
const CLIENTS: usize = 2_000;
/// The number of connections of a flood on the frame port.
const FRAME_CONNECTIONS: usize = 500;
/// The number of connections of a flood on the S3 port. It exceeds one user's limit on requests.
const S3_CONNECTIONS: usize = 3_000;
/// The number of connections that fill the server's HTTP/2 header tables.
const HEADER_CONNECTIONS: usize = 2_000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The server to flood, and the user who does it.
pub(super) struct Target {
    pub(super) config: ClientConfig,
    pub(super) token: String,
    pub(super) grpc: SocketAddr,
    pub(super) frames: SocketAddr,
    pub(super) s3: SocketAddr,
}

struct Flood {
    target: Target,
    client: Client,
    tasks: JoinSet<()>,
    /// The number of requests, or of batches of them, that were sent.
    sent: Arc<AtomicU64>,
    reads_responses: bool,
}

/// Runs the load `part` for `duration`, and returns the number of its requests.
pub(super) async fn run(part: &str, target: Target, duration: Duration) -> Result<u64> {
    let mut flood = Flood {
        client: connect(target.config.clone()).await?,
        target,
        tasks: JoinSet::new(),
        sent: Arc::default(),
        reads_responses: !part.starts_with("unread"),
    };
    match part {
        "queries" => flood.queries(&stats(Consistency::Linearizable, 0), 128)?,
        "large-queries" => {
            let never = Consistency::AtLeast(LogIndex::new(1 << 62));
            flood.queries(&stats(never, 63), 16)?;
        }
        "deletes" => flood.deletes().await?,
        "header-tables" => flood.header_tables()?,
        "block-reads" | "unread-blocks" => flood.frames(FrameOperation::Read).await?,
        "block-scans" => flood.frames(FrameOperation::Stat).await?,
        "unread-pings" => flood.frames(FrameOperation::Ping).await?,
        "s3-gets" => flood.s3(SMALL_FILE).await?,
        "unread-s3-gets" => flood.s3(LARGE_FILE).await?,
        "clients" => return run_clients(&flood.target.config, duration).await,
        _ => bail!("unknown part {part}"),
    }
    sleep(duration).await;
    Ok(flood.sent.load(Ordering::Relaxed))
}

impl Flood {
    /// Keeps 128 requests in flight on each of `connections`.
    fn queries(&mut self, request: &wire::QueryRequest, connections: usize) -> Result<()> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.target.grpc))?;
        let message = request.to_wire();
        for _ in 0..connections {
            let channel = net::channel(&endpoint, &self.target.config.credentials()?);
            for _ in 0..128 {
                let mut grpc = Grpc::new(channel.clone());
                let message = message.clone();
                let sent = Arc::clone(&self.sent);
                self.tasks.spawn(async move {
                    while grpc.ready().await.is_ok() {
                        let request = tonic::Request::new(message.clone());
                        let path = PathAndQuery::from_static(QUERY_PATH);
                        sent.fetch_add(1, Ordering::Relaxed);
                        drop(grpc.unary(request, path, BytesCodec).await);
                    }
                });
            }
        }
        Ok(())
    }

    /// Deletes long, missing paths with 8,192 concurrent calls.
    async fn deletes(&mut self) -> Result<()> {
        let clients = (0..32).map(|_| connect(self.target.config.clone()));
        for client in try_join_all(clients).await? {
            for number in 0..256 {
                let path = format!("/data{}/{number}", "/directory".repeat(90));
                let client = client.clone();
                let sent = Arc::clone(&self.sent);
                self.tasks.spawn(async move {
                    loop {
                        sent.fetch_add(1, Ordering::Relaxed);
                        drop(client.remove_file(&path).await);
                        yield_now().await;
                    }
                });
            }
        }
        Ok(())
    }

    /// Makes HTTP/2 retain a receive buffer for each entry of its header table, on many connections.
    fn header_tables(&mut self) -> Result<()> {
        let config = &self.target.config;
        let trust = config.credentials()?.trust();
        let trust = trust.context("the user has no CA")?;
        let login = Bytes::from(http2::preface_and_whoami(&self.target.token));
        let crafted = Bytes::from(http2::requests_that_fill_the_header_table());
        for _ in 0..HEADER_CONNECTIONS {
            let address = self.target.grpc;
            let trust = trust.clone();
            let login = login.clone();
            let crafted = crafted.clone();
            let sent = Arc::clone(&self.sent);
            let flood = async move {
                let socket = TcpStream::connect(address).await?;
                let mut stream = trust.connect(socket, METADATA_NAME).await?;
                stream.write_all(&login).await?;
                sleep(Duration::from_secs(1)).await;
                stream.write_all(&crafted).await?;
                sent.fetch_add(1, Ordering::Relaxed);
                // An acknowledgment is all that the server's keepalive needs.
                http2::acknowledge_pings(stream).await
            };
            let delay = Duration::from_millis(10) * u32::try_from(self.tasks.len())?;
            self.tasks.spawn(async move {
                sleep(delay).await;
                drop(flood.await);
            });
        }
        Ok(())
    }

    async fn frames(&mut self, operation: FrameOperation) -> Result<()> {
        let config = &self.target.config;
        let trust = config
            .credentials()?
            .trust()
            .context("the user has no CA")?;
        let entropy = Arc::new(Entropy::from_os());
        let metadata = RemoteMetadata::new(config, Default::default(), entropy)?;
        let hello = Hello {
            token: metadata.block_token().await?.secret.to_vec(),
            ..Hello::default()
        };
        let hello = frame(Header::request(FrameOperation::Hello, 0), &hello.encode());
        let file = self.client.metadata(LARGE_FILE).await?;
        let content = file.content_id().context("the file has no content")?;
        let size = file.block_size;
        let extent = BlockExtent::for_content(content, size, file.size);
        let header = Header::request(operation, 1);
        let read = |index| {
            let mut header = header.with_key(&BlockKey {
                content,
                size,
                index,
            });
            header.length = size.bytes();
            frame(header, &[])
        };
        let requests = Bytes::from(match operation {
            FrameOperation::Read => (0..extent.blocks).flat_map(read).collect(),
            FrameOperation::Stat => {
                frame(header, &body::encode_extents(&vec![extent; MAX_EXTENTS]))
            }
            _ => frame(header, &[]).repeat(256),
        });
        let mut streams = Vec::new();
        for _ in 0..FRAME_CONNECTIONS {
            let stream = connect_socket(self.target.frames).await?;
            let mut stream = trust.connect(stream, BLOCK_NAME).await?;
            stream.write_all(&hello).await?;
            streams.push(stream);
        }
        streams
            .into_iter()
            .for_each(|stream| self.repeat(stream, requests.clone()));
        Ok(())
    }

    async fn s3(&mut self, path: &str) -> Result<()> {
        let address = self.target.s3;
        let request = Bytes::from(http_get(
            address,
            &presign(&self.client, address, path).await?,
        ));
        let mut streams = Vec::new();
        for _ in 0..S3_CONNECTIONS {
            let mut stream = connect_socket(address).await?;
            stream.write_all(&request).await?;
            streams.push(stream);
            // The server would evict connections that arrive faster than it authenticates them.
            sleep(Duration::from_millis(1)).await;
        }
        streams
            .into_iter()
            .for_each(|stream| self.repeat(stream, request.clone()));
        Ok(())
    }

    /// Writes `requests` to `stream` until the server closes it.
    fn repeat(&mut self, stream: impl AsyncRead + AsyncWrite + Send + 'static, requests: Bytes) {
        let (mut read, mut write) = tokio::io::split(stream);
        let sent = Arc::clone(&self.sent);
        self.tasks.spawn(async move {
            while write.write_all(&requests).await.is_ok() {
                sent.fetch_add(1, Ordering::Relaxed);
                yield_now().await;
            }
        });
        if self.reads_responses {
            self.tasks.spawn(async move {
                drop(tokio::io::copy(&mut read, &mut tokio::io::sink()).await);
            });
        }
    }
}

/// Runs clients that each create a directory and then keep reading a file. Fails on any error.
async fn run_clients(config: &ClientConfig, duration: Duration) -> Result<u64> {
    let clients = stream::iter(0..CLIENTS).map(|number| async move {
        let mut config = config.clone();
        // The clients share the descriptors of this process.
        config.local.descriptors = 1;
        let client = connect(config).await?;
        client.create_dir(format!("/data/{number}")).await?;
        anyhow::Ok(client)
    });
    let clients: Vec<_> = clients.buffer_unordered(32).try_collect().await?;
    let end = Instant::now() + duration;
    let tasks = clients.into_iter().map(|client| async move {
        let mut reads = 0_u64;
        while reads == 0 || Instant::now() < end {
            client.read(SMALL_FILE).await?;
            reads += 1;
        }
        anyhow::Ok(reads)
    });
    tasks
        .collect::<JoinSet<_>>()
        .join_all()
        .await
        .into_iter()
        .sum()
}

/// Connects with small buffers, because the flood shares the host's TCP memory with the servers.
async fn connect_socket(address: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_send_buffer_size(8 << 10)?;
    socket.set_recv_buffer_size(32 << 10)?;
    Ok(socket.connect(address).await?)
}

async fn connect(config: ClientConfig) -> Result<Client> {
    let builder = Builder::new().config(config).runtime(Handle::current());
    Ok(builder.connect().await?)
}

/// Returns a stat of the small file, with `more` stats of a path of 4,000 bytes.
fn stats(consistency: Consistency, more: usize) -> wire::QueryRequest {
    let stat = |path: String| wire::Query {
        kind: Some(wire::query::Kind::Stat(wire::QueryStat {
            path,
            ..Default::default()
        })),
    };
    wire::QueryRequest {
        consistency: Some((&consistency).into()),
        query: Some(stat(SMALL_FILE.to_owned())),
        more: vec![stat(format!("/{}", "p".repeat(249)).repeat(16)); more],
        deadline_millis: 120_000,
        ..Default::default()
    }
}

fn frame(header: Header, payload: &[u8]) -> Vec<u8> {
    [&header.with_payload(payload).encode(), payload].concat()
}

/// Returns the request target with which the user of `client` reads `path` from an S3 endpoint.
pub(super) async fn presign(client: &Client, address: SocketAddr, path: &str) -> Result<String> {
    let key = client.create_s3_key(S3KeyOptions::new()).await?;
    let endpoint = format!("http://{address}");
    let bucket = direct_s3::bucket(&endpoint, "data", &key.info.id, key.secret.reveal())?;
    let object = path.trim_start_matches("/data/").into();
    let url = bucket.signed_url(http::Method::GET, &object, Duration::from_secs(3_600));
    Ok(url.await?.as_str().replacen(&endpoint, "", 1))
}

/// Sends a `GET` on a new connection, and fails unless its status is 200.
pub(super) async fn get(address: SocketAddr, target: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(http_get(address, target).as_bytes())
        .await?;
    let mut status = [0; 12];
    timeout(PROBE_TIMEOUT, stream.read_exact(&mut status)).await??;
    let status = String::from_utf8_lossy(&status);
    ensure!(status.ends_with("200"), "{address} responded with {status}");
    Ok(())
}

fn http_get(address: SocketAddr, target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nhost: {address}\r\n\r\n")
}
