//! Mounts a real model from the Hugging Face Hub, or from the mirror in `HF_ENDPOINT`.

use arustio_client::{MountControl as _, MountRequest};
use arustio_testkit::test_cluster::{TestCluster, p};
use ring::digest::{SHA256, digest};

/// The SHA-256 hash of the model's weights, as published on the Hub.
const WEIGHTS_SHA256: &str = "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db";

#[tokio::test(flavor = "multi_thread")]
async fn weights_of_a_real_model_have_their_published_hash() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let mut request = MountRequest::new(p("/m"), "hf://sentence-transformers/all-MiniLM-L6-v2");
    if let Ok(endpoint) = std::env::var("HF_ENDPOINT") {
        request = request.option("endpoint", endpoint);
    }
    fs.mount(request).await.unwrap();
    let pooling = fs.read_to_string("/m/1_Pooling/config.json").await.unwrap();
    assert!(pooling.contains("word_embedding_dimension"), "{pooling}");
    let weights = fs.read("/m/model.safetensors").await.unwrap();
    let hash = format!("{:?}", digest(&SHA256, &weights));
    assert_eq!(hash, format!("SHA256:{WEIGHTS_SHA256}"));
}
