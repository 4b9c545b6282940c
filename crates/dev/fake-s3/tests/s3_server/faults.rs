//! Tests that each injected fault looks to the client like the corresponding failure of a real
//! store.

use std::time::Duration;

use arustio_fake_s3::{FaultAction, FaultRule, Profile, RuleId, S3Operation, S3Server};
use tokio::time::{Instant, timeout};

use crate::start;

#[tokio::test]
async fn error_status_faults_respond_without_executing_the_request() {
    let (server, client) = start(Profile::Aws).await;
    let cases = [
        (FaultAction::SlowDown, 503, "SlowDown"),
        (FaultAction::InternalError, 500, "InternalError"),
        (FaultAction::TooManyRequests, 429, "TooManyRequests"),
        (FaultAction::Deny, 403, "AccessDenied"),
    ];
    for (action, status, code) in cases {
        let rule = FaultRule::new(action).on(S3Operation::PutObject).times(1);
        let id = server.faults().add(rule);
        // The body is large enough that the connection would break if the server did not read it.
        let response = client.put("x", vec![0; 8 << 20]).await;
        assert_eq!(response.error(), (status, code.to_owned()));
        assert!(server.backdoor().get("data", "x").is_none());
        assert_eq!(server.faults().hits(id), 1);
    }
    assert_eq!(client.put("x", "x").await.status, 200);
    let puts = server.stats().snapshot().of(S3Operation::PutObject);
    assert_eq!(
        (puts.requests, puts.faults, puts.ok, puts.server_errors),
        (5, 4, 1, 2)
    );
    server.stop().await;
}

#[tokio::test]
async fn fault_affects_only_the_matching_request() {
    let (server, client) = start(Profile::Aws).await;
    server.backdoor().put("data", "a/x", "x");
    server.backdoor().put("data", "b/x", "x");
    let rule = FaultRule::new(FaultAction::SlowDown).on(S3Operation::GetObject);
    server
        .faults()
        .add(rule.bucket("data").key_glob("a/*").nth(2));
    let mut statuses = Vec::new();
    for key in ["a/x", "b/x", "b/x", "a/x", "a/x"] {
        statuses.push(client.get(key).await.status.as_u16());
    }
    assert_eq!(statuses, [200, 200, 200, 503, 200]);
    server.stop().await;
}

#[tokio::test]
async fn connection_can_be_reset_before_or_after_executing_the_request() {
    let (server, client) = start(Profile::Aws).await;
    server
        .faults()
        .add(FaultRule::new(FaultAction::Reset).times(1));
    client
        .call("PUT", "/data/x")
        .body("x")
        .try_send()
        .await
        .unwrap_err();
    assert!(server.backdoor().get("data", "x").is_none());

    server
        .faults()
        .add(FaultRule::new(FaultAction::ApplyThenReset).times(1));
    client
        .call("PUT", "/data/x")
        .body("x")
        .try_send()
        .await
        .unwrap_err();
    assert_eq!(server.backdoor().get("data", "x").unwrap(), "x");
    assert_eq!(
        server.stats().snapshot().of(S3Operation::PutObject).dropped,
        2
    );
    assert_eq!(client.get("x").await.text(), "x");
    server.stop().await;
}

#[tokio::test]
async fn reset_fault_sends_a_tcp_reset_instead_of_a_clean_close() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (server, client) = start(Profile::Aws).await;
    server.faults().add(FaultRule::new(FaultAction::Reset));
    let request = client.call("GET", "/data/x").as_text();
    let mut stream = tokio::net::TcpStream::connect(server.address())
        .await
        .unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let error = stream.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    server.stop().await;
}

#[tokio::test]
async fn faults_can_truncate_the_body_or_send_a_wrong_length() {
    let (server, client) = start(Profile::Aws).await;
    let content: Vec<u8> = (0..4_000_000_u32).map(|i| (i % 253) as u8).collect();
    server.backdoor().put("data", "x", content.clone());

    server
        .faults()
        .add(FaultRule::new(FaultAction::TruncateBody).times(1));
    let half = client.get("x").await;
    assert_eq!(
        (half.status.as_u16(), half.header("content-length")),
        (200, "4000000")
    );
    assert_eq!(half.body.unwrap_err(), content[..2_000_000]);

    server
        .faults()
        .add(FaultRule::new(FaultAction::WrongLength).times(1));
    let call = client.call("GET", "/data/x").header("range", "bytes=0-99");
    let short = call.send().await;
    assert_eq!(short.header("content-range"), "bytes 0-99/4000000");
    assert_eq!(short.header("content-length"), "99");
    assert_eq!(short.body.unwrap(), content[..99]);

    assert_eq!(client.get("x").await.body.unwrap(), content);
    server.stop().await;
}

/// Timeout for waits in these tests. Only a hang takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `rule` has affected at least one request.
async fn wait_for_hit(server: &S3Server, rule: RuleId) {
    while server.faults().hits(rule) == 0 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn delay_fault_delays_the_response() {
    let (server, client) = start(Profile::Aws).await;
    let wait = Duration::from_millis(80);
    server
        .faults()
        .add(FaultRule::new(FaultAction::Delay(wait)).times(1));
    let started = Instant::now();
    assert_eq!(client.put("x", "x").await.status, 200);
    assert!(started.elapsed() >= wait);
    server.stop().await;
}

#[tokio::test]
async fn delayed_request_is_executed_after_the_client_disconnects() {
    let (server, client) = start(Profile::Aws).await;
    let late = FaultAction::DelayApply(Duration::from_secs(3));
    let late = FaultRule::new(late).on(S3Operation::PutObject).times(1);
    let rule = server.faults().add(late);
    tokio::select! {
        _ = client.put("x", "late") => panic!("the server responded without the delay"),
        () = wait_for_hit(&server, rule) => {}
    }
    assert!(server.backdoor().get("data", "x").is_none());
    let arrived = async {
        while server.backdoor().get("data", "x").is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, arrived).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn hang_lasts_until_the_client_disconnects_or_the_server_stops() {
    let (server, client) = start(Profile::Aws).await;
    let rule = server.faults().add(FaultRule::new(FaultAction::Hang));
    tokio::select! {
        _ = client.get("x") => panic!("the server responded instead of hanging"),
        () = wait_for_hit(&server, rule) => {}
    }
    let noticed = async {
        while server.stats().snapshot().of(S3Operation::GetObject).dropped == 0 {
            tokio::task::yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT, noticed).await.unwrap();
    let waiting = tokio::spawn({
        let client = client.clone();
        async move {
            client
                .call("GET", "/data/x")
                .try_send()
                .await
                .map(|response| response.status)
        }
    });
    while server.stats().snapshot().requests(S3Operation::GetObject) < 2 {
        tokio::task::yield_now().await;
    }
    timeout(TEST_TIMEOUT, server.stop()).await.unwrap();
    waiting.await.unwrap().unwrap_err();
}

#[tokio::test]
async fn probabilistic_faults_are_deterministic_for_a_seed() {
    let seed = 7;
    println!("seed {seed}");
    let mut runs = Vec::new();
    for _ in 0..2 {
        let (server, client) = start(Profile::Aws).await;
        server.backdoor().put("data", "x", "x");
        let rule = FaultRule::new(FaultAction::SlowDown).probability(0.4, seed);
        server.faults().add(rule);
        let mut statuses = Vec::new();
        for _ in 0..40 {
            statuses.push(client.get("x").await.status.as_u16());
        }
        runs.push(statuses);
        server.stop().await;
    }
    assert_eq!(runs[0], runs[1]);
    assert!(runs[0].contains(&503) && runs[0].contains(&200));
}
