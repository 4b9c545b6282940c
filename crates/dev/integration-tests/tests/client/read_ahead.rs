//! What read-ahead fetches and holds, and what one uncached pass leaves in the cache.

use std::io::SeekFrom;
use std::time::Duration;

use arustio_client::{ByteSize, Bytes, CacheControl as _, Client, FileReader};
use arustio_fake_s3::{Profile, S3Operation};
use arustio_testkit::test_cluster::{TestCluster, eventually, with_timeout};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Returns bytes with a prime period, in which a misplaced range is noticed.
fn pattern(length: usize) -> Bytes {
    let period: Vec<u8> = (0..251).collect();
    Bytes::from(period.repeat(length.div_ceil(251))).slice(..length)
}

/// Stores `/data/f`, and connects a client for which every fetched byte comes from the store.
async fn uncached(length: usize, buffer: ByteSize) -> (TestCluster, Client, Bytes) {
    let (cluster, _) = TestCluster::mounted().await;
    let bytes = pattern(length);
    cluster.put("f", bytes.clone());
    let fs = cluster.client_with(|config| {
        config.read.cache = false;
        config.buffer_memory = Some(ByteSize(4 * buffer.get()));
    });
    let fs = fs.await;
    (cluster, fs, bytes)
}

/// Returns the bytes that `reader` has fetched, once that number has stopped growing.
async fn fetched_bytes(reader: &dyn FileReader) -> usize {
    loop {
        let before = reader.stats().ufs_bytes;
        tokio::time::sleep(Duration::from_millis(200)).await;
        if reader.stats().ufs_bytes == before {
            return before as usize;
        }
    }
}

#[tokio::test]
async fn open_streams_hold_no_more_than_the_budget() {
    let (_cluster, fs, _) = uncached(16 * MIB, ByteSize::mib(32)).await;
    let reader = fs.open("/data/f").await.unwrap();
    let mut streams: Vec<_> = (0..100).map(|_| reader.stream(0..u64::MAX)).collect();
    let firsts = join_all(streams.iter_mut().map(|stream| stream.next())).await;
    let lengths = firsts.into_iter().map(|it| it.unwrap().unwrap().len());
    let returned: usize = lengths.sum();
    let held = fetched_bytes(&*reader).await - returned;
    assert!(held <= 32 * MIB, "{held}");
    assert!(returned <= 100 * 512 * KIB, "{returned}");
}

#[tokio::test]
async fn unpolled_streams_lose_their_memory_and_continue_later() {
    let (_cluster, fs, bytes) = uncached(4 * MIB, ByteSize::mib(16)).await;
    let reader = fs.open("/data/f").await.unwrap();
    let mut idle = Vec::new();
    for number in 0..10 {
        let mut stream = reader.stream(0..u64::MAX).peekable();
        // Half of the streams are left in the middle of a wait.
        let first = std::pin::Pin::new(&mut stream).peek();
        if number % 2 == 0 {
            first.await;
        } else {
            futures::FutureExt::now_or_never(first);
        }
        idle.push(stream);
    }
    eventually(async || {
        let active = fs.open("/data/f").await.unwrap();
        let chunks: Vec<Bytes> = active.stream(0..u64::MAX).try_collect().await.unwrap();
        assert!(chunks.concat() == bytes);
        (active.stats().ufs_requests == 1)
            .then_some(())
            .ok_or("the idle streams still have the memory")
    })
    .await;
    for stream in idle {
        let chunks: Vec<Bytes> = with_timeout(stream.try_collect()).await.unwrap();
        assert!(chunks.concat() == bytes);
    }
}

#[tokio::test]
async fn concurrent_whole_file_reads_take_one_request_each_beyond_the_budget() {
    let (cluster, fs, bytes) = uncached(4 * MIB, ByteSize::mib(16)).await;
    cluster.s3.stats().reset();
    for read in join_all((0..12).map(|_| fs.read("/data/f"))).await {
        assert!(read.unwrap() == bytes);
    }
    let stats = cluster.s3.stats().snapshot();
    assert_eq!(stats.requests(S3Operation::GetObject), 12);
}

/// Reads `expected` from the start of `/data/{name}` like a FUSE mount, which fetches the start of a
/// file when it is opened.
async fn read_like_a_mount(fs: &Client, name: &str, expected: &[u8]) -> Box<dyn FileReader> {
    let reader = fs.open(format!("/data/{name}")).await.unwrap();
    reader.read_at(0, 128 * KIB).await.unwrap();
    for (offset, chunk) in (0..).step_by(256 * KIB).zip(expected.chunks(256 * KIB)) {
        assert!(reader.read_at(offset, chunk.len()).await.unwrap() == chunk);
    }
    reader
}

#[tokio::test]
async fn after_two_whole_files_the_next_takes_the_requests_of_a_stream() {
    for (length, requests) in [(3 * MIB - 7, 1), (12 * MIB, 1), (17 * MIB, 3)] {
        let (cluster, fs, bytes) = uncached(length, ByteSize::mib(128)).await;
        cluster.put("g", bytes.clone());
        read_like_a_mount(&fs, "f", &bytes).await;
        read_like_a_mount(&fs, "g", &bytes).await;
        let reader = read_like_a_mount(&fs, "f", &bytes).await;
        assert_eq!(reader.stats().ufs_requests, requests, "{length} bytes");
    }
}

#[tokio::test]
async fn a_job_that_turns_to_headers_fetches_only_one_more_whole_file() {
    let (_cluster, fs, bytes) = uncached(3 * MIB, ByteSize::mib(128)).await;
    for length in [3 * MIB, 3 * MIB, 3 * MIB, 3 * MIB, 0] {
        read_like_a_mount(&fs, "f", &bytes[..length]).await;
    }
    let reader = read_like_a_mount(&fs, "f", &[]).await;
    assert!(fetched_bytes(&*reader).await <= 256 * KIB);
}

/// Reads 1 KiB at each of `offsets` in `/data/f`, which contains `bytes`.
async fn read_headers(
    fs: &Client,
    bytes: &[u8],
    offsets: impl Iterator<Item = usize>,
) -> Box<dyn FileReader> {
    let reader = fs.open("/data/f").await.unwrap();
    for offset in offsets {
        let read = reader.read_at(offset as u64, KIB).await.unwrap();
        assert!(read == bytes[offset..offset + KIB], "{offset}");
    }
    reader
}

#[tokio::test]
async fn forward_strides_are_read_ahead_unless_the_footer_was_read_first() {
    let (_cluster, fs, bytes) = uncached(24 * MIB, ByteSize::mib(128)).await;
    for stride in [300_000, 2_000_000] {
        let headers = (0..6).map(|number| number * stride);
        let query = [0, bytes.len() - KIB].into_iter().chain(headers.clone());
        let reader = read_headers(&fs, &bytes, query).await;
        assert!(fetched_bytes(&*reader).await <= 8 * 256 * KIB);
        let reader = read_headers(&fs, &bytes, headers).await;
        eventually(async || {
            let fetched = reader.stats().ufs_bytes as usize;
            (fetched >= 8 * stride).then_some(()).ok_or(fetched)
        })
        .await;
    }
}

#[tokio::test]
async fn forward_strides_skip_the_gaps_of_a_cached_file() {
    let (cluster, fs) = TestCluster::mounted().await;
    let bytes = pattern(12 * MIB);
    cluster.put("f", bytes.clone());
    let first = cluster.client_with(|_| {}).await;
    first.read("/data/f").await.unwrap();
    first.close().await.unwrap();
    let reader = read_headers(&fs, &bytes, (0..12 * MIB).step_by(MIB)).await;
    let stats = reader.stats();
    assert!(stats.cache_bytes as usize <= MIB, "{stats:?}");
}

/// The second and third reads are what the kernel makes of a program's read of 256 KiB.
#[tokio::test]
async fn a_sample_from_the_start_of_a_short_file_does_not_fetch_its_rest() {
    let (_cluster, fs, _) = uncached(8 * MIB, ByteSize::mib(128)).await;
    let reader = fs.open("/data/f").await.unwrap();
    reader.read_at(0, 128 * KIB).await.unwrap();
    reader.read_at(0, 256 * KIB).await.unwrap();
    reader.read_at(256 * KIB as u64, 256 * KIB).await.unwrap();
    let fetched = fetched_bytes(&*reader).await;
    assert!(fetched <= MIB, "{fetched}");
}

#[tokio::test]
async fn dense_random_reads_fetch_larger_ranges() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, |config| {
        config.block.fill.lease = Duration::from_secs(60);
    })
    .await;
    let bytes = pattern(32 * MIB - 1000);
    cluster.put("f", bytes.clone());
    let reader = fs.open("/data/f").await.unwrap();
    // Each read is in a different range of `read.min_fetch`.
    for number in 0..128 {
        let offset = number * 49 % 128 * 256 * KIB + 77;
        let read = reader.read_at(offset as u64, KIB).await.unwrap();
        assert!(read == bytes[offset..offset + KIB], "{offset}");
        if number == 15 {
            assert_eq!(reader.stats().ufs_bytes as usize, 16 * 256 * KIB);
        }
    }
    let stats = reader.stats();
    assert!(stats.ufs_requests <= 96, "{stats:?}");
    assert!(stats.ufs_bytes as usize <= 40 * MIB, "{stats:?}");
}

/// Reads like `memcpy` from a mapped model.
#[tokio::test]
async fn reading_the_end_of_each_tensor_first_fetches_it_once() {
    const STEP: usize = 128 * KIB;
    let (_cluster, fs, bytes) = uncached(32 * MIB, ByteSize::mib(128)).await;
    let reader = fs.open("/data/f").await.unwrap();
    for tensor in (0..32 * MIB).step_by(4 * MIB) {
        for step in [0, 31].into_iter().chain(1..31) {
            let offset = tensor + step * STEP;
            let read = reader.read_at(offset as u64, STEP).await.unwrap();
            assert!(read == bytes[offset..offset + STEP], "{offset}");
        }
    }
    let stats = reader.stats();
    assert!(stats.ufs_bytes as usize <= 35 * MIB, "{stats:?}");
}

#[tokio::test]
async fn a_read_after_a_seek_starts_small_and_then_grows() {
    let (_cluster, fs, bytes) = uncached(32 * MIB, ByteSize::mib(128)).await;
    let mut cursor = fs.open("/data/f").await.unwrap().into_async_read();
    for offset in (0..16).rev().map(|number| number * 2 * MIB + 77) {
        cursor.seek(SeekFrom::Start(offset as u64)).await.unwrap();
        let mut read = [0; 100];
        cursor.read_exact(&mut read).await.unwrap();
        assert_eq!(read, bytes[offset..offset + 100]);
    }
    assert!(fetched_bytes(cursor.get_ref()).await <= 16 * 256 * KIB);
    let mut rest = Vec::new();
    tokio::io::copy(&mut cursor, &mut rest).await.unwrap();
    assert!(rest == bytes[177..]);
    let stats = cursor.get_ref().stats();
    assert!(stats.ufs_requests <= 16 + 48, "{stats:?}");
    assert!(stats.ufs_bytes as usize <= 38 * MIB, "{stats:?}");
}

#[tokio::test]
async fn interleaved_sequences_in_one_file_are_each_read_ahead() {
    let (_cluster, fs, bytes) = uncached(48 * MIB, ByteSize::mib(128)).await;
    let reader = fs.open("/data/f").await.unwrap();
    for step in (0..2 * MIB).step_by(16 * KIB) {
        for offset in [MIB, 16 * MIB, 32 * MIB].map(|start| start + step) {
            let read = reader.read_at(offset as u64, 16 * KIB).await.unwrap();
            assert!(read == bytes[offset..offset + 16 * KIB], "{offset}");
        }
    }
    assert!(fetched_bytes(&*reader).await <= 3 * 6 * MIB);
    let requests = reader.stats().ufs_requests;
    assert!(requests <= 3 * 20, "{requests} requests for 384 reads");
}

#[tokio::test]
async fn concurrent_reads_of_any_size_return_their_own_bytes() {
    let (_cluster, fs, bytes) = uncached(24 * MIB + 5, ByteSize::mib(16)).await;
    let reader = fs.open("/data/f").await.unwrap();
    for length in [50_001, MIB + 1, 17 * MIB] {
        let offsets = futures::stream::iter((0..bytes.len()).step_by(length));
        let reads = offsets.map(|offset| reader.read_at(offset as u64, length));
        let chunks: Vec<Bytes> = reads.buffered(8).try_collect().await.unwrap();
        assert!(chunks.concat() == bytes, "{length}");
    }
}

#[tokio::test]
async fn one_uncached_pass_caches_everything_although_the_fill_buffer_is_full() {
    let (cluster, observer) = TestCluster::mounted().await;
    let sizes = [vec![20 * MIB], vec![300 * KIB; 40]].concat();
    for (number, size) in sizes.iter().enumerate() {
        cluster.put(&number.to_string(), pattern(*size));
    }
    let fs = cluster.client_with(|config| config.read.fill_buffer = ByteSize::kib(128));
    let fs = fs.await;
    let read = async |number| {
        let reader = fs.open(format!("/data/{number}")).await.unwrap();
        let _: Vec<Bytes> = reader.stream(0..u64::MAX).try_collect().await.unwrap();
        (*reader.status()).clone()
    };
    let files = with_timeout(join_all((0..sizes.len()).map(read))).await;
    fs.close().await.unwrap();
    let expected: Vec<_> = files.iter().map(|file| Some(file.size)).collect();
    assert_eq!(observer.cached_bytes(&files).await.unwrap(), expected);
}
