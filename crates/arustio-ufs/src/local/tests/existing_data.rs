//! The groups, ACLs and hard links that other programs have created.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

use rustix::fs::XattrFlags;

use super::*;

const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

/// Gives the owner and the user 1234 the permissions `bits`, and all other users none.
fn set_acl(path: &Path, name: &str, bits: u8) {
    let mut acl = vec![2, 0, 0, 0];
    for (tag, bits) in [
        (0x01, bits),
        (0x02, bits),
        (0x04, 0),
        (0x10, bits),
        (0x20, 0),
    ] {
        acl.extend([tag, 0, bits, 0]);
        acl.extend(1234u32.to_le_bytes());
    }
    rustix::fs::setxattr(path, name, &acl, XattrFlags::empty()).unwrap();
}

/// Creates a setgid directory with a default ACL. Root also gives it another group.
fn create_team_directory(path: &Path) {
    fs::create_dir(path).unwrap();
    if rustix::process::geteuid().is_root() {
        chown(path, None, Some(4242)).unwrap();
    }
    fs::set_permissions(path, Permissions::from_mode(0o2750)).unwrap();
    set_acl(path, ACLS[1], 7);
}

/// Describes the mode, group and ACLs of `path`.
fn access(path: impl AsRef<Path>) -> String {
    let acls = ACLS.map(|name| {
        let mut value = [0u8; 256];
        let length = rustix::fs::getxattr(path.as_ref(), name, &mut value).unwrap_or(0);
        value[..length].to_vec()
    });
    let found = fs::metadata(path).unwrap();
    format!("{:o} {} {acls:?}", found.mode(), found.gid())
}

async fn head(ufs: &LocalUfs, key: &str) -> ObjectEntry {
    ufs.head(&UfsKey::new(key)).await.unwrap().unwrap()
}

async fn move_to(ufs: &LocalUfs, source: &ObjectEntry, to: &str, id: u128) -> Result<Written> {
    let options = UfsRenameOptions {
        source_version: source.version.clone(),
        mode: WriteMode::CreateOnly,
        write_id: WriteId::new(id),
        deadline: DEADLINE,
    };
    ufs.rename(&source.key, &UfsKey::new(to), options).await
}

/// Rewrites the five bytes of a file in place, so that only its ctime changes.
fn rewrite_keeping_mtime(path: &Path) {
    let before = fs::metadata(path).unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let ctime = |it: &fs::Metadata| (it.ctime(), it.ctime_nsec());
    while ctime(&file.metadata().unwrap()) == ctime(&before) {
        file.write_all_at(b"other", 0).unwrap();
        file.set_modified(before.modified().unwrap()).unwrap();
    }
}

#[tokio::test]
async fn a_new_file_has_the_permissions_of_a_direct_write() {
    let (dir, ufs) = temp_store();
    let team = dir.path().join("team");
    create_team_directory(&team);
    fs::write(team.join("direct"), "x").unwrap();
    put(&ufs, "team/small").await;
    put(&ufs, "team/new/parents/file").await;
    let begin = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = ufs
        .begin_upload(&UfsKey::new("team/parts"), begin)
        .await
        .unwrap();
    // This order makes the completion assemble another file.
    for (number, bytes) in [(2, "b"), (1, "aaaa")] {
        upload
            .put_part(number, bytes.into(), DEADLINE)
            .await
            .unwrap();
    }
    let complete = CompleteOptions::new(WriteMode::CreateOnly, DEADLINE);
    upload.complete(complete).await.unwrap();
    // The method for NFS, which has no unnamed files.
    let parent = ufs.tree.open_directory("team", false).unwrap();
    permissions::create_named(&ufs.tree, &parent, "t", &ufs.tree.root, "named").unwrap();
    for name in ["small", "new/parents/file", "parts", "../named"] {
        assert_eq!(
            access(team.join(name)),
            access(team.join("direct")),
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_file_that_an_editor_replaces_keeps_its_acl_only_if_the_mode_and_the_group_are_the_same()
{
    let is_root = rustix::process::geteuid().is_root();
    let if_other_group = if is_root { "new" } else { "old" };
    for (mode, has_other_group, kept) in [
        (0o660, false, "old"),
        (0o660, true, if_other_group),
        (0o644, false, "new"),
        (0o600, false, "new"),
        (0o750, false, "new"),
    ] {
        let (dir, ufs) = temp_store();
        let path = |name| dir.path().join(name);
        fs::write(path("old"), "x").unwrap();
        set_acl(&path("old"), ACLS[0], 6);
        if is_root && has_other_group {
            chown(path("old"), None, Some(4242)).unwrap();
        }
        put(&ufs, "new").await;
        fs::set_permissions(path("new"), Permissions::from_mode(mode)).unwrap();
        let expected = access(path(kept));
        let new = head(&ufs, "new").await;
        let options = UfsRenameOptions {
            source_version: new.version,
            mode: WriteMode::Replace,
            write_id: WriteId::new(77),
            deadline: DEADLINE,
        };
        let moved = ufs
            .rename(&new.key, &UfsKey::new("old"), options)
            .await
            .unwrap();
        assert_eq!(access(path("old")), expected);
        assert_eq!(head(&ufs, "old").await.version, moved.version);
    }
}

#[tokio::test]
async fn a_replaced_file_keeps_its_acl_and_inherits_none() {
    let (dir, ufs) = temp_store();
    let path = |name| dir.path().join(name);
    create_team_directory(&path("team"));
    for name in ["with-acl", "plain"] {
        fs::write(path(name), "old").unwrap();
    }
    set_acl(&path("with-acl"), ACLS[0], 6);
    fs::rename(path("plain"), path("team/plain")).unwrap();
    for name in ["with-acl", "team/plain"] {
        let before = access(path(name));
        put(&ufs, name).await;
        assert_eq!(access(path(name)), before, "{name}");
    }
}

#[tokio::test]
async fn a_renamed_directory_has_its_permissions_before_it_has_a_file() {
    let (dir, ufs) = temp_store();
    let path = |name: &str| dir.path().join(name);
    create_team_directory(&path("old"));
    put(&ufs, "old/private/f").await;
    fs::create_dir(path("old/empty")).unwrap();
    fs::set_permissions(path("old/private"), Permissions::from_mode(0o700)).unwrap();
    set_acl(&path("old/empty"), ACLS[0], 5);
    let file = head(&ufs, "old/private/f").await;
    move_to(&ufs, &file, "new/private/f", 1).await.unwrap();
    let empty = head(&ufs, "old/empty/").await;
    let options = UfsCopyOptions::new(
        empty.version,
        WriteMode::CreateOnly,
        WriteId::new(2),
        DEADLINE,
    );
    ufs.copy(&empty.key, &UfsKey::new("new/empty/"), options)
        .await
        .unwrap();
    for name in ["", "private", "empty"] {
        assert_eq!(
            access(path("new").join(name)),
            access(path("old").join(name)),
            "{name}"
        );
    }
}

#[tokio::test]
async fn a_rewrite_with_equal_size_and_mtime_is_detected() {
    let (dir, ufs) = temp_store();
    let path = dir.path().join("f");
    put(&ufs, "f").await;
    let single = head(&ufs, "f").await;
    rewrite_keeping_mtime(&path);
    let options = UfsDeleteOptions::new(Some(single.version.clone()), DEADLINE);
    let deleted = ufs.delete(&single.key, options).await;
    assert_eq!(deleted.unwrap_err().kind(), ErrorKind::Conflict);
    let moved = move_to(&ufs, &single, "g", 1).await;
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::Stale);

    fs::hard_link(&path, dir.path().join("link")).unwrap();
    let linked = head(&ufs, "f").await;
    rewrite_keeping_mtime(&path);
    assert_ne!(head(&ufs, "f").await.version, linked.version);
    // The file moves, but the namespace must not bind the new version to the old data.
    let moved = move_to(&ufs, &linked, "g", 2).await.unwrap();
    assert_ne!(head(&ufs, "g").await.version, moved.version);
}

#[tokio::test]
async fn a_rename_to_another_spelling_of_the_same_file_is_rejected() {
    let (dir, ufs) = temp_store();
    put(&ufs, "f").await;
    // Both names refer to one file, as on a file system that ignores case.
    fs::hard_link(dir.path().join("f"), dir.path().join("F")).unwrap();
    let moved = move_to(&ufs, &head(&ufs, "f").await, "F", 1).await;
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::InvalidArgument);
}

#[tokio::test]
async fn other_users_cannot_open_the_data_of_an_unfinished_write() {
    let (dir, ufs) = temp_store();
    let begin = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
    let upload = ufs.begin_upload(&UfsKey::new("f"), begin).await.unwrap();
    let staging = dir.path().join(".arustio-tmp").join(upload.id().as_str());
    assert_eq!(fs::metadata(staging).unwrap().mode() & 0o007, 0);
}

#[tokio::test]
async fn the_staging_group_cannot_open_an_unfinished_write_to_a_private_path() {
    let (dir, ufs) = temp_store();
    for key in ["private", "shared", "acl", "home/sub/f"] {
        put(&ufs, key).await;
    }
    for (name, mode) in [("private", 0o600), ("shared", 0o640), ("home", 0o700)] {
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode)).unwrap();
    }
    set_acl(&dir.path().join("acl"), ACLS[0], 6);
    let group_bits = |path: &Path| fs::metadata(path).unwrap().mode() & 0o070;
    let root = dir.path().join(".arustio-tmp");
    for (key, expected) in [
        ("private", 0),
        ("acl", 0),
        ("home/sub/new", 0),
        ("shared", group_bits(&root)),
        ("new/f", group_bits(&root)),
    ] {
        let begin = UfsUploadOptions::new(WriteId::new(1), DEADLINE);
        let upload = ufs.begin_upload(&UfsKey::new(key), begin).await.unwrap();
        assert_eq!(
            group_bits(&root.join(upload.id().as_str())),
            expected,
            "{key}"
        );
    }
}
