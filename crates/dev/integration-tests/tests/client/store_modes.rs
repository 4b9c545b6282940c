//! A local directory is never more public than the namespace.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use arustio_client::{
    Client, CreateOptions, FileStatus, FileSystem as _, MkdirOptions, MountControl as _,
    MountRequest, RenameOptions, StatOptions,
};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_types::Timestamp;
use arustio_types::meta::command::AttributeChange;
use tempfile::TempDir;

use crate::client::clients::{FileSystemExt as _, multipart_content};

async fn mounted() -> (TestCluster, Client, TempDir) {
    let cluster = TestCluster::start().await;
    let client = cluster.client().await;
    let store = tempfile::tempdir().unwrap();
    let uri = format!("file://{}", store.path().display());
    client
        .mount(MountRequest::new(p("/m"), &uri))
        .await
        .unwrap();
    (cluster, client, store)
}

fn with_mode(mode: u32) -> AttributeChange {
    AttributeChange {
        mode: Some(mode),
        ..AttributeChange::default()
    }
}

fn real_mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o7777
}

fn set_real_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

async fn status(client: &Client, path: &str) -> FileStatus {
    client.stat(&p(path), StatOptions::new()).await.unwrap()
}

#[tokio::test]
async fn new_files_and_directories_get_their_mode_and_the_owner_keeps_access() {
    let (_cluster, client, store) = mounted().await;
    for (mode, file_mode, dir_mode) in [(0o400, 0o600, 0o700), (0o4775, 0o775, 0o775)] {
        for (name, content) in [("small", "x".to_owned()), ("large", multipart_content())] {
            for is_late in [false, true] {
                let name = format!("{name}-{mode:o}-{is_late}");
                let options = CreateOptions::new().mode(if is_late { 0o644 } else { mode });
                let created = client.create_with(&p(&format!("/m/{name}")), options).await;
                let mut writer = created.unwrap();
                writer.write(content.clone().into()).await.unwrap();
                if is_late {
                    writer.set_attributes(with_mode(mode));
                }
                writer.commit().await.unwrap();
                assert_eq!(real_mode(&store.path().join(&name)), file_mode, "{name}");
            }
        }
        let options = MkdirOptions::new().attributes(with_mode(mode));
        client
            .mkdir(&p(&format!("/m/{mode}")), options)
            .await
            .unwrap();
        assert_eq!(real_mode(&store.path().join(mode.to_string())), dir_mode);
    }
}

#[tokio::test]
async fn chmod_reaches_the_store_and_keeps_the_identity_and_time_of_a_file() {
    let (_cluster, client, store) = mounted().await;
    client.create_dir_all("/m/dir").await.unwrap();
    client.write_new("/m/dir/written", "data").await.unwrap();
    fs::write(store.path().join("dir/found"), "data").unwrap();
    for name in ["dir/written", "dir/found", "dir"] {
        let path = format!("/m/{name}");
        let before = status(&client, &path).await;
        for mode in [0o700, 0o774] {
            let modified = Some(Timestamp::from_millis(1_000));
            let change = AttributeChange {
                modified,
                ..with_mode(mode)
            };
            client.set_attributes(&p(&path), change).await.unwrap();
            assert_eq!(real_mode(&store.path().join(name)), mode, "{name}");
            client.sync_all("/m").await;
            let after = status(&client, &path).await;
            assert_eq!(
                (after.mode, Some(after.modified)),
                (mode, modified),
                "{name}"
            );
            assert_eq!(
                (after.id, after.content_id()),
                (before.id, before.content_id())
            );
        }
    }
    client.overwrite("/m/dir/found", "new").await.unwrap();
    client.mv("/m/dir", "/m/moved").await.unwrap();
    assert_eq!(real_mode(&store.path().join("moved/found")), 0o774);
}

#[tokio::test]
async fn a_discovered_entry_has_its_real_mode_and_a_sync_only_narrows_it() {
    let (_cluster, client, store) = mounted().await;
    for is_listed in [false, true] {
        for kind in ["file", "dir"] {
            let name = format!("{kind}-{is_listed}");
            let real = store.path().join(&name);
            match kind {
                "file" => fs::write(&real, "secret").unwrap(),
                _ => fs::create_dir(&real).unwrap(),
            }
            for (mode, expected) in [(0o770, 0o770), (0o750, 0o750), (0o777, 0o750)] {
                set_real_mode(&real, mode);
                if is_listed {
                    client.names("/m").await;
                }
                let found = status(&client, &format!("/m/{name}")).await;
                assert_eq!(found.mode, expected, "{name} {mode:o}");
            }
        }
    }
}

#[tokio::test]
async fn neither_an_outdated_mode_nor_a_replaced_file_makes_a_file_more_public() {
    let (_cluster, client, store) = mounted().await;
    for (name, mode) in [("/m/old", 0o664), ("/m/new", 0o644)] {
        client.write_new(name, "data").await.unwrap();
        client
            .set_attributes(&p(name), with_mode(mode))
            .await
            .unwrap();
    }
    let options = RenameOptions::new().replace(true);
    client
        .rename_with(&p("/m/new"), &p("/m/old"), options)
        .await
        .unwrap();
    let real = store.path().join("old");
    assert_eq!(real_mode(&real), 0o644);

    // This is `chmod u+x` by a program that has not seen the other change.
    status(&client, "/m/old").await;
    set_real_mode(&real, 0o600);
    client
        .set_attributes(&p("/m/old"), with_mode(0o744))
        .await
        .unwrap();
    assert_eq!(real_mode(&real), 0o700);
}
