//! Tests of the S3 test server, over real HTTP with real signatures. They use a raw client that
//! sends exactly the request a test specifies, and the `object_store` crate as an independent
//! client.

#![forbid(unsafe_code)]
#![expect(
    clippy::unwrap_used,
    reason = "test helpers may panic, but clippy only exempts the test functions themselves"
)]

mod binary;
mod client;
mod conditions;
mod faults;
mod hostile_keys;
mod multipart;
mod object_store_client;
mod objects;
mod vendors;

use arustio_fake_s3::{Profile, S3Server};

use crate::client::Client;

/// Starts a server with the bucket `data`, and returns it with a client that has valid credentials.
async fn start(profile: Profile) -> (S3Server, Client) {
    let server = S3Server::builder()
        .profile(profile)
        .credentials("key", "secret")
        .bucket("data")
        .min_part_bytes(4)
        .start()
        .await
        .unwrap();
    let client = Client::new(&server.endpoint(), "key", "secret");
    (server, client)
}
