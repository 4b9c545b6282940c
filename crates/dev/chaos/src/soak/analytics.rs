//! DuckDB writes and queries Parquet files through the S3 endpoint, over TLS.
//!
//! Every statement runs in a new process without retries, so DuckDB neither caches data nor hides a
//! failure. A query checks an aggregate over its ranged reads, and the digest of the whole file.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;

use super::deployment::{ANALYSTS, Deployment, Login, output};
use super::journal::{AcknowledgedWrite, Journal, Outcome, Workload};
use super::store::sha256;

/// The rows in a partition of about 1 MiB.
const ROWS: u64 = 100_000;
/// The column `value` is `id * MULTIPLIER % MODULUS`, which does not compress.
const MULTIPLIER: u64 = 2_654_435_761;
const MODULUS: u64 = 4_294_967_291;
const EVENTS_DIR: &str = "/lake/events";
const INITIAL_PARTITIONS: u64 = 4;
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
const WRITE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Tables {
    /// The pinned table.
    dimension: Vec<Partition>,
    /// The table that grows during the run.
    events: Mutex<Vec<Partition>>,
}

/// A directory with one Parquet file.
#[derive(Clone)]
struct Partition {
    dir: String,
    ids: Range<u64>,
    file: AcknowledgedWrite,
    size: u64,
}

impl Tables {
    pub(super) async fn create(deployment: &Deployment) -> Result<Self> {
        let mut dimension = Vec::new();
        let mut events = Vec::new();
        for number in 0..INITIAL_PARTITIONS {
            dimension.push(Partition::write(deployment, ANALYSTS.pinned, number).await?);
            let number = INITIAL_PARTITIONS + number;
            events.push(Partition::write(deployment, EVENTS_DIR, number).await?);
        }
        Ok(Self {
            dimension,
            events: Mutex::new(events),
        })
    }

    /// Queries both tables and extends one, until the end of the run.
    pub(super) async fn run(&self, deployment: &Deployment, journal: &Journal) {
        for partition in self.dimension.iter().chain(&*self.events.lock()) {
            journal.records().acknowledged.push(partition.file.clone());
        }
        tokio::join!(
            self.append_repeatedly(deployment, journal),
            query_repeatedly(deployment, journal, Workload::Query, || {
                self.events.lock().choose(&mut rand::rng()).cloned()
            }),
            query_repeatedly(deployment, journal, Workload::PinnedQuery, || {
                self.dimension.choose(&mut rand::rng()).cloned()
            }),
        );
    }

    async fn append_repeatedly(&self, deployment: &Deployment, journal: &Journal) {
        for number in 2 * INITIAL_PARTITIONS.. {
            if !journal.pause(WRITE_INTERVAL).await {
                return;
            }
            let start = journal.now();
            let outcome = match Partition::write(deployment, EVENTS_DIR, number).await {
                Ok(partition) => {
                    journal.records().acknowledged.push(partition.file.clone());
                    self.events.lock().push(partition.clone());
                    Outcome::Verified(partition.size)
                }
                Err(error) => Outcome::Failed(format!("partition {number}: {error:#}")),
            };
            journal.operation(Workload::TableWrite, start, outcome);
        }
    }
}

impl Partition {
    /// Writes partition `number` of the table in the namespace directory `table`.
    async fn write(deployment: &Deployment, table: &str, number: u64) -> Result<Self> {
        let dir = format!("{}/{number:04}", table.trim_start_matches('/'));
        let key = format!("{dir}/data.parquet");
        let ids = number * ROWS..(number + 1) * ROWS;
        let copy = format!(
            "COPY (SELECT id, id * {MULTIPLIER} % {MODULUS} AS value FROM range({}, {}) t(id)) TO",
            ids.start, ids.end
        );
        // With one thread, DuckDB writes the same bytes to both files.
        let local = deployment.disk.join("partition.parquet");
        let statements = format!("{copy} '{}'; {copy} 's3://{key}'", local.display());
        duckdb(deployment, &deployment.login(ANALYSTS), &statements).await?;
        let content = fs::read(local)?;
        Ok(Self {
            dir,
            ids,
            file: AcknowledgedWrite {
                key,
                sha256: sha256(&content),
            },
            size: content.len() as u64,
        })
    }

    async fn query(&self, deployment: &Deployment) -> Outcome {
        let dir = &self.dir;
        let statements = format!(
            "SELECT count(*), sum(id), sum(value) FROM 's3://{dir}/*.parquet'; \
             SELECT sha256(content) FROM read_blob('s3://{}')",
            self.file.key
        );
        let ids: u64 = self.ids.clone().sum();
        let values: u64 = self.ids.clone().map(|id| id * MULTIPLIER % MODULUS).sum();
        let expected = format!("{ROWS},{ids},{values}\n{}\n", self.file.sha256);
        match duckdb(deployment, &deployment.login(ANALYSTS), &statements).await {
            // Each of the two statements reads the whole file.
            Ok(result) if result == expected => Outcome::Verified(2 * self.size),
            Ok(result) => Outcome::WrongData(format!("{dir}: got {result}, not {expected}")),
            Err(error) => Outcome::Failed(format!("{dir}: {error:#}")),
        }
    }
}

/// Runs SQL statements with the S3 key of `login`, and returns their results as CSV.
pub(super) async fn duckdb(
    deployment: &Deployment,
    login: &Login,
    statements: &str,
) -> Result<String> {
    let field = |name: &'static str| login.s3_key[name].as_str().context(name);
    let endpoint = deployment.s3_endpoint.read().await;
    let settings = format!(
        "LOAD httpfs; SET threads = 1; SET http_retries = 0; SET ca_cert_file = '{}'; \
         SET enable_external_file_cache = false; SET s3_url_style = 'path'; \
         SET s3_endpoint = '{endpoint}:7414'; SET s3_region = 'us-east-1'; \
         SET s3_access_key_id = '{}'; SET s3_secret_access_key = '{}'",
        field("ca_bundle")?,
        field("access_key_id")?,
        field("secret_access_key")?,
    );
    let mut command = deployment.analytics.host.enter()?;
    // The httpfs extension from conda-forge has no signature.
    command
        .arg(deployment.tools.join("duckdb"))
        .arg("-unsigned");
    command.args([
        "-bail",
        "-csv",
        "-noheader",
        "-c",
        &settings,
        "-c",
        statements,
    ]);
    Ok(String::from_utf8(output(&mut command).await?)?)
}

async fn query_repeatedly(
    deployment: &Deployment,
    journal: &Journal,
    workload: Workload,
    choose: impl Fn() -> Option<Partition>,
) {
    while journal.pause(QUERY_INTERVAL).await
        && let Some(partition) = choose()
    {
        let start = journal.now();
        journal.operation(workload, start, partition.query(deployment).await);
    }
}
