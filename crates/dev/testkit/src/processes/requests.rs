//! Reads the request counters of S3 servers: JSON from the built-in server, and Prometheus metrics
//! from MinIO.
//!
//! Both count per operation since startup, so a measurement takes one snapshot before and one
//! after.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_server::http_client::{HttpTextResponse, http_get};
use serde_json::Value;
use tokio::time::timeout;

/// Timeout for fetching the request counters from an S3 server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The URL path of MinIO's version 3 request metrics. They are always up to date, whereas the
/// version 2 metrics can be ten seconds old.
const MINIO_METRICS: &str = "/minio/metrics/v3/api/requests";

/// The location and format of an S3 server's request counters.
#[derive(Debug, Clone)]
pub(super) enum CounterSource {
    /// The built-in server, with the address that serves `GET /stats`.
    Builtin(String),
    /// MinIO, with its S3 endpoint.
    Minio(String),
}

impl CounterSource {
    /// Returns the current request counts, or `None` if MinIO is too old to provide these metrics.
    pub(super) async fn read(&self) -> Result<Option<S3RequestCounts>> {
        match self {
            Self::Builtin(address) => S3RequestCounts::from_stats(&stats(address).await?).map(Some),
            Self::Minio(endpoint) => match http_get_with_timeout(endpoint, MINIO_METRICS).await? {
                HttpTextResponse { status: 404, .. } => Ok(None),
                HttpTextResponse { status, text } => {
                    ensure!(
                        status == 200,
                        "cannot read MinIO's metrics: {status} {text}"
                    );
                    S3RequestCounts::from_metrics(&text).map(Some)
                }
            },
        }
    }
}

/// Fetches the built-in S3 server's counters from its statistics endpoint at `address`.
pub async fn stats(address: &str) -> Result<Value> {
    let response = http_get_with_timeout(address, "/stats").await?;
    serde_json::from_str(&response.text).context("cannot parse the S3 server's statistics")
}

/// Sends `GET path` to the host and port of `address`, a URL such as `http://127.0.0.1:1/ignored`.
async fn http_get_with_timeout(address: &str, path: &str) -> Result<HttpTextResponse> {
    let address = address.trim_start_matches("http://");
    let address = address.split('/').next().unwrap_or_default();
    let response = timeout(REQUEST_TIMEOUT, http_get(address, path)).await;
    let response = response
        .with_context(|| format!("no response from {address} within {REQUEST_TIMEOUT:?}"))?;
    response.with_context(|| format!("no response from {address}"))
}

/// The number of S3 requests, by operation name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct S3RequestCounts(BTreeMap<String, u64>);

impl S3RequestCounts {
    fn from_stats(counted: &Value) -> Result<Self> {
        let operations = counted["operations"].as_object();
        let operations = operations
            .context("the statistics contain no operations")?
            .iter();
        let counts = operations.filter_map(|(name, one)| {
            let requests = one["requests"].as_u64()?;
            Some((name.clone(), requests))
        });
        Ok(Self(counts.collect()))
    }

    /// Parses Prometheus lines such as
    /// `minio_api_requests_total{name="GetObject",server="…",type="s3"} 2`.
    fn from_metrics(text: &str) -> Result<Self> {
        let mut found = Self::default();
        let lines = text.lines();
        let lines = lines.filter_map(|line| line.strip_prefix("minio_api_requests_total{"));
        for line in lines.filter(|line| line.contains("type=\"s3\"")) {
            let (labels, count) = line.rsplit_once("} ").context("malformed MinIO metric")?;
            let name = labels.split(',').find_map(|label| {
                let name = label.strip_prefix("name=\"")?;
                name.strip_suffix('"')
            });
            let name = name
                .context("a MinIO metric has no operation name")?
                .to_owned();
            *found.0.entry(name).or_default() += count.trim().parse::<u64>()?;
        }
        Ok(found)
    }

    /// Returns the number of requests across all operations.
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// Returns the number of requests for one operation, named as the server names it, such as
    /// `GetObject`.
    pub fn of(&self, operation: &str) -> u64 {
        self.0.get(operation).copied().unwrap_or_default()
    }

    /// Returns the requests that were received after the snapshot `before`.
    pub fn since(&self, before: &Self) -> Self {
        let counts = self.0.iter().map(|(name, count)| {
            let before = before.of(name);
            (name.clone(), count.saturating_sub(before))
        });
        Self(counts.filter(|(_, count)| *count > 0).collect())
    }
}

impl std::iter::Sum for S3RequestCounts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        let mut sum = Self::default();
        for (name, count) in all.flat_map(|one| one.0) {
            *sum.0.entry(name).or_default() += count;
        }
        sum
    }
}

/// Formats the counts like `12 GetObject, 3 PutObject`.
impl fmt::Display for S3RequestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<String> = self
            .0
            .iter()
            .map(|(name, count)| format!("{count} {name}"))
            .collect();
        f.write_str(&counts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_minio_request_counts_by_operation() {
        let text = "# HELP minio_api_requests_total Total number of requests\n\
                    # TYPE minio_api_requests_total counter\n\
                    minio_api_requests_total{name=\"GetObject\",server=\"127.0.0.1:9\",type=\"s3\"} 2\n\
                    minio_api_requests_total{name=\"PutObject\",server=\"127.0.0.1:9\",type=\"s3\"} 1\n\
                    minio_api_requests_total{name=\"Health\",server=\"127.0.0.1:9\",type=\"minio\"} 7\n\
                    minio_api_requests_traffic_sent_bytes{server=\"127.0.0.1:9\",type=\"s3\"} 2\n";
        let counted = S3RequestCounts::from_metrics(text).unwrap();
        assert_eq!(counted.to_string(), "2 GetObject, 1 PutObject");
        assert_eq!(counted.total(), 3);
        let empty = S3RequestCounts::from_metrics("").unwrap();
        assert_eq!(empty, S3RequestCounts::default());
        let malformed = "minio_api_requests_total{name=\"GetObject\",type=\"s3\"} many\n";
        assert!(S3RequestCounts::from_metrics(malformed).is_err());
    }
}
