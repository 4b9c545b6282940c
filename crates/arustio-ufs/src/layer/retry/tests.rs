//! Tests the retry policy on a paused clock.

use std::future::ready;

use arustio_types::UfsKey;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn config() -> StoreRetryConfig {
    StoreRetryConfig {
        timeout: TIMEOUT,
        first_contact_timeout: Duration::from_secs(5),
        ..StoreRetryConfig::default()
    }
}

fn mounted(config: StoreRetryConfig) -> Arc<RetryPolicy> {
    Arc::new(RetryPolicy::new(config, true, 1, None))
}

fn at() -> KeyLocation {
    KeyLocation::new(&"mem://x".into(), &UfsKey::new("k"))
}

fn busy() -> UfsError {
    let detail = String::new();
    UfsError::Busy {
        at: at(),
        is_throttled: true,
        detail,
    }
}

/// Fails every attempt with `error`. Returns the seconds that this took, and the final error.
async fn exhaust(state: RetryState, error: UfsError) -> (u64, UfsError) {
    let start = Instant::now();
    let result = state.run(|| ready(Err::<(), _>(error.clone()))).await;
    (start.elapsed().as_secs(), result.unwrap_err())
}

#[tokio::test(start_paused = true)]
async fn throttling_is_retried_for_the_timeout_with_backoff_and_one_notice() {
    let (sender, notices) = std::sync::mpsc::sync_channel(100);
    let policy = mounted(StoreRetryConfig {
        notice: Some(Arc::new(move |line: &str| {
            sender.send(line.to_owned()).unwrap()
        })),
        ..config()
    });
    let (seconds, error) = exhaust(policy.begin_read(), busy()).await;
    assert_eq!(seconds, 60);
    assert!(error.retries_timed_out());
    assert!(
        matches!(
            error,
            UfsError::Exhausted {
                attempts: 38..55,
                ..
            }
        ),
        "{error}"
    );
    assert_eq!(notices.try_iter().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_waited_for_unless_it_exceeds_the_timeout() {
    let policy = mounted(config());
    for (requested, waited) in [(25, 50), (200, 0)] {
        let error = UfsError::RateLimited {
            at: at(),
            retry_after: Duration::from_secs(requested),
            detail: String::new(),
        };
        assert_eq!(exhaust(policy.begin_read(), error).await.0, waited);
    }
}

#[tokio::test(start_paused = true)]
async fn steps_of_an_operation_share_the_timeout_until_one_succeeds() {
    let policy = mounted(config());
    let steps = async {
        assert_eq!(exhaust(policy.begin_read(), busy()).await.0, 60);
        assert_eq!(exhaust(policy.begin_read(), busy()).await.0, 0);
        policy.record_success();
        assert_eq!(exhaust(policy.begin_read(), busy()).await.0, 60);
    };
    share_retry_timeout(steps).await;
}

#[tokio::test(start_paused = true)]
async fn a_mutation_stops_in_time_for_its_deadline_and_stays_in_doubt() {
    let mut state = mounted(config()).begin(Duration::from_secs(20));
    let lost = UfsError::Unavailable {
        at: at(),
        cause: String::new(),
        in_doubt: true,
    };
    state.wait_for_retry(lost).await.unwrap();
    let (seconds, error) = exhaust(state, busy()).await;
    assert!((7..10).contains(&seconds), "{seconds}");
    assert!(error.in_doubt() && !error.retries_timed_out());
}

#[tokio::test(start_paused = true)]
async fn the_time_that_a_part_spent_in_transfer_does_not_count() {
    let state = mounted(config()).begin(60 * TIMEOUT);
    sleep(5 * TIMEOUT).await;
    assert_eq!(exhaust(state, busy()).await.0, 60);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_has_never_responded_fails_early() {
    let error = UfsError::Unreachable {
        at: at(),
        endpoint: String::new(),
        what: String::new(),
    };
    let policy = mounted(config());
    let new = Arc::new(RetryPolicy::new(config(), false, 1, None));
    assert_eq!(exhaust(new.begin_read(), error.clone()).await.0, 0);
    assert_eq!(exhaust(new.begin_read(), busy()).await.0, 60);
    assert_eq!(exhaust(policy.begin_read(), error.clone()).await.0, 5);
    policy.record_success();
    assert_eq!(exhaust(policy.begin_read(), error).await.0, 60);
}

#[tokio::test(start_paused = true)]
async fn a_canceled_operation_does_not_wait_for_the_store() {
    let policy = mounted(StoreRetryConfig {
        is_canceled: Some(|| true),
        ..config()
    });
    assert_eq!(exhaust(policy.begin_read(), busy()).await.0, 0);
}

#[tokio::test(start_paused = true)]
async fn a_queued_read_is_abandoned_only_if_other_requests_fail() {
    let policy = mounted(config());
    let mut queued = policy.begin_read();
    let without_failures = tokio::time::timeout(10 * TIMEOUT, queued.stalled(at));
    without_failures.await.unwrap_err();
    let start = Instant::now();
    let (error, _) = tokio::join!(queued.stalled(at), exhaust(policy.begin_read(), busy()));
    let error = queued.wait_for_retry(error).await.unwrap_err();
    assert!(error.retries_timed_out());
    assert_eq!(start.elapsed().as_secs(), 62);
}

#[tokio::test(start_paused = true)]
async fn the_final_error_counts_the_attempts_under_all_deadlines() {
    let policy = mounted(config());
    let sent = Cell::new(0);
    let request = || {
        sent.set(sent.get() + 1);
        ready(Err::<(), _>(busy()))
    };
    let operation = async {
        loop {
            let error = policy.begin(TIMEOUT / 3).run(request).await.unwrap_err();
            if error.retries_timed_out() {
                return error.to_string();
            }
        }
    };
    let message = share_retry_timeout(operation).await;
    assert!(
        message.contains(&format!("({} attempts in 60.", sent.get())),
        "{message}"
    );
}
