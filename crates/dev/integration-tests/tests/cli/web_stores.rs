//! The CLI on `hf://` mounts, and on stores with a private CA.

use arustio_ufs::testing::web_server::FakeWebServer;

use crate::cli::env::TestEnv;

const CA_PEM: &[u8] = include_bytes!("../../../../arustio-ufs/testdata/tls/authority.pem");

#[tokio::test]
async fn hub_mount_is_listed_and_can_be_copied_and_mirrored_to_a_bucket() {
    let env = TestEnv::mounted().await;
    let web = FakeWebServer::start().await.unwrap();
    let files: [(&str, &[u8]); 2] = [("dir/f", b"content"), ("empty", b"")];
    web.commit("org/model", "main", &files);
    let endpoint = format!("endpoint={}", web.endpoint());
    env.run(&["fs", "mount", "-o", &endpoint, "/hub", "hf://org/model"])
        .await
        .ok();
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    assert!(listed.contains("HF_TOKEN"), "{listed}");
    assert!(!listed.contains("recovery"), "{listed}");

    for command in [&["fs", "cp", "-r"][..], &["fs", "mirror"]] {
        let target = format!("/data/hub-{}", command[1]);
        env.run(&[command, &["/hub", &target]].concat()).await.ok();
        for (name, content) in files {
            let copied = env.run(&["fs", "cat", &format!("{target}/{name}")]).await;
            assert_eq!(copied.ok().as_bytes(), content);
        }
    }
}

#[tokio::test]
async fn ca_bundle_is_read_from_a_file_and_listed_as_a_count() {
    let env = TestEnv::start().await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    let ca_bundle = format!("ca_bundle=@{}", env.file("ca.pem", CA_PEM));
    let mut mount = vec!["fs", "mount", "/data", "s3://test-bucket"];
    for option in [
        "access_key_id=minioadmin",
        "secret_access_key=minioadmin",
        &endpoint,
        &ca_bundle,
    ] {
        mount.extend(["-o", option]);
    }
    env.run(&mount).await.ok();
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    assert!(listed.contains("ca_bundle: 1 certificate"), "{listed}");
}
