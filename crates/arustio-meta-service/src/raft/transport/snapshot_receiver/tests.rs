//! Tests of receiving valid, interrupted and malformed snapshots.

use super::*;

const NAME: &str = "000012.sst";

fn header(files: &[(&str, u64)]) -> wire::SnapshotHeader {
    let file = |(name, bytes): &(&str, u64)| wire::SnapshotFile {
        name: (*name).to_owned(),
        bytes: *bytes,
    };
    wire::SnapshotHeader {
        id: Some(7_u128.into()),
        files: files.iter().map(file).collect(),
        ..wire::SnapshotHeader::default()
    }
}

fn chunk(file: u32, offset: u64, bytes: &[u8], complete: Option<&[u8]>) -> wire::SnapshotData {
    wire::SnapshotData {
        file,
        offset,
        bytes: bytes.to_vec().into(),
        crc32c: crc32c::crc32c(bytes),
        file_crc32c: complete.map(crc32c::crc32c),
    }
}

fn plenty_of_space(_: &Path) -> io::Result<ByteSize> {
    Ok(ByteSize::gib(1))
}

fn begin(
    receiver: &SnapshotReceiver,
    root: &tempfile::TempDir,
    files: &[(&str, u64)],
) -> Result<IncomingSnapshot, Failure> {
    receiver.begin(root.path(), &header(files), plenty_of_space)
}

#[test]
fn complete_snapshot_is_received() {
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let mut snapshot = begin(&receiver, &root, &[(NAME, 6), ("CURRENT", 0)]).unwrap();
    assert!(snapshot.received_parts().is_empty());
    snapshot.write(&chunk(0, 0, b"abc", None)).unwrap();
    snapshot
        .write(&chunk(0, 3, b"def", Some(b"abcdef")))
        .unwrap();
    snapshot.write(&chunk(1, 0, b"", Some(b""))).unwrap();
    let complete = snapshot.finish().unwrap();
    assert_eq!(fs::read(complete.join(NAME)).unwrap(), b"abcdef");
    assert_eq!(fs::read(complete.join("CURRENT")).unwrap(), b"");
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn interrupted_snapshot_resumes_at_its_last_offset() {
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let mut snapshot = begin(&receiver, &root, &[(NAME, 6)]).unwrap();
    snapshot.write(&chunk(0, 0, b"abc", None)).unwrap();
    drop(snapshot);
    let mut snapshot = begin(&receiver, &root, &[(NAME, 6)]).unwrap();
    let [part] = snapshot.received_parts().try_into().unwrap();
    assert_eq!((part.bytes, part.crc32c), (3, crc32c::crc32c(b"abc")));
    snapshot
        .write(&chunk(0, 3, b"def", Some(b"abcdef")))
        .unwrap();
    let complete = snapshot.finish().unwrap();
    assert_eq!(fs::read(complete.join(NAME)).unwrap(), b"abcdef");
}

#[test]
fn sender_with_different_data_restarts_the_file() {
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let mut snapshot = begin(&receiver, &root, &[(NAME, 3)]).unwrap();
    snapshot.write(&chunk(0, 0, b"ab", None)).unwrap();
    drop(snapshot);
    let mut snapshot = begin(&receiver, &root, &[(NAME, 3)]).unwrap();
    snapshot.write(&chunk(0, 0, b"xyz", Some(b"xyz"))).unwrap();
    let complete = snapshot.finish().unwrap();
    assert_eq!(fs::read(complete.join(NAME)).unwrap(), b"xyz");
}

#[test]
fn snapshots_are_received_one_at_a_time_and_replace_partial_ones() {
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let mut snapshot = begin(&receiver, &root, &[(NAME, 3)]).unwrap();
    snapshot.write(&chunk(0, 0, b"ab", None)).unwrap();
    let busy = begin(&receiver, &root, &[(NAME, 3)]).unwrap_err();
    assert_eq!(busy.kind, ErrorKind::Unavailable);
    drop(snapshot);
    let mut other = header(&[(NAME, 3)]);
    other.id = Some(8_u128.into());
    let snapshot = receiver
        .begin(root.path(), &other, plenty_of_space)
        .unwrap();
    assert!(snapshot.received_parts().is_empty());
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn invalid_headers_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let long = "x".repeat(MAX_FILE_NAME_LEN + 1);
    let names = [
        "", ".", "..", "a/b", "../a", "a\\b", "a\0", "ä", "a b", &long,
    ];
    for name in names {
        let failure = begin(&receiver, &root, &[(name, 1)]).unwrap_err();
        assert_eq!(failure.kind, ErrorKind::InvalidArgument, "{name:?}");
    }
    for files in [
        &[][..],
        &[(NAME, 1), (NAME, 1)],
        &[(NAME, u64::MAX), ("CURRENT", u64::MAX)],
    ] {
        let failure = begin(&receiver, &root, files).unwrap_err();
        assert_eq!(failure.kind, ErrorKind::InvalidArgument, "{files:?}");
    }
    let full = receiver.begin(root.path(), &header(&[(NAME, 9)]), |_| Ok(ByteSize(8)));
    assert_eq!(full.unwrap_err().kind, ErrorKind::NoSpace);
    assert!(!root.path().join("arrived-0").exists());
}

#[test]
fn invalid_chunks_are_rejected_and_the_snapshot_cannot_finish() {
    let mut corrupt = chunk(0, 0, b"abc", None);
    corrupt.crc32c ^= 1;
    let cases = [
        (corrupt, ErrorKind::Corrupt),
        (chunk(1, 0, b"abc", None), ErrorKind::InvalidArgument),
        (chunk(0, 1, b"ab", None), ErrorKind::InvalidArgument),
        (chunk(0, 0, b"abcd", None), ErrorKind::InvalidArgument),
        (chunk(0, 0, b"ab", Some(b"ab")), ErrorKind::InvalidArgument),
        (chunk(0, 0, b"abc", Some(b"abx")), ErrorKind::Corrupt),
        (chunk(0, u64::MAX, b"abc", None), ErrorKind::InvalidArgument),
    ];
    for (bad, kind) in cases {
        let root = tempfile::tempdir().unwrap();
        let receiver = SnapshotReceiver::default();
        let mut snapshot = begin(&receiver, &root, &[(NAME, 3), ("CURRENT", 1)]).unwrap();
        assert_eq!(snapshot.write(&bad).unwrap_err().kind, kind, "{bad:?}");
        assert_eq!(
            snapshot.finish().unwrap_err().kind,
            ErrorKind::InvalidArgument
        );
    }
    let root = tempfile::tempdir().unwrap();
    let receiver = SnapshotReceiver::default();
    let mut snapshot = begin(&receiver, &root, &[(NAME, 1)]).unwrap();
    snapshot.write(&chunk(0, 0, b"a", Some(b"a"))).unwrap();
    let extra = snapshot.write(&chunk(1, 0, b"a", Some(b"a"))).unwrap_err();
    assert_eq!(extra.kind, ErrorKind::InvalidArgument);
}
