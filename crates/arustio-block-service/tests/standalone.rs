//! Runs a block service without a server, a client or a metadata service.

use std::time::Duration;

use arustio_block::config::BlockConfig;
use arustio_block_service::config::FramesConfig;
use arustio_block_service::{BlockService, BlockServiceSettings, Listeners, PeerAuthentication};
use arustio_frames::{BufferPool, FrameReceiver};
use arustio_proto::frame::body::Hello;
use arustio_proto::frame::{FrameOperation, Header, Status};
use arustio_service::data_dir::DataDir;
use arustio_service::metrics::Metrics;
use arustio_service::tasks::Tasks;
use arustio_types::{BlockKey, BlockSize, ByteSize, ContentId};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// A timeout that only an operation that hangs can reach.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_block_that_was_written_is_read_back_and_counted() {
    let home = tempfile::tempdir().unwrap();
    let data = DataDir::open(home.path()).unwrap();
    let frames = FramesConfig::default();
    let listeners = Listeners::bind(([127, 0, 0, 1], 0).into(), &frames, &data).unwrap();
    let address = listeners.address().unwrap();
    let mut cache = BlockConfig::default();
    cache.memory.capacity = Some(ByteSize::mib(8));
    cache.disk.capacity = Some(ByteSize::mib(64));
    let settings = BlockServiceSettings {
        cache,
        frames,
        address: "node:7411".to_owned(),
        endpoints: listeners.endpoints(address.to_string()),
    };
    let metrics = Metrics::new();
    let tasks = Tasks::default();
    let service = BlockService::open(settings, &data, &metrics).await.unwrap();
    let authentication = PeerAuthentication::default();
    service.serve(
        listeners,
        authentication,
        Box::new(Default::default),
        &tasks,
    );

    let (reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    let mut receiver = FrameReceiver::new(reader, BufferPool::default());
    let mut request = async |header: Header, payload: &[u8]| {
        writer.write_all(&header.encode()).await.unwrap();
        writer.write_all(payload).await.unwrap();
        let response = Header::decode(&receiver.header().await.unwrap().unwrap()).unwrap();
        assert_eq!(response.status, Status::Ok);
        receiver.payload(&response).await.unwrap().bytes
    };
    let hello = Hello::default().encode();
    let header = Header::request(FrameOperation::Hello, 1).with_payload(&hello);
    let node = Hello::decode(&request(header, &hello).await).unwrap();
    assert_eq!(node.instance, data.instance().unwrap());

    let block = [7; 1000];
    let key = BlockKey {
        content: ContentId::new(5),
        size: BlockSize::MIN,
        index: 0,
    };
    let write = Header::request(FrameOperation::Write, 2).with_key(&key);
    let mut write = write.with_payload(&block);
    write.block_length = 1000;
    request(write, &block).await;
    let mut read = Header::request(FrameOperation::Read, 3).with_key(&key);
    read.length = 1000;
    assert_eq!(request(read, &[]).await, block[..]);

    assert!(tasks.close(HANG_TIMEOUT).await);
    let text = metrics.text().unwrap();
    let sent = "{wire=\"tcp\",direction=\"out\"} 1000\n";
    assert!(text.contains(sent), "{text}");
    service.close().await;
}
