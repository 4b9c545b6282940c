//! The conformance tests of multipart uploads that are continued through another handle.

use std::io;
use std::sync::Arc;

use arustio_types::{Classify as _, ErrorKind};
use bytes::Bytes;
use futures::{StreamExt as _, stream};

use super::{DEADLINE, StoreUnderTest, assert_kind};
use crate::error::Result;
use crate::ufs::WriteMode;
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, UploadId};

/// Starts an upload to `name` and drops its handle. Returns its ID, and a function that resumes it.
async fn detached(
    fixture: &StoreUnderTest,
    name: &str,
) -> (UploadId, impl Fn() -> Box<dyn ResumedUpload>) {
    let key = fixture.key(name);
    let write_id = fixture.write_id();
    let options = UfsUploadOptions::new(write_id, DEADLINE);
    let upload = fixture.ufs.begin_upload(&key, options).await;
    let upload = upload.expect("an upload can be started");
    upload.detach().await.expect("an upload can be detached");
    let ufs = Arc::clone(&fixture.ufs);
    let id = upload.id().clone();
    (id.clone(), move || ufs.resume_upload(&key, &id, write_id))
}

async fn put(upload: &dyn ResumedUpload, number: u32, data: &[u8]) -> PartInfo {
    let chunks = data.chunks(100_000).map(Bytes::copy_from_slice);
    let chunks: Vec<_> = chunks.map(Ok).collect();
    let body = PartBody::new(data.len() as u64, stream::iter(chunks).boxed());
    let stored = upload.stream_part(number, body).await;
    stored.expect("a part can be stored")
}

fn name_of(part: &PartInfo) -> (u32, String) {
    (part.number, part.etag.clone())
}

async fn listed(upload: &dyn ResumedUpload) -> Vec<((u32, String), u64)> {
    let parts = upload.list_parts().await.expect("parts can be listed");
    parts
        .iter()
        .map(|part| (name_of(part), part.size))
        .collect()
}

fn assert_gone<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.expect_err("the upload no longer exists");
    let is_gone = error.is_upload_gone() || error.kind() == ErrorKind::NotFound;
    assert!(is_gone, "{error}");
}

/// Checks that parts of any size can arrive in any order through different handles, that a subset of
/// them can be completed, and that a failed completion changes nothing.
pub async fn resumed_uploads_complete_the_selected_parts(fixture: &StoreUnderTest) {
    let name = "resumed/subset";
    // On Amazon S3, a later write would overtake the upload.
    let old = fixture.put(name, "old").await;
    let (_, resume) = detached(fixture, name).await;
    let min_part = usize::try_from(fixture.ufs.capabilities().min_part).expect("a part fits");
    let large = vec![b'a'; min_part + 3];
    let last = put(&*resume(), 9, b"end").await;
    let unused = put(&*resume(), 4, b"").await;
    let replaced = put(&*resume(), 2, b"replaced").await;
    let first = put(&*resume(), 2, &large).await;
    let stored = [&first, &unused, &last].map(|part| (name_of(part), part.size));
    assert_eq!(listed(&*resume()).await, stored);
    assert_eq!(fixture.read_all(name).await, Some("old".into()));

    let upload = resume();
    for invalid in [
        vec![],
        vec![name_of(&last), name_of(&first)],
        vec![name_of(&replaced), name_of(&last)],
        vec![(3, first.etag.clone())],
    ] {
        assert_kind(
            upload.select_parts(&invalid).await,
            ErrorKind::InvalidArgument,
        );
    }
    let parts = [name_of(&first), name_of(&last)];
    let size = upload.select_parts(&parts).await.expect("the parts exist");
    assert_eq!(size, large.len() as u64 + 3);
    let create = upload.complete(CompleteOptions::new(WriteMode::CreateOnly, DEADLINE));
    assert_kind(create.await, ErrorKind::AlreadyExists);
    drop(upload);
    assert_eq!(listed(&*resume()).await, stored);

    let upload = resume();
    upload.select_parts(&parts).await.expect("the parts exist");
    let replace = upload.complete(CompleteOptions::new(WriteMode::ReplaceIf(old), DEADLINE));
    let written = replace.await.expect("the precondition holds");
    let expected = Bytes::from([&large[..], b"end"].concat());
    assert!(fixture.read_all(name).await == Some(expected));
    let object = fixture.ufs.head(&fixture.key(name)).await;
    let object = object.expect("head succeeds").expect("the object exists");
    assert_eq!(object.version, written.version);
    assert!(object.write_id.is_some() || !fixture.ufs.capabilities().write_id);
    assert_gone(resume().list_parts().await);
}

/// Checks that a part whose body fails, even after its last byte, is not stored and replaces nothing.
pub async fn failed_part_bodies_store_nothing(fixture: &StoreUnderTest) {
    let name = "resumed/failed";
    let (id, resume) = detached(fixture, name).await;
    let upload = resume();
    let kept = put(&*upload, 1, b"kept").await;
    let data = || Ok(Bytes::from_static(b"data"));
    let failure = || Err(io::Error::other("the checksum differs"));
    for number in [1, 2] {
        for (length, chunks) in [
            (4, vec![data(), failure()]),
            (8, vec![data(), failure()]),
            (8, vec![data()]),
            (3, vec![data()]),
            (4, vec![data(), data()]),
            (0, vec![data()]),
            (0, vec![failure()]),
        ] {
            // Yield between chunks, so that a backend that sends too early gets the time to do so.
            let source = stream::iter(chunks).then(async |chunk| {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                chunk
            });
            let body = PartBody::new(length, source.boxed());
            assert_kind(
                upload.stream_part(number, body).await,
                ErrorKind::InvalidArgument,
            );
        }
    }
    assert_eq!(listed(&*upload).await, [(name_of(&kept), 4)]);
    abort(fixture, name, &id).await;
}

async fn abort(fixture: &StoreUnderTest, name: &str, id: &UploadId) {
    let key = fixture.key(name);
    let options = AbortOptions { deadline: DEADLINE };
    let aborted = fixture.ufs.abort_upload(&key, id, options).await;
    aborted.expect("an upload can be aborted");
}

/// Checks that an aborted upload is reported as missing through another handle.
pub async fn aborted_uploads_cannot_be_resumed(fixture: &StoreUnderTest) {
    let name = "resumed/aborted";
    let (id, resume) = detached(fixture, name).await;
    let upload = resume();
    let kept = put(&*upload, 1, b"kept").await;
    abort(fixture, name, &id).await;
    let empty = PartBody::new(0, stream::empty().boxed());
    assert_gone(upload.stream_part(1, empty).await);
    assert_gone(upload.select_parts(&[name_of(&kept)]).await);
}
