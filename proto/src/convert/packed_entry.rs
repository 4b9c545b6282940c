//! A compact encoding of a file's status, for an application that retains millions of them to read.
//!
//! It consists of the number of trailing bytes that the object's key shares with the path, as a
//! varint, and a `FileStatus` message without those bytes, the path or any attribute. A typical entry
//! has about 90 bytes. The encoding is not stable across releases.

use arustio_types::FsPath;
use arustio_types::meta::FileStatus;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};

use crate::meta::v1 as wire;

/// Encodes the fields of `status` that a read needs.
pub fn pack_entry(status: &FileStatus) -> Vec<u8> {
    let full = wire::FileStatus::from(status);
    let mut source = full.source;
    let mut shared_bytes = 0;
    if let Some(source) = &mut source {
        let pairs = source.key.chars().rev().zip(full.path.chars().rev());
        let shared = pairs.take_while(|(in_key, in_path)| in_key == in_path);
        shared_bytes = shared.map(|(character, _)| character.len_utf8()).sum();
        source.key.truncate(source.key.len() - shared_bytes);
    }
    let message = wire::FileStatus {
        inode: full.inode,
        // An entry can outlive its cluster. In a new one, the same id would pass another file off
        // as this one with data appended.
        id: Some(0),
        kind: full.kind,
        size: full.size,
        content: full.content,
        block_size_log2: full.block_size_log2,
        replicas: full.replicas,
        source,
        mount: full.mount,
        target: full.target,
        maybe_link: full.maybe_link,
        ..wire::FileStatus::default()
    };
    let mut packed = Vec::new();
    encode_varint(shared_bytes as u64, &mut packed);
    packed.extend(message.encode_to_vec());
    packed
}

/// Decodes the result of [`pack_entry`] for the file at `path`. Returns `None` if it is malformed.
pub fn unpack_entry(path: &FsPath, mut packed: &[u8]) -> Option<FileStatus> {
    let shared_bytes = usize::try_from(decode_varint(&mut packed).ok()?).ok()?;
    let mut message = wire::FileStatus::decode(packed).ok()?;
    message.path = path.as_str().to_owned();
    if let Some(source) = &mut message.source {
        let start = message.path.len().checked_sub(shared_bytes)?;
        source.key.push_str(message.path.get(start..)?);
    }
    message.try_into().ok()
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::FileKind;
    use arustio_types::meta::status::Content;
    use arustio_types::{ContentId, InodeId, MountId, ObjectVersion, Source, UfsKey};

    use super::*;

    fn file(path: &str, key: &str) -> FileStatus {
        let path = FsPath::new(path).unwrap();
        let mut status = FileStatus::new(path, InodeId::new(1_000_000), FileKind::File);
        status.size = 110_000;
        status.mount = Some(MountId::new(3));
        status.content = Content::Explicit(ContentId::new(u128::MAX));
        status.source = Some(Source {
            key: UfsKey::new(key),
            version: ObjectVersion::new(&"e".repeat(34)),
        });
        status
    }

    #[test]
    fn an_entry_is_small_and_keeps_its_content_and_its_object() {
        for (path, key) in [
            (
                "/data/train/n01440764/n01440764_10026.JPEG",
                "sets/train/n01440764/n01440764_10026.JPEG",
            ),
            ("/data/é", "©"),
            ("/data/renamed", "old"),
        ] {
            let status = file(path, key);
            let packed = pack_entry(&status);
            assert!(packed.len() < 100, "{}", packed.len());
            let unpacked = unpack_entry(&status.path, &packed).unwrap();
            assert_eq!(unpacked.source, status.source);
            assert_eq!(unpacked.content_id(), status.content_id());
            assert_eq!(unpacked.size, status.size);
            assert_eq!(unpacked.mount, status.mount);
        }
    }

    #[test]
    fn a_malformed_entry_is_rejected() {
        let status = file("/data/long-name", "long-name");
        let packed = pack_entry(&status);
        assert_eq!(unpack_entry(&status.path, &[]), None);
        assert_eq!(unpack_entry(&status.path, &packed[..10]), None);
        assert_eq!(unpack_entry(&FsPath::new("/a").unwrap(), &packed), None);
    }
}
