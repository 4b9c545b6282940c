//! `ReadMany` on a block node: both tiers, incomplete blocks and invalid requests.

use arustio_block_client::{BlockClient as _, WholeBlock};
use arustio_proto::frame::{
    FrameOperation, Header, MAX_BATCH_BLOCK_LEN, MAX_BATCH_BLOCKS, Status, batch,
};
use arustio_types::{ByteSize, ErrorKind};

use super::peer::{BlockNode as _, TEST_TIMEOUT, bytes_of, framed, key, start, store, write};

fn block(content: u128, length: u32) -> WholeBlock {
    WholeBlock {
        key: key(content, 0),
        length,
    }
}

#[tokio::test]
async fn read_many_returns_only_complete_blocks_from_either_tier() {
    for memory in [ByteSize::mib(32), ByteSize(0)] {
        let mut server = start(|config| config.block.memory.capacity = Some(memory)).await;
        let client = framed();
        let node = server.node();
        let cached = [block(1, 1), block(2, 10_000), block(3, MAX_BATCH_BLOCK_LEN)];
        for block in cached {
            store(&server, block.key, block.length as usize).await;
        }
        let partial = block(4, 100_000);
        let first_chunk = write(partial.key, 100_000, 0..32 << 10);
        client
            .write(&node, first_chunk, TEST_TIMEOUT)
            .await
            .unwrap();
        let missing = block(5, 10);
        let too_long = block(2, 10_001);
        let mixed = [missing, cached[2], partial, cached[0], too_long, cached[1]];
        for blocks in [&cached[..], &mixed, &[cached[2]; MAX_BATCH_BLOCKS], &[]] {
            let data = client
                .read_many(&node, blocks, 0, TEST_TIMEOUT)
                .await
                .unwrap();
            assert_eq!(data.len(), blocks.len());
            for (block, data) in blocks.iter().zip(data) {
                let expected = cached
                    .contains(block)
                    .then(|| bytes_of(&block.key, block.length as usize));
                assert!(data.map(Vec::from) == expected, "{block:?}");
            }
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn read_many_rejects_invalid_requests_and_keeps_the_connection() {
    let mut server = start(|_| ()).await;
    let mut peer = server.peer().await;
    let request = |payload: Vec<u8>| {
        (
            Header::request(FrameOperation::ReadMany, 0).with_payload(&payload),
            payload,
        )
    };
    let mut corrupt = request(batch::encode_request(&[block(1, 10)]));
    corrupt.1[0] ^= 1;
    let too_long = request(batch::encode_request(&[block(1, u32::MAX)]));
    for invalid in [corrupt, too_long, request(vec![0; 33])] {
        let (response, _) = peer.request(invalid).await.unwrap();
        assert_eq!(response.status, Status::Failed(ErrorKind::InvalidArgument));
    }
    assert!(peer.responds_to_ping().await);
    server.stop().await;
}
