//! Tests of `fs locks`.

use arustio_client::FuseSupport as _;
use arustio_client::{Builder, ClientConfig, FileSystem as _, FsPath, StatOptions};
use arustio_types::meta::{LockKey, LockMode};
use serde_json::Value;

use super::env::TestEnv;

#[tokio::test]
async fn a_lock_is_listed_under_its_current_path_until_it_is_released() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", b"x").await;
    let config = ClientConfig::new().addresses(vec![env.address.clone()]);
    let config = config.connect_timeout(arustio_testkit::test_cluster::HANG_TIMEOUT);
    let fs = Builder::new().config(config).connect().await.unwrap();
    let path = FsPath::new("/data/f").unwrap();
    let status = fs.stat(&path, StatOptions::default()).await.unwrap();
    let key = LockKey::of(&status).unwrap();
    let grant = fs.lock(key, &path, LockMode::Exclusive).await.unwrap();
    assert_eq!(grant.unwrap().id, Some(status.id));

    env.run(&["fs", "mv", "/data/f", "/data/a\tb"]).await.ok();
    let table = env.run(&["fs", "locks"]).await.ok();
    assert!(
        table.contains("/data/a\\tb") && table.contains("exclusive"),
        "{table}"
    );
    let lock: Value = env
        .run(&["fs", "locks", "--json"])
        .await
        .ok()
        .parse()
        .unwrap();
    assert_eq!(
        lock["host"],
        rustix::system::uname().nodename().to_str().unwrap()
    );
    fs.unlock(key, None).await.unwrap();
    assert_eq!(env.run(&["fs", "locks"]).await.ok(), "no locks\n");
}
