//! The CLI on `hf://` and `https://` mounts.

use arustio_ufs::testing::web_server::FakeWebServer;

use crate::cli::env::TestEnv;

const CA_PEM: &[u8] = include_bytes!("../../../../arustio-ufs/testdata/tls/authority.pem");

#[tokio::test]
async fn web_stores_are_listed_and_can_be_copied_and_mirrored_to_a_bucket() {
    let env = TestEnv::mounted().await;
    let web = FakeWebServer::start().await.unwrap();
    let files: [(&str, &[u8]); 2] = [("dir/f", b"content"), ("empty", b"")];
    web.commit("org/model", "main", &files);
    web.put("/files.txt", "dir/f\nempty");
    for (name, content) in files {
        web.put(&format!("/{name}"), content);
    }
    let endpoint = format!("endpoint={}", web.endpoint());
    let ca_bundle = format!("ca_bundle=@{}", env.file("ca.pem", CA_PEM));
    let mount = ["fs", "mount", "-o", &endpoint];
    let site = ["-o", &ca_bundle, "/site", "https://example.com/files.txt"];
    for arguments in [&["/hub", "hf://org/model"][..], &site] {
        env.run(&[&mount[..], arguments].concat()).await.ok();
    }
    let listed = env.run(&["fs", "list", "-v"]).await.ok();
    for expected in ["HF_TOKEN", "credential: none", "ca_bundle: 1 certificate"] {
        assert!(listed.contains(expected), "{listed}");
    }
    assert!(!listed.contains("recovery"), "{listed}");

    for source in ["/hub", "/site"] {
        for command in [&["fs", "cp", "-r"][..], &["fs", "mirror"]] {
            let target = format!("/data{source}-{}", command[1]);
            env.run(&[command, &[source, &target]].concat()).await.ok();
            for (name, content) in files {
                let copied = env.run(&["fs", "cat", &format!("{target}/{name}")]).await;
                assert_eq!(copied.ok().as_bytes(), content);
            }
        }
    }
}
