//! Conformance checks that some real S3 servers fail. They are separate so that such a failure hides
//! no other check.

use arustio_types::ErrorKind;
use futures::TryStreamExt as _;

use super::{DEADLINE, StoreUnderTest, assert_kind, begin_upload, complete_upload, put_first_part};
use crate::ufs::WriteMode;
use crate::upload::{AbortOptions, UfsUploadOptions};

/// Checks that a replace-if write does not create a missing object.
pub async fn missing_objects_cannot_be_replaced(fixture: &StoreUnderTest) {
    let mode = WriteMode::ReplaceIf(fixture.put("missing/other", "x").await);
    let written = fixture.write("missing/file", "x", mode).await;
    assert_kind(written, ErrorKind::Conflict);
    assert_eq!(fixture.read_all("missing/file").await, None);
}

/// Checks that a multipart upload without parts creates an empty object.
pub async fn uploads_may_be_empty(fixture: &StoreUnderTest) {
    for (name, mode) in [
        ("no-parts/file", None),
        ("no-parts/early-mode", Some(WriteMode::CreateOnly)),
    ] {
        let options = UfsUploadOptions {
            mode,
            ..UfsUploadOptions::new(fixture.write_id(), DEADLINE)
        };
        let upload = fixture.ufs.begin_upload(&fixture.key(name), options).await;
        let upload = upload.expect("the upload starts");
        let done = complete_upload(&*upload, WriteMode::CreateOnly).await;
        done.expect("an upload without parts is an empty object");
        assert_eq!(fixture.read_all(name).await.as_deref(), Some(&b""[..]));
    }
}

/// Checks that a listing of multipart uploads reports how old they are.
pub async fn uploads_report_their_age(fixture: &StoreUnderTest) {
    let upload = begin_upload(fixture, "age/file").await;
    put_first_part(&*upload, "part").await;
    let mut uploads = fixture.ufs.list_uploads(&fixture.key("age/file"));
    let found = uploads.try_next().await.expect("uploads are listed");
    let aborted = upload.abort(AbortOptions { deadline: DEADLINE }).await;
    aborted.expect("abort succeeds");
    assert!(found.expect("the upload is listed").age <= DEADLINE);
}
