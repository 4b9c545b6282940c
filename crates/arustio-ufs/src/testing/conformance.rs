//! The conformance suite that every backend must pass, including third-party ones.
//!
//! Each function tests one group of guarantees, and [`all`] runs them in sequence. A backend's test
//! opens a store, wraps it in a [`StoreUnderTest`] and calls them. Only the features that the store
//! claims in its [`Capabilities`](crate::Capabilities) are tested. Each function uses its own key
//! prefix and does not clean up, so that a failure can be inspected.

mod conditional_upload;
mod edge_cases;
mod resumed;
mod suite;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, ObjectVersion, UfsKey, WriteId};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

pub use self::conditional_upload::uploads_with_an_early_precondition_enforce_it;
pub use self::edge_cases::{
    missing_objects_cannot_be_replaced, uploads_may_be_empty, uploads_report_their_age,
};
pub use self::resumed::{
    aborted_uploads_cannot_be_resumed, failed_part_bodies_store_nothing,
    resumed_uploads_complete_the_selected_parts,
};
pub use self::suite::{all, all_except_streamed_parts, failed_checks};
use super::UfsExt;
use crate::capability::{IdentityKind, Support};
use crate::error::Result;
use crate::ufs::{
    DeleteRequest, EntryKind, ListPage, Payload, UfsCopyOptions, UfsDeleteOptions, UfsListOptions,
    UfsReadOptions, UfsRenameOptions, UfsWriteOptions, UnderFileSystem, WriteMode, Written,
    delete_many,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions, Upload};

/// The deadline of each mutation, long enough for any store under test.
const DEADLINE: Duration = Duration::from_secs(60);

/// A store under test, and the key prefix that the suite may write to.
#[derive(Debug)]
pub struct StoreUnderTest {
    ufs: Arc<dyn UnderFileSystem>,
    prefix: String,
    next_id: AtomicU64,
}

impl StoreUnderTest {
    /// Creates a fixture that tests `ufs` under `prefix`, which must be empty or end in `/`.
    pub fn new(ufs: Arc<dyn UnderFileSystem>, prefix: &str) -> Self {
        Self {
            ufs,
            prefix: prefix.to_owned(),
            next_id: AtomicU64::new(1),
        }
    }

    fn key(&self, name: &str) -> UfsKey {
        UfsKey::new(&format!("{}{name}", self.prefix))
    }

    fn write_id(&self) -> WriteId {
        let next = self.next_id.fetch_add(1, Ordering::Relaxed);
        WriteId::new(0xc0de_0000_0000_0000_0000_0000_0000_0000 | u128::from(next))
    }

    async fn write(&self, name: &str, text: &'static str, mode: WriteMode) -> Result<Written> {
        let options = UfsWriteOptions::new(mode, self.write_id(), DEADLINE);
        self.ufs.write(&self.key(name), text.into(), options).await
    }

    async fn put(&self, name: &str, text: &'static str) -> ObjectVersion {
        let written = self.write(name, text, WriteMode::Replace).await;
        written.expect("an unconditional write succeeds").version
    }

    async fn read_all(&self, name: &str) -> Option<Bytes> {
        let key = self.key(name);
        let read = self.ufs.read_bytes(&key, UfsReadOptions::default());
        match read.await {
            Ok(bytes) => Some(bytes),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
                None
            }
        }
    }

    async fn delete(&self, name: &str, required: Option<ObjectVersion>) -> Result<()> {
        let options = UfsDeleteOptions::new(required, DEADLINE);
        self.ufs.delete(&self.key(name), options).await.map(drop)
    }

    async fn pages(
        &self,
        name: &str,
        configure: impl FnOnce(&mut UfsListOptions),
    ) -> Vec<ListPage> {
        let mut options = UfsListOptions::all(self.key(name).as_str());
        configure(&mut options);
        let pages: Result<Vec<_>> = self.ufs.list(options).try_collect().await;
        pages.expect("listing succeeds")
    }

    /// Lists the prefix `name` and returns all keys and common prefixes, relative to the fixture's
    /// prefix. `configure` can adjust the listing options.
    async fn list_keys(
        &self,
        name: &str,
        configure: impl FnOnce(&mut UfsListOptions),
    ) -> Vec<String> {
        let mut names = Vec::new();
        for page in self.pages(name, configure).await {
            let entries = page.entries.iter().map(|entry| &entry.key);
            let mut found: Vec<_> = entries.chain(&page.common_prefixes).cloned().collect();
            found.sort();
            names.extend(found);
        }
        let relative = |key: UfsKey| key.as_str()[self.prefix.len()..].to_owned();
        names.into_iter().map(relative).collect()
    }
}

fn assert_kind<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) {
    let error = result.expect_err("the request is rejected");
    assert_eq!(error.kind(), kind, "{error}");
    assert!(
        !error.in_doubt(),
        "a rejected request must not be in doubt: {error}"
    );
}

/// Checks that write, head, read and list agree on an object's content, size, version and write ID.
pub async fn written_objects_round_trip(fixture: &StoreUnderTest) {
    let key = fixture.key("roundtrip/file");
    assert!(
        fixture
            .ufs
            .head(&key)
            .await
            .expect("head succeeds")
            .is_none()
    );
    assert_eq!(fixture.read_all("roundtrip/file").await, None);

    let id = fixture.write_id();
    let options = UfsWriteOptions::new(WriteMode::CreateOnly, id, DEADLINE);
    let payload = Payload::from(vec![Bytes::from_static(b"h"), Bytes::from_static(b"ello")]);
    let written = fixture.ufs.write(&key, payload, options).await;
    let version = written.expect("create succeeds").version;

    let head = fixture
        .ufs
        .head(&key)
        .await
        .expect("head succeeds")
        .expect("the object exists");
    assert_eq!((head.size, head.kind), (5, EntryKind::Object));
    assert_eq!((&head.key, &head.version), (&key, &version));
    if fixture.ufs.capabilities().write_id {
        assert_eq!(head.write_id, Some(id));
    }
    let read = fixture
        .ufs
        .read(&key, UfsReadOptions::default())
        .await
        .expect("read succeeds");
    assert_eq!((&read.entry.version, read.entry.size), (&version, 5));
    assert_eq!(read.range, 0..5);
    assert_eq!(
        fixture.read_all("roundtrip/file").await.as_deref(),
        Some(&b"hello"[..])
    );

    let pages = fixture.pages("roundtrip/file", |_| ()).await;
    assert_eq!(
        pages[0].entries[0].version, version,
        "list returns the same identity"
    );
    assert_eq!(pages[0].entries[0].size, 5);

    fixture.put("roundtrip/empty", "").await;
    assert_eq!(
        fixture.read_all("roundtrip/empty").await.as_deref(),
        Some(&b""[..])
    );
}

/// Checks that read ranges are half-open, are truncated at the end of the object, and are rejected
/// if they contain no bytes.
pub async fn range_reads_return_the_requested_bytes(fixture: &StoreUnderTest) {
    fixture.put("range/file", "0123456789").await;
    let key = fixture.key("range/file");
    let range = |range: std::ops::Range<u64>| {
        let options = UfsReadOptions {
            range: Some(range),
            ..UfsReadOptions::default()
        };
        fixture.ufs.read_bytes(&key, options)
    };
    assert_eq!(range(0..1).await.expect("in range"), &b"0"[..]);
    assert_eq!(range(3..7).await.expect("in range"), &b"3456"[..]);
    assert_eq!(
        range(8..100).await.expect("the range is truncated"),
        &b"89"[..]
    );
    assert_eq!(
        range(8..u64::MAX).await.expect("the range is truncated"),
        &b"89"[..]
    );
    assert_kind(range(10..11).await, ErrorKind::InvalidArgument);
    assert_kind(range(4..4).await, ErrorKind::InvalidArgument);

    let options = UfsReadOptions {
        range: Some(2..5),
        ..UfsReadOptions::default()
    };
    let read = fixture.ufs.read(&key, options).await.expect("in range");
    assert_eq!(
        (read.entry.size, read.range),
        (10, 2..5),
        "a range read reports the size of the whole object"
    );
}

/// Checks that a read of a specific version returns that version, or `Stale` if the object was
/// replaced or deleted.
pub async fn reads_never_mix_versions(fixture: &StoreUnderTest) {
    let old = fixture.put("stale/file", "old").await;
    let read = |version: &ObjectVersion| {
        let options = UfsReadOptions {
            required: Some(version.clone()),
            ..UfsReadOptions::default()
        };
        async move {
            fixture
                .ufs
                .read_bytes(&fixture.key("stale/file"), options)
                .await
        }
    };
    assert_eq!(
        read(&old).await.expect("the version still exists"),
        &b"old"[..]
    );
    let new = fixture.put("stale/file", "new!").await;
    assert_ne!(old, new);
    assert_kind(read(&old).await, ErrorKind::Stale);
    assert_eq!(
        read(&new).await.expect("the version is current"),
        &b"new!"[..]
    );
    fixture
        .delete("stale/file", None)
        .await
        .expect("delete succeeds");
    assert_kind(read(&new).await, ErrorKind::Stale);
}

/// Checks that create-only and replace-if writes never overwrite another writer's object.
pub async fn writes_enforce_preconditions(fixture: &StoreUnderTest) {
    let caps = fixture.ufs.capabilities();
    let first = fixture
        .write("mode/file", "one", WriteMode::CreateOnly)
        .await;
    let first = first.expect("the key does not exist yet").version;
    assert_kind(
        fixture
            .write("mode/file", "two", WriteMode::CreateOnly)
            .await,
        ErrorKind::AlreadyExists,
    );
    let second = fixture
        .write("mode/file", "three", WriteMode::ReplaceIf(first.clone()))
        .await;
    second.expect("the version matches");
    assert_kind(
        fixture
            .write("mode/file", "four", WriteMode::ReplaceIf(first))
            .await,
        ErrorKind::Conflict,
    );
    assert_eq!(
        fixture.read_all("mode/file").await.as_deref(),
        Some(&b"three"[..])
    );
    if caps.identity == IdentityKind::Unique {
        let again = fixture.put("mode/file", "three").await;
        let same = fixture.put("mode/file", "three").await;
        assert_ne!(again, same, "identical writes must have distinct versions");
    }
}

/// Checks that deletes are idempotent and that a conditional delete never removes a different
/// version.
pub async fn deletes_enforce_preconditions(fixture: &StoreUnderTest) {
    let old = fixture.put("delete/file", "a").await;
    let new = fixture.put("delete/file", "bb").await;
    assert_kind(
        fixture.delete("delete/file", Some(old)).await,
        ErrorKind::Conflict,
    );
    assert_eq!(
        fixture.read_all("delete/file").await.as_deref(),
        Some(&b"bb"[..])
    );
    fixture
        .delete("delete/file", Some(new.clone()))
        .await
        .expect("the version matches");
    assert_eq!(fixture.read_all("delete/file").await, None);
    fixture
        .delete("delete/file", Some(new.clone()))
        .await
        .expect("deleting a missing object succeeds");
    fixture
        .delete("delete/file", None)
        .await
        .expect("deleting a missing object succeeds");

    let kept = fixture.put("delete/kept", "k").await;
    let gone = fixture.put("delete/gone", "g!").await;
    let requests = [("kept", gone.clone()), ("gone", gone), ("absent", kept)];
    let requests = requests.map(|(name, version)| DeleteRequest {
        key: fixture.key(&format!("delete/{name}")),
        required: Some(version),
        check: crate::VersionCheck::Listing,
    });
    let requests = futures::stream::iter(requests).boxed();
    let many = delete_many(&*fixture.ufs, requests, DEADLINE);
    let results: Vec<_> = many.collect().await;
    assert_eq!(results.len(), 3, "one result for each request");
    for done in results {
        if done.request.key == fixture.key("delete/kept") {
            assert_kind(done.result, ErrorKind::Conflict)
        } else {
            done.result.expect("deleted or absent");
        }
    }
    assert!(fixture.read_all("delete/kept").await.is_some());
}

async fn begin_upload(fixture: &StoreUnderTest, name: &str) -> Box<dyn Upload> {
    let options = UfsUploadOptions::new(fixture.write_id(), DEADLINE);
    let started = fixture.ufs.begin_upload(&fixture.key(name), options).await;
    started.expect("the upload starts")
}

async fn put_first_part(upload: &dyn Upload, payload: impl Into<Payload>) {
    let sent = upload.put_part(1, payload.into(), DEADLINE).await;
    sent.expect("the part is accepted");
}

async fn complete_upload(upload: &dyn Upload, mode: WriteMode) -> Result<Written> {
    upload.complete(CompleteOptions::new(mode, DEADLINE)).await
}

/// Checks that a multipart upload is invisible until it completes, and then contains all parts in
/// order.
pub async fn uploads_appear_atomically(fixture: &StoreUnderTest) {
    let caps = fixture.ufs.capabilities();
    let length = usize::try_from(caps.min_part.max(100)).expect("parts fit into memory");
    let upload = begin_upload(fixture, "upload/file").await;
    let first = upload.put_part(1, Bytes::from(vec![b'a'; length]).into(), DEADLINE);
    let second = upload.put_part(2, Bytes::from(vec![b'b'; length]).into(), DEADLINE);
    let third = upload.put_part(3, "tail".into(), DEADLINE);
    let (third, second, first) = futures::join!(third, second, first);
    first
        .and(second)
        .and(third)
        .expect("the parts are accepted");
    let again = upload.put_part(3, "tail!".into(), DEADLINE).await;
    again.expect("a part may be sent again");
    assert_eq!(
        fixture.read_all("upload/file").await,
        None,
        "invisible before it is complete"
    );
    let listed = fixture.list_keys("upload/", |_| ()).await;
    assert!(listed.is_empty(), "invisible in listings: {listed:?}");

    let written = complete_upload(&*upload, WriteMode::CreateOnly).await;
    let version = written.expect("the key does not exist yet").version;
    let bytes = fixture
        .read_all("upload/file")
        .await
        .expect("the object exists");
    assert_eq!(bytes.len(), 2 * length + 5);
    assert_eq!((bytes[0], bytes[length]), (b'a', b'b'));
    assert!(bytes.ends_with(b"tail!"));
    let head = fixture
        .ufs
        .head(&fixture.key("upload/file"))
        .await
        .expect("head succeeds");
    assert_eq!(head.expect("the object exists").version, version);
}

/// Checks that completing a multipart upload enforces the same preconditions as a write.
pub async fn uploads_enforce_preconditions(fixture: &StoreUnderTest) {
    let old = fixture.put("upload-mode/file", "there").await;
    let upload = begin_upload(fixture, "upload-mode/file").await;
    put_first_part(&*upload, "mine").await;
    assert_kind(
        complete_upload(&*upload, WriteMode::CreateOnly).await,
        ErrorKind::AlreadyExists,
    );
    upload
        .abort(AbortOptions { deadline: DEADLINE })
        .await
        .expect("abort succeeds");
    assert_eq!(
        fixture.read_all("upload-mode/file").await.as_deref(),
        Some(&b"there"[..])
    );

    let upload = begin_upload(fixture, "upload-mode/file").await;
    put_first_part(&*upload, "replaced").await;
    let done = complete_upload(&*upload, WriteMode::ReplaceIf(old.clone())).await;
    done.expect("the version matches");
    assert_eq!(
        fixture.read_all("upload-mode/file").await.as_deref(),
        Some(&b"replaced"[..])
    );

    let upload = begin_upload(fixture, "upload-mode/file").await;
    put_first_part(&*upload, "late").await;
    assert_kind(
        complete_upload(&*upload, WriteMode::ReplaceIf(old)).await,
        ErrorKind::Conflict,
    );
    upload
        .abort(AbortOptions { deadline: DEADLINE })
        .await
        .expect("abort succeeds");
    assert_eq!(
        fixture.read_all("upload-mode/file").await.as_deref(),
        Some(&b"replaced"[..])
    );
}

/// Checks that an upload left by a crashed writer can be listed by its key and aborted.
pub async fn orphaned_uploads_can_be_listed_and_aborted(fixture: &StoreUnderTest) {
    let key = fixture.key("orphan/file");
    let upload = begin_upload(fixture, "orphan/file").await;
    put_first_part(&*upload, "lost").await;
    let found: Result<Vec<_>> = fixture.ufs.list_uploads(&key).try_collect().await;
    let found = found.expect("uploads are listed");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((&found[0].key, &found[0].id), (&key, upload.id()));

    let options = AbortOptions { deadline: DEADLINE };
    let aborted = fixture
        .ufs
        .abort_upload(&key, &found[0].id, options.clone())
        .await;
    aborted.expect("abort succeeds");
    let again = fixture.ufs.abort_upload(&key, &found[0].id, options).await;
    again.expect("aborting a missing upload succeeds");
    let remaining: Result<Vec<_>> = fixture.ufs.list_uploads(&key).try_collect().await;
    assert!(remaining.expect("uploads are listed").is_empty());
    let completed = complete_upload(&*upload, WriteMode::CreateOnly).await;
    assert!(completed.is_err(), "an aborted upload cannot complete");
    assert_eq!(fixture.read_all("orphan/file").await, None);
}

/// Checks that the symbolic link flag is stored with an object and preserved by a copy.
pub async fn link_flag_is_stored_and_copied(fixture: &StoreUnderTest) {
    let options = |link| UfsWriteOptions {
        link,
        ..UfsWriteOptions::new(WriteMode::CreateOnly, fixture.write_id(), DEADLINE)
    };
    for (name, link) in [("links/link", true), ("links/file", false)] {
        let key = fixture.key(name);
        let copy = fixture.key(&format!("{name}-copy"));
        let written = fixture.ufs.write(&key, "../a".into(), options(link)).await;
        let options = UfsCopyOptions::new(
            written.expect("create succeeds").version,
            WriteMode::CreateOnly,
            fixture.write_id(),
            DEADLINE,
        );
        let copied = fixture.ufs.copy(&key, &copy, options).await;
        copied.expect("the copy succeeds");
        let expected = link && fixture.ufs.capabilities().write_id;
        for key in [key, copy] {
            let head = fixture.ufs.head(&key).await.expect("head succeeds");
            assert_eq!(head.expect("the object exists").link, expected, "{key}");
            let read = fixture.ufs.read(&key, UfsReadOptions::default()).await;
            assert_eq!(read.expect("read succeeds").entry.link, expected, "{key}");
        }
    }
}

/// Checks that a copy enforces both the source version and the precondition on the target.
pub async fn copies_enforce_both_preconditions(fixture: &StoreUnderTest) {
    let old = fixture.put("copy/source", "first").await;
    let new = fixture.put("copy/source", "second!").await;
    let id = fixture.write_id();
    let copy = |source_version: &ObjectVersion, target: &str, mode| {
        let options = UfsCopyOptions::new(source_version.clone(), mode, id, DEADLINE);
        let target = fixture.key(target);
        async move {
            fixture
                .ufs
                .copy(&fixture.key("copy/source"), &target, options)
                .await
        }
    };
    assert_kind(
        copy(&old, "copy/target", WriteMode::CreateOnly).await,
        ErrorKind::Stale,
    );
    assert_eq!(fixture.read_all("copy/target").await, None);

    let copied = copy(&new, "copy/target", WriteMode::CreateOnly).await;
    let copied = copied.expect("source and target are as required").version;
    assert_eq!(
        fixture.read_all("copy/target").await.as_deref(),
        Some(&b"second!"[..])
    );
    let head = fixture
        .ufs
        .head(&fixture.key("copy/target"))
        .await
        .expect("head succeeds");
    let head = head.expect("the object exists");
    assert_eq!(head.version, copied);
    if fixture.ufs.capabilities().write_id {
        assert_eq!(head.write_id, Some(id), "a copy has its own write ID");
    }
    assert_kind(
        copy(&new, "copy/target", WriteMode::CreateOnly).await,
        ErrorKind::AlreadyExists,
    );
    let other = fixture.put("copy/target", "unrelated").await;
    assert_kind(
        copy(&new, "copy/target", WriteMode::ReplaceIf(copied)).await,
        ErrorKind::Conflict,
    );
    assert_eq!(
        fixture.read_all("copy/target").await.as_deref(),
        Some(&b"unrelated"[..])
    );
    let replaced = copy(&new, "copy/target", WriteMode::ReplaceIf(other)).await;
    replaced.expect("the version matches");
    assert_eq!(
        fixture.read_all("copy/target").await.as_deref(),
        Some(&b"second!"[..])
    );
    assert!(
        fixture.read_all("copy/source").await.is_some(),
        "the source still exists"
    );

    fixture.put("copy/nothing", "").await;
    let empty = fixture
        .ufs
        .head(&fixture.key("copy/nothing"))
        .await
        .expect("head succeeds");
    let options = UfsCopyOptions::new(
        empty.expect("the object exists").version,
        WriteMode::CreateOnly,
        fixture.write_id(),
        DEADLINE,
    );
    let from = fixture.key("copy/nothing");
    let to = fixture.key("copy/nothing-too");
    fixture
        .ufs
        .copy(&from, &to, options)
        .await
        .expect("an empty object is copied");
    assert_eq!(
        fixture.read_all("copy/nothing-too").await.as_deref(),
        Some(&b""[..])
    );
}

/// Checks that a rename enforces the source version and the target's precondition, or fails with
/// `Unsupported` if the store has no atomic rename.
pub async fn renames_enforce_both_preconditions(fixture: &StoreUnderTest) {
    let source = fixture.put("rename/source", "moved").await;
    fixture.put("rename/taken", "taken").await;
    let id = fixture.write_id();
    let rename = |target: &str| {
        let options = UfsRenameOptions {
            source_version: source.clone(),
            mode: WriteMode::CreateOnly,
            write_id: id,
            deadline: DEADLINE,
        };
        let target = fixture.key(target);
        async move {
            fixture
                .ufs
                .rename(&fixture.key("rename/source"), &target, options)
                .await
        }
    };
    if !fixture.ufs.capabilities().atomic_rename {
        assert_kind(rename("rename/target").await, ErrorKind::Unsupported);
        return;
    }
    assert_kind(rename("rename/taken").await, ErrorKind::AlreadyExists);
    let renamed = rename("rename/target")
        .await
        .expect("the target does not exist yet")
        .version;
    assert_eq!(fixture.read_all("rename/source").await, None);
    assert_eq!(
        fixture.read_all("rename/target").await.as_deref(),
        Some(&b"moved"[..])
    );
    let head = fixture
        .ufs
        .head(&fixture.key("rename/target"))
        .await
        .expect("head succeeds");
    let head = head.expect("the object exists");
    assert_eq!(head.version, renamed);
    if fixture.ufs.capabilities().write_id {
        assert_eq!(
            head.write_id,
            Some(id),
            "the object has the write ID of the rename"
        );
    }
    assert_kind(rename("rename/other").await, ErrorKind::Stale);
}

/// Checks that a listing returns every key once, in byte order, and groups keys into common
/// prefixes if a delimiter is requested.
pub async fn listings_are_complete_and_in_order(fixture: &StoreUnderTest) {
    for name in ["a.txt", "a/b", "a/c/d", "a/é", "b", "c/ d+e&f%2F", "c/<x>"] {
        fixture.put(&format!("list/{name}"), "x").await;
    }
    // A local store lists a marker for every directory and other stores do not, so ignore markers.
    let objects = |names: Vec<String>| {
        let mut names = names;
        names.retain(|name| !name.ends_with('/'));
        names
    };
    let all = objects(fixture.list_keys("list/", |_| ()).await);
    let expect = [
        "list/a.txt",
        "list/a/b",
        "list/a/c/d",
        "list/a/é",
        "list/b",
        "list/c/ d+e&f%2F",
        "list/c/<x>",
    ];
    assert_eq!(all, expect);
    let level = fixture
        .list_keys("list/", |options| options.delimiter = true)
        .await;
    let level: Vec<_> = level.into_iter().filter(|name| name != "list/").collect();
    assert_eq!(level, ["list/a.txt", "list/a/", "list/b", "list/c/"]);
    let below = objects(
        fixture
            .list_keys("list/a/", |options| options.delimiter = true)
            .await,
    );
    assert_eq!(below, ["list/a/b", "list/a/é"]);
    let by_text = fixture.list_keys("list/a.", |_| ()).await;
    assert_eq!(
        by_text,
        ["list/a.txt"],
        "a prefix need not end at a directory"
    );
    assert!(fixture.list_keys("list/absent/", |_| ()).await.is_empty());
    assert!(
        fixture
            .ufs
            .has_keys_with_prefix(&fixture.key("list/a/"))
            .await
            .expect("listing succeeds")
    );
    assert!(
        !fixture
            .ufs
            .has_keys_with_prefix(&fixture.key("list/absent/"))
            .await
            .expect("listing succeeds")
    );
}

/// Checks that a listing can be resumed from the `next` key of any page.
pub async fn listings_resume_where_a_page_ended(fixture: &StoreUnderTest) {
    for name in ["a", "b/1", "b/2", "c", "d/1", "e"] {
        fixture.put(&format!("resume/{name}"), "x").await;
    }
    let whole = fixture
        .list_keys("resume/", |options| options.delimiter = true)
        .await;
    let whole: Vec<_> = whole.into_iter().filter(|name| name != "resume/").collect();
    let mut after: Option<UfsKey> = None;
    let mut found = Vec::new();
    for _ in 0..20 {
        let from = after.clone();
        let pages = fixture.pages("resume/", |options| {
            options.delimiter = true;
            options.limit = Some(1);
            options.start_after = from;
        });
        for page in pages.await {
            assert!(page.key_count() <= 1, "the page respects the limit");
            let entries = page.entries.iter().map(|entry| &entry.key);
            found.extend(entries.chain(&page.common_prefixes).cloned());
            after = page.next;
        }
        if after.is_none() {
            break;
        }
    }
    let found: Vec<_> = found
        .iter()
        .map(|key| &key.as_str()[fixture.prefix.len()..])
        .collect();
    let found: Vec<_> = found
        .into_iter()
        .filter(|name| *name != "resume/")
        .collect();
    assert_eq!(found, whole);
    let start_after = fixture.key("resume/b/1");
    let names = fixture
        .list_keys("resume/", |options| options.start_after = Some(start_after))
        .await;
    let names: Vec<_> = names
        .into_iter()
        .filter(|name| !name.ends_with('/'))
        .collect();
    assert_eq!(names, ["resume/b/2", "resume/c", "resume/d/1", "resume/e"]);
}

/// Checks that an empty object whose key ends in `/` acts as a directory marker.
pub async fn markers_are_directories(fixture: &StoreUnderTest) {
    let marker = fixture
        .write("marker/dir/", "", WriteMode::CreateOnly)
        .await;
    let version = marker.expect("the key does not exist yet").version;
    let head = fixture
        .ufs
        .head(&fixture.key("marker/dir/"))
        .await
        .expect("head succeeds");
    let head = head.expect("the marker exists");
    assert_eq!((head.kind, head.size), (EntryKind::Marker, 0));
    assert_kind(
        fixture
            .write("marker/dir/", "", WriteMode::CreateOnly)
            .await,
        ErrorKind::AlreadyExists,
    );
    let level = fixture
        .list_keys("marker/", |options| options.delimiter = true)
        .await;
    assert!(level.contains(&"marker/dir/".to_owned()), "{level:?}");
    assert!(
        fixture
            .ufs
            .has_keys_with_prefix(&fixture.key("marker/dir/"))
            .await
            .expect("listing succeeds")
    );
    fixture
        .delete("marker/dir/", Some(version))
        .await
        .expect("the version matches");
    let head = fixture
        .ufs
        .head(&fixture.key("marker/dir/"))
        .await
        .expect("head succeeds");
    assert!(head.is_none());
}

/// Checks that exactly one of several concurrent create-only writes to a key succeeds, and that its
/// version is stored.
pub async fn racing_creators_have_one_winner(fixture: &StoreUnderTest) {
    if fixture.ufs.capabilities().create_only != Support::Atomic {
        return;
    }
    let writes = (0..8).map(|_| fixture.write("race/file", "me", WriteMode::CreateOnly));
    let results = futures::future::join_all(writes).await;
    let winners: Vec<_> = results
        .iter()
        .filter_map(|result| result.as_ref().ok())
        .collect();
    assert_eq!(winners.len(), 1, "{results:?}");
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
    }
    let head = fixture
        .ufs
        .head(&fixture.key("race/file"))
        .await
        .expect("head succeeds");
    assert_eq!(head.expect("the object exists").version, winners[0].version);
}

/// Checks that keys that are not valid paths are stored as distinct objects and do not affect other
/// keys. A key that cannot be sent must fail with `InvalidArgument`.
///
/// [`all`] does not run this check, because it only applies to stores that accept such keys.
pub async fn unusual_keys_do_not_affect_other_keys(fixture: &StoreUnderTest) {
    let hostile = [
        "hostile/",
        "hostile//b",
        "hostile/a/../b",
        "hostile/./c",
        "hostile/a?b#c%41",
        "hostile/\u{1}\n",
        "hostile/ok",
    ];
    let mut accepted = Vec::new();
    for name in hostile {
        match fixture.write(name, "bytes", WriteMode::Replace).await {
            Ok(_) => accepted.push(name.to_owned()),
            Err(error) => assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}"),
        }
    }
    accepted.sort();
    assert!(accepted.len() >= 5, "{accepted:?}");
    assert_eq!(fixture.list_keys("hostile/", |_| ()).await, accepted);
    for name in accepted {
        let text = fixture.read_all(&name).await;
        assert_eq!(text.as_deref(), Some(&b"bytes"[..]), "{name:?}");
        let head = fixture
            .ufs
            .head(&fixture.key(&name))
            .await
            .expect("head succeeds");
        let version = head.expect("the object exists").version;
        fixture
            .delete(&name, Some(version))
            .await
            .expect("the version matches");
        assert_eq!(fixture.read_all(&name).await, None, "{name:?}");
    }
}
