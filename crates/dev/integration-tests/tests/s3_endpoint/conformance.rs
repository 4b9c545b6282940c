//! Runs the conformance suite for stores against the endpoint, through Arustio's own S3 backend.
//!
//! The check of unusual keys is left out, as it is for `file://` stores: it needs keys such as
//! `a//b`, which are not paths.

use arustio_testkit::test_cluster::HANG_TIMEOUT;
use arustio_ufs::Support;
use arustio_ufs::probe::probe;
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::testing::conformance::{self, StoreUnderTest};

use crate::s3_endpoint::fixture::{BUCKET, Fixture};

#[tokio::test(flavor = "multi_thread")]
async fn the_endpoint_conforms_as_a_store() {
    let fixture = Fixture::start().await;
    let endpoint = format!("http://{}", fixture.address());
    let options = [
        ("access_key_id", fixture.key.id.as_str()),
        ("secret_access_key", fixture.key.secret.as_str()),
        ("endpoint", endpoint.as_str()),
    ];
    let uri = format!("s3://{BUCKET}");
    let mut request = OpenRequest::parse(&uri, options, Environment::default()).unwrap();
    let registry = UfsRegistry::with_all(7);

    // A mount measures its store in the same way.
    let report = probe(&registry, &request, 1, HANG_TIMEOUT).await.unwrap();
    let found = report.capabilities;
    let conditions = [
        found.create_only,
        found.replace_if,
        found.complete_if,
        found.read_if,
        found.copy_source_if,
        found.copy_target_if,
    ];
    assert_eq!(conditions, [Support::Atomic; 6], "{found:?}");

    assert!(!found.sorts_listings);
    request.measured = Some(found.to_mount());
    conformance::all(&StoreUnderTest::new(
        registry.open(&request).unwrap().ufs,
        "",
    ))
    .await;
}
