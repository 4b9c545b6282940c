//! The Azure backend against a stand-in for an account with a hierarchical namespace.

use std::sync::Arc;

use arustio_client::{
    CreateOptions, DeleteOptions, FileSystem as _, MountControl as _, ObjectsMove, Precondition,
    RecoveryControl as _, RecoveryScanState, RenameOptions,
};
use arustio_testkit::test_cluster::p;
use arustio_types::{Classify as _, ErrorKind, ObjectHeaders, UfsKey};
use arustio_ufs::testing::UfsExt as _;
use arustio_ufs::testing::conformance::{self, StoreUnderTest};
use arustio_ufs::{UfsDeleteOptions, UfsListOptions, UfsReadOptions};
use futures::TryStreamExt as _;

use crate::azure::{DEADLINE, list_one_by_one, open, replace, request};
use crate::clients::FileSystemExt as _;
use crate::emulators::Emulator;
use crate::fixture::{Fixture, mount_request};

#[tokio::test]
async fn a_hierarchical_namespace_passes_the_conformance_suite_and_the_probe() {
    let lake = Emulator::data_lake();
    let ufs = open(&request(&lake, "az://test/mount"));
    conformance::all(&StoreUnderTest::new(Arc::clone(&ufs), "")).await;
    let registry = arustio_ufs::registry::UfsRegistry::with_all(1);
    let request = request(&lake, "az://test/mount");
    let report = arustio_ufs::probe::probe(&registry, &request, 7, DEADLINE)
        .await
        .unwrap();
    assert_eq!(report.capabilities.caveats(), [""; 0]);
}

#[tokio::test]
async fn listings_are_in_byte_order_from_any_start() {
    let lake = Emulator::data_lake();
    let ufs = open(&request(&lake, "az://test/mount"));
    let tree = "a a-b/ a-b/c a.txt a0 b-/ b.d/ b.d/b.x b.d/b/ b.d/b/z b/ b/a/ b/x c mount z/";
    let tree: Vec<_> = tree.split(' ').collect();
    for key in &tree {
        let key = UfsKey::new(key);
        ufs.write(&key, "".into(), replace()).await.unwrap();
    }
    let is_top = |key: &&str| !key.trim_end_matches('/').contains('/');
    let level: Vec<_> = tree.iter().copied().filter(is_top).collect();
    for (mut options, keys) in [
        (UfsListOptions::all(""), &tree),
        (UfsListOptions::level(""), &level),
    ] {
        assert_eq!(&list_one_by_one(&*ufs, options.clone()).await, keys);
        // The stand-in has six variants of a listing.
        let starts = tree.iter().chain(&["a/", "b", "b.d/b", "b/w", "n"]);
        for start in starts.flat_map(|start| [start; 6]) {
            options.start_after = Some(UfsKey::new(start));
            let pages: Vec<_> = ufs.list(options.clone()).try_collect().await.unwrap();
            let mut found = Vec::new();
            for page in pages {
                let entries = page.entries.into_iter().map(|entry| entry.key);
                let mut keys: Vec<_> = entries.chain(page.common_prefixes).collect();
                keys.sort();
                found.extend(keys.iter().map(UfsKey::to_string));
            }
            let expected: Vec<_> = keys.iter().filter(|key| *key > start).copied().collect();
            assert_eq!(found, expected, "{options:?}");
        }
    }
}

#[tokio::test]
async fn a_file_and_a_directory_never_replace_each_other() {
    let lake = Emulator::data_lake();
    let ufs = open(&request(&lake, "az://test"));
    let file = UfsKey::new("file");
    let nested = UfsKey::new("dir/file");
    for key in [&file, &nested] {
        ufs.write(key, "data".into(), replace()).await.unwrap();
    }
    for key in ["file/", "file/child", "file/child/", "dir", "dir//file"].map(UfsKey::new) {
        let error = ufs.write(&key, "".into(), replace()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert_eq!(ufs.head(&key).await.unwrap(), None);
    }
    for marker in ["file/", "dir/"].map(UfsKey::new) {
        let options = UfsDeleteOptions::new(None, DEADLINE);
        ufs.delete(&marker, options).await.unwrap();
    }
    let under_file = UfsKey::new("file/");
    assert!(!ufs.has_keys_with_prefix(&under_file).await.unwrap());
    for key in [&file, &nested] {
        let stored = ufs.read_bytes(key, UfsReadOptions::default()).await;
        assert_eq!(stored.unwrap(), "data");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renames_and_deletes_leave_no_directories_behind() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let fs = &store.fs;
    for dir in ["moved", "removed"] {
        for name in ["a/b/file", "a.txt", "empty/"] {
            store.put(&format!("{dir}/{name}"), "").await;
        }
    }
    // This takes several batches.
    for number in 0..300 {
        store.put(&format!("moved/many/{number}/f"), "data").await;
    }
    fs.mv("/data/moved", "/data/new").await.unwrap();
    fs.rm_r("/data/removed").await.unwrap();
    assert_eq!(fs.names("/data/new/many").await.len(), 300);
    fs.rm_r("/data/new/many").await.unwrap();
    let options = DeleteOptions::new().keep_parent(true);
    fs.delete(&p("/data/new/a/b/file"), options).await.unwrap();
    fs.wait_until_no_pending_ops().await;
    let expected = ["new/a/b", "new/a.txt", "new/empty"];
    assert_eq!(store.emulator.object_names(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_name_of_a_directory_can_be_reused_before_its_objects_have_moved() {
    // The larger directory is moved in batches.
    for count in [1, 300] {
        let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
        for number in 0..count {
            store.put(&format!("d/sub/{number}"), "old").await;
        }
        store.put("new/g", "new").await;
        for (from, to) in [("/data/d", "/data/old"), ("/data/new", "/data/d")] {
            let options = RenameOptions::new().objects(ObjectsMove::ByServer);
            let renamed = store.fs.rename_with(&p(from), &p(to), options).await;
            renamed.unwrap();
        }
        store.fs.take_over_all().await;
        let mut names = store.emulator.object_names();
        names.retain(|name| !name.starts_with("old/sub/"));
        assert_eq!(names, ["d/g"]);
        assert_eq!(store.fs.names("/data/old/sub").await.len(), count);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_directory_does_not_reappear_while_a_lease_protects_one_of_its_files() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let fs = &store.fs;
    let lake = &store.emulator;
    lake.put_blob("a/s/f", &["x-ms-meta-rejected_deletes:4"]);
    let options = RenameOptions::new().objects(ObjectsMove::ByServer);
    let renamed = fs.rename_with(&p("/data/a"), &p("/data/b"), options).await;
    renamed.unwrap();
    let mut scans = 0;
    while !fs.pending_ops().await.is_empty() {
        let mut state = RecoveryScanState::default();
        fs.run_pending(&mut state, 10).await.unwrap();
        fs.sync_all("/data").await;
        assert_eq!(fs.names("/data").await, ["b"]);
        scans += 1;
    }
    assert!(scans > 1);
    assert_eq!(lake.object_names(), ["b/s/f"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undoing_a_directory_does_not_undo_a_change_outside_the_path_that_blocks_it() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let fs = &store.fs;
    let lake = &store.emulator;
    lake.put_blob("a/f", &["x-ms-meta-rejected_deletes:100"]);
    let options = RenameOptions::new().objects(ObjectsMove::ByServer);
    let renamed = fs.rename_with(&p("/data/a"), &p("/data/b"), options).await;
    renamed.unwrap();
    fs.settle_pending().await.unwrap();
    let report = fs.undo_pending(&p("/data/b")).await.unwrap();
    assert_eq!(fs.names("/data").await, ["b"]);
    assert!(report.failed[0].contains("/data/a/f"), "{report:?}");
    fs.undo_pending(&p("/data/a")).await.unwrap();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.names("/data/a").await, ["f"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_a_source_that_cannot_be_deleted_reappears_immediately() {
    for objects in [ObjectsMove::BeforeReturn, ObjectsMove::ByServer] {
        let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
        let fs = &store.fs;
        let lease = ["x-ms-meta-rejected_deletes:100"];
        for name in ["a/s/f", "a/s/g"] {
            store.emulator.put_blob(name, &lease);
        }
        fs.sync_all("/data").await;
        let options = RenameOptions::new().objects(objects);
        let renamed = fs.rename_with(&p("/data/a"), &p("/data/b"), options).await;
        assert_eq!(renamed.is_ok(), objects == ObjectsMove::ByServer);
        let undone = fs.undo_pending(&p("/data/b")).await;
        assert_eq!(undone.is_ok(), objects == ObjectsMove::ByServer);
        assert_eq!(fs.names("/data").await, ["a", "b"]);
        assert_eq!(fs.names("/data/a/s").await, ["f", "g"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recursive_delete_ends_if_the_store_rejects_the_deletion_of_a_directory() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let fs = &store.fs;
    let lease = "x-ms-meta-rejected_deletes:100";
    (store.emulator).put_blob("a", &[lease, "x-ms-meta-hdi_isfolder:true"]);
    store.emulator.put_blob("a/kept", &[lease]);
    store.emulator.put_blob("a/deleted", &[]);
    fs.rm_r("/data/a").await.unwrap_err();
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.names("/data/a").await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_of_a_former_mount_can_be_deleted() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let directory = ["x-ms-meta-hdi_isfolder:true"];
    store.emulator.put_blob("sub/.arustio-uploads", &directory);
    store.fs.rm_r("/data/sub").await.unwrap();
    assert_eq!(store.emulator.object_names(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mounting_detects_the_type_of_namespace() {
    const OPTION: &str = "hierarchical_namespace";
    let store = Fixture::start(Emulator::azurite(), |_| ()).await;
    store.put("file", "data").await;
    let wrong = mount_request(&store.emulator, "/data", "az://test").option(OPTION, "true");
    let updated = store.fs.update_mount(wrong).await.unwrap();
    assert!(!updated.entry.spec.options.contains_key(OPTION));

    let lake = Emulator::data_lake();
    lake.put_blob("sas/file", &[]);
    for name in ["key", "sas"] {
        let uri = format!("abfss://test@devstoreaccount1.dfs.core.windows.net/{name}");
        let mut request = mount_request(&lake, &format!("/{name}"), &uri);
        request.options.remove(OPTION);
        if name == "sas" {
            // The stand-in denies Get Account Information to a SAS token.
            request.options.remove("account_key");
            request = request.option("sas_token", "sig=a");
        }
        let mounted = store.fs.mount(request.clone()).await.unwrap();
        assert_eq!(mounted.entry.spec.options[OPTION], "true");
        assert!(store.fs.mount(request).await.unwrap().already_mounted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rename_or_an_edit_that_would_change_an_acl_is_refused() {
    let store = Fixture::start(Emulator::data_lake(), |_| ()).await;
    let fs = &store.fs;
    let acl = "user::rwx,group::---,other::---";
    let mut private = replace();
    private.headers = Some(Arc::new(ObjectHeaders {
        metadata: [("acl".to_owned(), acl.to_owned())].into(),
        ..ObjectHeaders::default()
    }));
    for key in ["file", "dir/"].map(UfsKey::new) {
        store
            .store
            .write(&key, "".into(), private.clone())
            .await
            .unwrap();
    }
    store.put("dir/plain", "data").await;
    let names = store.emulator.object_names();

    let status = fs.metadata("/data/file").await.unwrap();
    let edit = CreateOptions::new().precondition(Precondition::version_of(&status));
    let writer = fs.create_with(&p("/data/file"), edit).await.unwrap();
    let refused = [
        writer.commit().await.map(drop),
        fs.mv("/data/file", "/data/moved").await,
        fs.mv("/data/dir", "/data/public").await,
    ];
    for error in refused.map(Result::unwrap_err) {
        assert!(error.to_string().contains("access control list"), "{error}");
    }
    assert_eq!(store.emulator.object_names(), names);
    fs.mv("/data/dir/plain", "/data/dir/renamed").await.unwrap();
}
