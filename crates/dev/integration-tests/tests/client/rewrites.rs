//! A delete or move distinguishes its object from a later write of the same bytes.

use std::time::Duration;

use arustio_client::Client;
use arustio_client::types::meta::Command;
use arustio_testkit::s3::S3Operation;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster};

use crate::client::clients::{FileSystemExt as _, PROFILES, client_with_hook};
use crate::client::quick_clusters::mounted_as;

const BYTES: &str = "the same bytes";
/// The time after which a listing of the test store shows another modification time.
const LISTING_PRECISION: Duration = Duration::from_millis(2);
/// The time after which a `HEAD` shows another modification time.
const HEADER_PRECISION: Duration = Duration::from_millis(1_002);

/// Returns a client that has another program rewrite `keys` after each of its deletes and renames is
/// recorded, and before it is applied to the store.
async fn client_with_rewrites(cluster: &TestCluster, keys: Vec<String>) -> Client {
    let bucket = cluster.bucket();
    client_with_hook(cluster, move |command| {
        if matches!(command, Command::Rename(_) | Command::Delete(_)) {
            std::thread::sleep(LISTING_PRECISION);
            for key in &keys {
                bucket.put(BUCKET, key, BYTES);
            }
        }
    })
    .await
}

fn keys(dir: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{dir}/{n:03}")).collect()
}

#[tokio::test]
async fn the_move_or_delete_of_a_tree_spares_rewritten_objects_without_a_head_for_each() {
    let files = test_size(9, 30);
    let rewritten = files / 3;
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        for dir in ["moved", "deleted"] {
            // The namespace knows these files from a write, a `HEAD` and a listing.
            for (number, key) in keys(dir, files).iter().enumerate() {
                let path = format!("/data/{key}");
                if number % 3 == 0 {
                    fs.write_new(&path, BYTES).await.unwrap();
                } else {
                    cluster.put(key, BYTES);
                }
                if number % 3 == 1 {
                    fs.sync_all(&path).await;
                }
            }
            fs.sync_all("/data").await;
        }
        let mover = client_with_rewrites(&cluster, keys("moved", rewritten)).await;
        mover.mv("/data/moved", "/data/old").await.unwrap();
        let remover = client_with_rewrites(&cluster, keys("deleted", rewritten)).await;
        cluster.s3.stats().reset();
        remover.rm_r("/data/deleted").await.unwrap();
        let requests = cluster.s3.stats().snapshot();
        assert!(
            requests.requests(S3Operation::HeadObject) <= 2,
            "{requests:?}"
        );

        let expected = [
            keys("deleted", rewritten),
            keys("moved", rewritten),
            keys("old", files),
        ];
        assert_eq!(cluster.keys(), expected.concat(), "{profile:?}");
        fs.sync_all("/data").await;
        assert_eq!(fs.names("/data/moved").await.len(), rewritten);
        assert_eq!(fs.pending_ops().await, []);
    }
}

#[tokio::test]
async fn the_move_or_delete_of_a_file_spares_a_rewritten_object() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        // Only the time distinguishes these objects from their rewrites.
        for key in ["direct-moved", "direct-deleted", "dir/only"] {
            cluster.put(key, BYTES);
        }
        // A listed time is compared with a header's, which is rounded down by up to a second.
        tokio::time::sleep(2 * HEADER_PRECISION).await;
        for (origin, is_written) in [("direct", false), ("written", true)] {
            for verb in ["moved", "deleted"] {
                let key = format!("{origin}-{verb}");
                let path = format!("/data/{key}");
                if is_written {
                    // The write ID distinguishes this one, also after a listing.
                    fs.write_new(&path, BYTES).await.unwrap();
                    fs.sync_all("/data").await;
                }
                let client = client_with_rewrites(&cluster, vec![key.clone()]).await;
                if verb == "moved" {
                    client.mv(&path, &format!("{path}.old")).await.unwrap();
                } else {
                    client.rm(&path).await.unwrap();
                }
                assert_eq!(cluster.object(&key).as_deref(), Some(BYTES), "{key}");
            }
        }
        let client = client_with_rewrites(&cluster, vec!["dir/only".to_owned()]).await;
        client.rm_r("/data/dir").await.unwrap();
        assert_eq!(cluster.object("dir/only").as_deref(), Some(BYTES));
    }
}

#[tokio::test]
async fn an_object_that_was_rewritten_before_a_delete_or_move_is_removed() {
    for (profile, delay) in PROFILES
        .into_iter()
        .zip([HEADER_PRECISION, LISTING_PRECISION])
    {
        let (cluster, fs) = mounted_as(profile).await;
        let mut cases = Vec::new();
        for origin in ["written", "listed", "probed"] {
            for sync in ["unseen", "listed", "probed"] {
                for (verb, files) in [("rm", 1), ("mv", 1), ("rm-r", 1), ("rm-r", 3), ("mv-r", 3)] {
                    let dir = format!("{origin}-{sync}-{verb}-{files}");
                    cases.push((origin, sync, verb, keys(&dir, files), dir));
                }
            }
        }
        // Every sixth case still includes each origin, each sync and each verb.
        let offset = test_size(3 * usize::from(profile == PROFILES[0]), 0);
        let cases: Vec<_> = cases
            .into_iter()
            .skip(offset)
            .step_by(test_size(6, 1))
            .collect();
        let observe = async |how: &str, dir: &str, key: &str| match how {
            "listed" => fs.sync_all(&format!("/data/{dir}")).await,
            "probed" => fs.sync_all(&format!("/data/{key}")).await,
            _ => {}
        };
        for (origin, _, _, keys, dir) in &cases {
            for key in keys {
                if *origin == "written" {
                    fs.write_new(&format!("/data/{key}"), BYTES).await.unwrap();
                } else {
                    cluster.put(key, BYTES);
                }
                observe(origin, dir, key).await;
            }
        }
        tokio::time::sleep(delay).await;
        for (_, sync, verb, keys, dir) in &cases {
            for key in keys {
                cluster.put(key, BYTES);
                observe(sync, dir, key).await;
            }
            let file = format!("/data/{}", keys[0]);
            let tree = format!("/data/{dir}");
            let target = format!("/data/target-{dir}");
            match *verb {
                "rm" => fs.rm(&file).await.map(drop),
                "rm-r" => fs.rm_r(&tree).await.map(drop),
                "mv" => fs.mv(&file, &target).await,
                _ => fs.mv(&tree, &target).await,
            }
            .unwrap();
            let left = cluster.bucket().list(BUCKET, &format!("{dir}/"));
            assert!(left.is_empty(), "{profile:?}: {left:?}");
        }
    }
}
