//! Attempts to exhaust the endpoint's resources, or to get more from a presigned URL than it allows.

use arustio_types::ByteSize;

use crate::fixture::Fixture;

#[tokio::test(flavor = "multi_thread")]
async fn s4_a_large_xml_response_counts_against_the_read_buffer() {
    let fixture = Fixture::start_with(|config| config.s3.read_buffer = ByteSize::mib(1)).await;
    // The response repeats each key, with six bytes for each quote.
    let object = format!("<Object><Key>{}</Key></Object>", "\"".repeat(300));
    let delete = |count: usize| {
        let request = fixture.request("POST", "/bucket").query("delete", "");
        request.body(format!("<Delete>{}</Delete>", object.repeat(count)))
    };
    delete(10).send().await.success();
    delete(1_000).send().await.assert_error(503, "SlowDown");
}
