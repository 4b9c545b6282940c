//! A retried `CompleteMultipartUpload` returns the result of the successful one, and an overtaken
//! one loses to the other write.

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use futures::future::join_all;

use crate::s3_endpoint::fixture::Fixture;

#[tokio::test]
async fn concurrent_retries_of_a_conditional_completion_all_succeed() {
    let fixture = Fixture::start().await;
    let path = "/bucket/key";
    for round in 0..test_size(3, 10) {
        let old = fixture.put(path, "old").await.success();
        let create = fixture.request("POST", path).query("uploads", "");
        let id = create.send().await.success().elements("UploadId").remove(0);
        let request = |method: &str| fixture.request(method, path).query("uploadId", &id);
        let content = format!("round {round}");
        let part = request("PUT")
            .query("partNumber", "1")
            .body(content.clone());
        let part = part.send().await.success();
        let etag = part.header("etag").unwrap();
        let complete = request("POST").header("if-match", old.header("etag").unwrap());
        let complete = complete.body(format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>\
             </CompleteMultipartUpload>"
        ));

        let responses = join_all((0..8).map(|_| complete.clone().send())).await;

        let object = fixture.get(path).await.success();
        assert_eq!(object.text(), content);
        for response in responses {
            let etags = response.success().elements("ETag");
            assert_eq!(etags, [object.header("etag").unwrap()]);
        }
    }
}

#[tokio::test]
async fn an_overtaken_completion_succeeds_without_a_condition_and_the_other_write_wins() {
    let fixture = Fixture::start().await;
    let path = "/bucket/key";
    for (is_deleted, is_conditional) in [(false, false), (true, false), (true, true)] {
        fixture.put(path, "old").await.success();
        let create = fixture.request("POST", path).query("uploads", "");
        let id = create.send().await.success().elements("UploadId").remove(0);
        let request = |method: &str| fixture.request(method, path).query("uploadId", &id);
        let part = request("PUT").query("partNumber", "1").body("last");
        let part = part.send().await.success();
        let etag = part.header("etag").unwrap();
        if is_deleted {
            fixture.request("DELETE", path).send().await.success();
        } else {
            fixture.put(path, "other").await.success();
        }
        let complete = request("POST").body(format!(
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>\
             </CompleteMultipartUpload>"
        ));
        if is_conditional {
            let response = complete.header("if-none-match", "*").send().await;
            assert_eq!(response.elements("Code"), ["ConditionalRequestConflict"]);
        } else {
            let etags = complete.send().await.success().elements("ETag");
            assert!(etags[0].ends_with("-1\""), "{etags:?}");
            assert_eq!(
                request("GET").send().await.elements("Code"),
                ["NoSuchUpload"]
            );
        }
        let object = fixture.get(path).await;
        if is_deleted {
            assert_eq!(object.elements("Code"), ["NoSuchKey"]);
        } else {
            assert_eq!(object.success().text(), "other");
        }
    }
}

#[tokio::test]
async fn a_write_during_a_large_put_wins_and_both_succeed() {
    let fixture = Fixture::start().await;
    let slow = FaultRule::new(FaultAction::Delay(std::time::Duration::from_secs(1)));
    let part = fixture.cluster.fault(
        slow.on(S3Operation::UploadPart)
            .key_prefix("bucket/key")
            .times(1),
    );
    let put = || fixture.put("/bucket/key", vec![7; 9 << 20]);
    let overtake = async {
        fixture.cluster.wait_for_fault(part).await;
        fixture.cluster.put("bucket/key", "other");
    };
    let (overtaken, ()) = tokio::join!(put(), overtake);
    let overtaken = overtaken.success();
    assert_eq!(fixture.cluster.object("bucket/key").unwrap(), "other");
    assert_eq!(
        put().await.success().header("etag"),
        overtaken.header("etag")
    );
    assert_eq!(fixture.cluster.object("bucket/key").unwrap().len(), 9 << 20);
}
