//! Cold reads and large writes on Azurite and fake-gcs-server, compared with a plain client.
//!
//! The plain client is `object_store`. fake-gcs-server rejects its writes, which use the XML API,
//! so the baseline for writes to GCS is a resumable upload, as Google's libraries send it.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use arustio_testkit::direct_s3;
use arustio_testkit::emulators::{AZURITE_ACCOUNT, AZURITE_KEY, BUCKET, Emulator};
use bytes::Bytes;
use http::Request;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpConnector as _, HttpRequestBody};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, ObjectStore};
use serde_json::json;

use super::RunOptions;
use super::transfer::number;
use crate::catalog::Benchmark;
use crate::fixture::Fixture;
use crate::plain_s3;
use crate::report::{ReportLine, median};

/// The default file size. It is smaller than in the other benchmarks, because the emulators store
/// all objects in memory.
const DEFAULT_SIZE_MIB: u64 = 256;
/// The size of one request of a resumable upload. It equals Arustio's `write.part`, because
/// fake-gcs-server hashes the whole object again after each request.
const RESUMABLE_CHUNK_BYTES: usize = 8 << 20;

#[derive(Debug, Clone, Copy)]
enum Cloud {
    Azure,
    Gcs,
}

impl Cloud {
    fn start_emulator(self) -> Emulator {
        match self {
            Self::Azure => Emulator::azurite(),
            Self::Gcs => Emulator::fake_gcs(),
        }
    }

    /// Returns a plain client that has no connections yet, like a new CLI process.
    fn plain_client(self, endpoint: &str) -> Result<Box<dyn ObjectStore>> {
        Ok(match self {
            Self::Azure => Box::new(
                MicrosoftAzureBuilder::new()
                    .with_account(AZURITE_ACCOUNT)
                    .with_access_key(AZURITE_KEY)
                    .with_container_name(BUCKET)
                    .with_endpoint(endpoint.to_owned())
                    .with_http_connector(direct_s3::connector()?)
                    .build()?,
            ),
            Self::Gcs => Box::new(
                GoogleCloudStorageBuilder::new()
                    .with_bucket_name(BUCKET)
                    .with_base_url(endpoint)
                    .with_skip_signature(true)
                    .with_http_connector(direct_s3::connector()?)
                    .build()?,
            ),
        })
    }

    /// Writes an object with the plain client, and returns the elapsed seconds.
    async fn plain_write(self, endpoint: &str, key: &str, size: u64) -> Result<f64> {
        match self {
            Self::Azure => {
                let store = self.plain_client(endpoint)?;
                Ok(plain_s3::put(&*store, key, size).await?.1)
            }
            Self::Gcs => resumable_upload(endpoint, key, size).await,
        }
    }
}

/// The throughput of Arustio and of the baseline in each round, in bytes per second.
#[derive(Debug, Default)]
struct Rounds(Vec<(f64, f64)>);

impl Rounds {
    fn line(&self, workload: &'static str, uri: &str, size: u64, name: &str) -> Result<ReportLine> {
        let (rates, baselines): (Vec<_>, Vec<_>) = self.0.iter().copied().unzip();
        let ratios: Vec<_> = self.0.iter().map(|(ours, plain)| ours / plain).collect();
        let params = json!({"store": uri, "size": size});
        ReportLine::new(Benchmark::Stores, workload, params, median(&rates)?, "B/s")
            .with_baseline(name, &baselines, &ratios)
    }
}

/// Measures both stores, or nothing if the emulators are not installed.
pub(super) async fn measure(fixture: &Fixture, options: RunOptions) -> Result<Vec<ReportLine>> {
    let mut lines = Vec::new();
    if !Emulator::are_installed() {
        eprintln!("stores: skipped; install the emulators with `cargo xtask setup`");
        return Ok(lines);
    }
    for cloud in [Cloud::Azure, Cloud::Gcs] {
        lines.extend(measure_store(fixture, cloud, options).await?);
    }
    Ok(lines)
}

async fn measure_store(
    fixture: &Fixture,
    cloud: Cloud,
    options: RunOptions,
) -> Result<[ReportLine; 3]> {
    let emulator = cloud.start_emulator();
    let uri = emulator.uri();
    let endpoint = emulator.endpoint();
    let mount_options = emulator.options().into_iter();
    let flags = Vec::from_iter(mount_options.map(|(key, value)| format!("-o{key}={value}")));
    let mut mount = vec!["fs", "mount", "/store", &uri];
    mount.extend(flags.iter().map(String::as_str));
    fixture.cli().run(&mount).await?;

    let size = options.size.unwrap_or(DEFAULT_SIZE_MIB) << 20;
    let size_flag = format!("--size={size}");
    let rate = async |command: &[&str]| number(&fixture.measure(command).await?, "rate");
    let [mut write, mut read, mut fill] = <[Rounds; 3]>::default();
    for round in 0..options.rounds {
        // A new object has a new content id, so each round starts cold.
        let key = format!("cold-{round}");
        let path = format!("/store/{key}");
        let ours = rate(&["bench", "write", &size_flag, "/store"]).await?;
        let seconds = cloud.plain_write(&endpoint, &key, size).await?;
        write.0.push((ours, size as f64 / seconds));

        let (_, seconds) = plain_s3::get(&*cloud.plain_client(&endpoint)?, &key).await?;
        let plain = size as f64 / seconds;
        let ours = rate(&["bench", "read", "--no-cache", &path]).await?;
        read.0.push((ours, plain));
        fill.0.push((rate(&["bench", "read", &path]).await?, plain));
        fixture.cli().run(&["fs", "free", &path]).await?;
        fixture.cli().run(&["fs", "rm", &path]).await?;
    }
    fixture.cli().run(&["fs", "unmount", "/store"]).await?;

    let writer = match cloud {
        Cloud::Azure => "object_store",
        Cloud::Gcs => "resumable upload",
    };
    let write = write.line("write", &uri, size, writer)?;
    let read = read.line("cold read", &uri, size, "object_store")?;
    let fill = fill.line("cold read with fill", &uri, size, "object_store")?;
    // These are the thresholds of the benchmarks `write` and `cold-read`.
    Ok([
        write.with_threshold(0.9, 1.0),
        read.with_threshold(0.9, 1.0),
        fill.with_threshold(0.7, 0.9),
    ])
}

/// Writes `size` bytes with the JSON API's resumable upload, and returns the elapsed seconds.
async fn resumable_upload(endpoint: &str, key: &str, size: u64) -> Result<f64> {
    let client = direct_s3::connector()?.connect(&ClientOptions::new())?;
    let chunk: Bytes = (0..=250).cycle().take(RESUMABLE_CHUNK_BYTES).collect();
    let started = Instant::now();
    let url = format!("{endpoint}/upload/storage/v1/b/{BUCKET}/o?uploadType=resumable&name={key}");
    let request = Request::post(url).body(HttpRequestBody::empty())?;
    let response = client.execute(request).await?;
    let session = response.headers().get("location");
    let session = session.context("the upload has no session URL")?.to_str()?;
    for start in (0..size).step_by(chunk.len()) {
        let end = size.min(start + chunk.len() as u64);
        let range = format!("bytes {start}-{}/{size}", end - 1);
        let body = chunk.slice(..usize::try_from(end - start)?);
        let request = Request::put(session).header("content-range", range);
        let status = client.execute(request.body(body.into())?).await?.status();
        let expected = if end == size { 200 } else { 308 };
        ensure!(status == expected, "a chunk got the status {status}");
    }
    Ok(started.elapsed().as_secs_f64())
}
