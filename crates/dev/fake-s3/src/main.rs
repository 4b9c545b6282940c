//! An in-memory S3 server for the demo, the benchmarks and manual testing.
//!
//! Prints its endpoints as one line of JSON, then serves requests until it receives SIGINT or
//! SIGTERM. All objects are lost on exit.

#![forbid(unsafe_code)]

use std::io::{self, Write};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::process::ExitCode;
use std::time::Duration;

use arustio_fake_s3::{
    DataSetLayout, FaultAction, FaultRule, ListingDate, Profile, S3Server, SyntheticDataSet,
};
use clap::{Parser, ValueEnum};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// An in-memory S3 server for tests, demos and benchmarks.
#[derive(Parser)]
#[command(name = "fake-s3", version)]
struct Arguments {
    /// Address to listen on; port 0 selects a free port.
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Access key ID that clients must use.
    #[arg(long, env = "FAKE_S3_ACCESS_KEY", default_value = "test")]
    access_key: String,
    /// Secret access key. Prefer the environment variable, because arguments are visible to other
    /// users.
    #[arg(
        long,
        env = "FAKE_S3_SECRET_KEY",
        default_value = "test-secret",
        hide_env_values = true
    )]
    secret_key: String,
    /// Create this bucket at startup; can be repeated.
    #[arg(long = "bucket", value_name = "NAME")]
    buckets: Vec<String>,
    /// Start each bucket with this many objects of 8 KiB under `set/`, which take no memory.
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    synthetic_objects: u32,
    /// Layout of the keys of the synthetic objects.
    #[arg(long, value_enum, default_value = "classes")]
    synthetic_layout: DataSetLayout,
    /// Object store to emulate where S3 implementations differ.
    #[arg(long, value_enum, default_value = "aws")]
    profile: ProfileName,
    /// Serve request statistics on this address: GET /stats, POST /reset.
    #[arg(long, value_name = "ADDRESS")]
    stats_listen: Option<SocketAddr>,
    /// Delay each response by this many milliseconds, to simulate a high-latency store. Concurrent
    /// requests are delayed concurrently.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    delay_ms: u64,
    /// Limit each connection to this many bytes per second in each direction.
    #[arg(long, value_name = "BYTES")]
    connection_bandwidth: Option<NonZeroU64>,
    /// Limit each server-side copy request to this many bytes per second.
    #[arg(long, value_name = "BYTES")]
    copy_rate: Option<NonZeroU64>,
}

#[derive(Clone, Copy, ValueEnum)]
enum ProfileName {
    /// Amazon S3: enforces all preconditions.
    Aws,
    /// MinIO: ignores preconditions on DELETE and on the destination of a copy.
    Minio,
    /// MinIO with SSE-KMS.
    MinioKms,
    /// Ceph RGW.
    Ceph,
    /// SeaweedFS.
    Seaweedfs,
    /// Backblaze B2.
    B2,
    /// Cloudflare R2.
    R2,
    /// Alibaba OSS.
    Oss,
    /// Google Cloud Storage through its S3-compatible API.
    Gcs,
}

impl From<ProfileName> for Profile {
    fn from(name: ProfileName) -> Self {
        match name {
            ProfileName::Aws => Self::Aws,
            ProfileName::Minio => Self::Minio,
            ProfileName::MinioKms => Self::MinioKms,
            ProfileName::Ceph => Self::Ceph,
            ProfileName::Seaweedfs => Self::SeaweedFs,
            ProfileName::B2 => Self::B2,
            ProfileName::R2 => Self::R2,
            ProfileName::Oss => Self::Oss,
            ProfileName::Gcs => Self::Gcs,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If writing to stderr fails, there is nowhere left to report it.
            let _ = writeln!(io::stderr(), "fake-s3: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> Result<(), Box<dyn std::error::Error>> {
    // Install the handlers before printing the endpoints, so that a signal sent right afterward is
    // not lost.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let server = start(arguments).await?;
    print_endpoints(&server)?;
    wait_for_signal(&mut interrupt, &mut terminate).await;
    server.stop().await;
    Ok(())
}

async fn start(arguments: Arguments) -> Result<S3Server, arustio_fake_s3::StartError> {
    let mut builder = S3Server::builder()
        .profile(arguments.profile.into())
        .credentials(arguments.access_key, arguments.secret_key)
        .listen(arguments.listen);
    for bucket in &arguments.buckets {
        builder = builder.bucket(bucket);
    }
    if let Some(address) = arguments.stats_listen {
        builder = builder.stats_listen(address);
    }
    if let Some(bytes_per_second) = arguments.connection_bandwidth {
        builder = builder.connection_bandwidth(bytes_per_second);
    }
    let server = builder.start().await?;
    let data_set = SyntheticDataSet {
        layout: arguments.synthetic_layout,
        objects: arguments.synthetic_objects,
        object_bytes: 8 << 10,
    };
    for bucket in &arguments.buckets {
        server.backdoor().put_synthetic(bucket, data_set);
    }
    server.faults().set_listing_date(ListingDate::Current);
    server.copy_rate().set(arguments.copy_rate);
    if arguments.delay_ms > 0 {
        let delay = Duration::from_millis(arguments.delay_ms);
        let rule = FaultRule::new(FaultAction::Delay(delay));
        server.faults().add(rule);
    }
    Ok(server)
}

fn print_endpoints(server: &S3Server) -> io::Result<()> {
    let mut line = serde_json::json!({ "endpoint": server.endpoint() });
    if let Some(stats) = server.stats_endpoint() {
        line["stats"] = stats.into();
    }
    let mut out = io::stdout().lock();
    writeln!(out, "{line}")?;
    out.flush()
}

async fn wait_for_signal(interrupt: &mut Signal, terminate: &mut Signal) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}
