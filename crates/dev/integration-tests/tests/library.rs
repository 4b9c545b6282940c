//! Tests of the client library and its store backends, against servers and stores in this process.

#![forbid(unsafe_code)]
#![expect(
    clippy::panic,
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod client;
mod model;
mod ufs_s3;

/// Advances the clock of the test's runtime, which the servers and stores in this process use. It
/// then runs normally again, because a paused clock would skip every wait for a socket.
async fn skip_time(duration: std::time::Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}
