//! Tests with block files that are corrupted, truncated or renamed, while the server is running or
//! stopped. The node never returns a wrong byte, drops the file, and counts the corruption.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use arustio_block_client::{BlockClient, BlockRead, NodeError};
use arustio_server::ServerConfig;
use arustio_testkit::test_cluster::TestServer;
use arustio_types::{BlockKey, ByteSize};

use super::peer::{BlockNode as _, TEST_TIMEOUT, bytes_of, clients, key, start, store};

const LENGTH: usize = 200_000;
/// All kinds of damage that the tests apply to a block file.
const DAMAGES: [Damage; 6] = [
    Damage::Truncated,
    Damage::Empty,
    Damage::Body,
    Damage::Header,
    Damage::Renamed,
    Damage::Garbage,
];

#[derive(Debug, Clone, Copy)]
enum Damage {
    /// The file is truncated to half its length.
    Truncated,
    Empty,
    /// One bit of the block's data is flipped.
    Body,
    /// One bit of the file's header is flipped.
    Header,
    /// The file is replaced with the valid file of another block.
    Renamed,
    Garbage,
}

impl Damage {
    /// Returns `true` if the damage overwrites the block's data within the existing file. For a
    /// file that the running server wrote, such damage is detected by reads through a socket, but
    /// not by reads through a shared file descriptor.
    fn is_in_place(self) -> bool {
        matches!(self, Self::Body | Self::Garbage)
    }

    fn apply(self, file: &Path, other: &Path) {
        let open = || File::options().read(true).write(true).open(file).unwrap();
        let flip = |at| {
            let file = open();
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 4], at).unwrap();
        };
        let length = fs::metadata(file).unwrap().len();
        match self {
            Self::Truncated => open().set_len(length / 2).unwrap(),
            Self::Empty => open().set_len(0).unwrap(),
            Self::Body => flip(length - 100),
            Self::Header => flip(17),
            Self::Renamed => fs::rename(other, file).unwrap(),
            Self::Garbage => {
                // Keep the first bytes, so that the file is still recognized as a block file.
                let garbage = bytes_of(&key(77, 7), length as usize - 16);
                open().write_all_at(&garbage, 16).unwrap();
            }
        }
    }
}

/// Configures the node to cache blocks only on disk. Disables background scrubbing, so that a
/// corrupt block is first detected by a read.
fn disk_only(config: &mut ServerConfig) {
    config.block.memory.capacity = Some(ByteSize(0));
    config.block.disk.scrub_bandwidth = ByteSize(0);
}

/// Returns the number of cached bytes of a block, and asserts that all of them are correct.
async fn cached_length(client: &dyn BlockClient, server: &TestServer, key: BlockKey) -> usize {
    let request = BlockRead {
        key,
        range: 0..LENGTH as u64,
        epoch: 0,
        lane: None,
    };
    let parts = match client.read(&server.node(), request, TEST_TIMEOUT).await {
        Ok(parts) => parts,
        // The client also returns no data if the checksum does not match on receipt.
        Err(NodeError::Corrupt { .. }) => return 0,
        Err(error) => panic!("{error}"),
    };
    let expected = bytes_of(&key, LENGTH);
    for part in &parts {
        let at = usize::try_from(part.offset).unwrap();
        let expected_part = expected.get(at..at + part.bytes.len());
        assert!(
            expected_part == Some(&part.bytes[..]),
            "wrong bytes at {at}"
        );
    }
    parts.iter().map(|part| part.bytes.len()).sum()
}

async fn corruptions(server: &TestServer) -> f64 {
    let name = "arustio_block_corruptions_total{tier=\"disk\"}";
    server.metric(name).await
}

/// Returns the paths of all block files under `dir`.
fn block_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(block_files(&path));
        } else if fs::metadata(&path).unwrap().len() >= LENGTH as u64 {
            found.push(path);
        }
    }
    found
}

/// Stores a block and returns the path of the file that the node created for it.
async fn file_of(server: &TestServer, key: BlockKey) -> PathBuf {
    let before = block_files(server.data_dir());
    store(server, key, LENGTH).await;
    let mut new = block_files(server.data_dir());
    new.retain(|file| !before.contains(file));
    assert_eq!(new.len(), 1, "{new:?}");
    new.remove(0)
}

#[tokio::test]
async fn block_file_damaged_while_running_is_dropped_and_counted() {
    let mut server = start(disk_only).await;
    for (at, damage) in (0..).zip(DAMAGES) {
        for (wire, (name, client)) in (0..).zip(clients()) {
            // A shared descriptor exposes in-place changes to its file.
            if matches!(name, "local" | "files") && damage.is_in_place() {
                continue;
            }
            let damaged = key(1 + at, wire);
            let other = key(100 + at, wire);
            let files = (
                file_of(&server, damaged).await,
                file_of(&server, other).await,
            );
            let before = corruptions(&server).await;
            damage.apply(&files.0, &files.1);
            let context = format!("{damage:?} over {name}");
            assert_eq!(
                cached_length(&*client, &server, damaged).await,
                0,
                "{context}"
            );
            assert!(corruptions(&server).await > before, "{context}");
            assert!(
                !files.0.exists(),
                "{context}: the damaged file should have been deleted"
            );
            // The other block is intact, unless its file was renamed.
            let rest = cached_length(&*client, &server, other).await;
            let expected = if files.1.exists() { LENGTH } else { 0 };
            assert_eq!(rest, expected, "{context}");
            // The block can be cached again.
            store(&server, damaged, LENGTH).await;
            assert_eq!(
                cached_length(&*client, &server, damaged).await,
                LENGTH,
                "{context}"
            );
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn block_file_damaged_between_runs_is_dropped_and_counted() {
    let mut server = start(disk_only).await;
    let mut damaged = Vec::new();
    // Apply each kind of damage once per client.
    for (at, damage) in (0..).zip(DAMAGES.iter().flat_map(|damage| [*damage; 3])) {
        let keys = (key(1, at), key(2, at));
        let files = (
            file_of(&server, keys.0).await,
            file_of(&server, keys.1).await,
        );
        damaged.push((damage, keys, files));
    }
    server.stop().await;
    for (damage, _, files) in &damaged {
        damage.apply(&files.0, &files.1);
    }
    server.start().await;
    // Either a reader or the scan of all files may find the damage first.
    let clients = clients();
    for ((damage, keys, files), (_, client)) in damaged.iter().zip(clients.iter().cycle()) {
        let client = &**client;
        assert_eq!(
            cached_length(client, &server, keys.0).await,
            0,
            "{damage:?}"
        );
        let expected = if files.1.exists() { LENGTH } else { 0 };
        let rest = cached_length(client, &server, keys.1).await;
        assert_eq!(rest, expected, "{damage:?}");
        store(&server, keys.0, LENGTH).await;
        assert_eq!(
            cached_length(client, &server, keys.0).await,
            LENGTH,
            "{damage:?}"
        );
    }
    assert!(
        corruptions(&server).await >= 4.0,
        "{}",
        corruptions(&server).await
    );
    server.stop().await;
}
