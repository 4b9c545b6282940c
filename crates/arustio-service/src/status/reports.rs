//! Sends a server's status to the metadata servers, and holds it there.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::admin::v1::ReportedStatus;
use arustio_proto::failure::Failure;
use arustio_proto::node::v1::node_service_client::NodeServiceClient;
use arustio_proto::node::v1::{ReportStatusRequest, ServerStatus};
use arustio_transport::credentials::Credentials;
use arustio_transport::net;
use arustio_types::{Backoff, ErrorKind, Timestamp};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

use super::StatusSource;
use crate::tasks::Ticker;

/// The delay after the first round in which no server has accepted the report.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The timeout of one report, which also bounds the error of the measured clock offset.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a metadata server retains a report.
const REPORT_TTL: Duration = Duration::from_secs(60);
/// The maximum number of servers whose report is retained. With the next two limits, it keeps the
/// response that lists them below gRPC's limit of 4 MiB.
const MAX_REPORTS: usize = 2_048;
/// The maximum total length of the strings in a report, in bytes.
const MAX_TEXT_BYTES: usize = 1_024;
const MAX_CERTIFICATES: usize = 8;

/// The task that reports this server's status.
#[derive(derive_more::Debug)]
#[debug("StatusReporter {{ .. }}")]
pub struct StatusReporter {
    /// The status to report.
    pub source: Arc<StatusSource>,
    /// How this server authenticates the metadata servers and itself.
    pub credentials: Credentials,
    /// Returns the addresses of the metadata servers. They may repeat, and include this server's.
    pub servers: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The time between reports.
    pub interval: Duration,
}

impl StatusReporter {
    /// Sends reports until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        let backoff = Backoff {
            initial: INITIAL_BACKOFF,
            max: self.interval,
        };
        let ticker = Ticker::every(self.interval).with_backoff(backoff);
        let mut ticker = ticker.starting_now().until(&stop);
        while ticker.tick().await {
            if stop.run_until_cancelled(self.report_to_all()).await == Some(false) {
                ticker.fail();
            }
        }
    }

    /// Reports to all other metadata servers concurrently. Returns whether one has accepted it.
    async fn report_to_all(&self) -> bool {
        let mut servers = (self.servers)();
        servers.retain(|server| *server != self.source.address);
        servers.sort_unstable();
        servers.dedup();
        let mut reports = Vec::new();
        for server in &servers {
            reports.push(self.try_report(server));
        }
        join_all(reports).await.contains(&true)
    }

    async fn try_report(&self, server: &str) -> bool {
        match timeout(REPORT_TIMEOUT, self.report_to(server)).await {
            Ok(Ok(())) => return true,
            Ok(Err(failure)) => tracing::debug!(server, "a status report failed: {failure}"),
            Err(_) => tracing::debug!(server, "a status report timed out"),
        }
        false
    }

    async fn report_to(&self, server: &str) -> Result<(), Failure> {
        let invalid = |_| Failure::new(ErrorKind::InvalidArgument, "the address is malformed");
        let endpoint = Endpoint::from_shared(format!("http://{server}")).map_err(invalid)?;
        let mut service = NodeServiceClient::new(net::channel(&endpoint, &self.credentials));
        let status = Some(self.source.status().await);
        service
            .report_status(ReportStatusRequest { status })
            .await?;
        Ok(())
    }
}

/// The recent reports that this metadata server has received, by the address of their sender.
#[derive(Debug, Default)]
pub struct ReceivedReports(Mutex<HashMap<String, (Instant, ReportedStatus)>>);

impl ReceivedReports {
    /// Stores `status`, which arrived when this server's clock showed `now`. Fails if it is too large,
    /// or if too many other servers have reported.
    pub fn record(&self, status: ServerStatus, now: Timestamp) -> Result<(), Failure> {
        let texts = [&status.address, &status.version].into_iter();
        let texts = (texts.chain(&status.s3_address))
            .chain(status.metadata_disk.iter().map(|disk| &disk.path))
            .chain(status.certificates.iter().map(|it| &it.role));
        let text_bytes: usize = texts.map(String::len).sum();
        if text_bytes > MAX_TEXT_BYTES || status.certificates.len() > MAX_CERTIFICATES {
            let message = "the status report is too large; run the same release on all servers";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        let mut reports = self.0.lock();
        // Only members report a metadata disk, and a block node must not replace such a report.
        if let Some((received, report)) = reports.get(&status.address)
            && received.elapsed() < REPORT_TTL
            && report
                .status
                .as_ref()
                .is_some_and(|it| it.metadata_disk.is_some())
            && status.metadata_disk.is_none()
        {
            return Ok(());
        }
        if !reports.contains_key(&status.address) {
            reports.retain(|_, (received, _)| received.elapsed() < REPORT_TTL);
            if reports.len() >= MAX_REPORTS {
                let message = "this server holds too many status reports; use another server";
                return Err(Failure::new(ErrorKind::Unavailable, message));
            }
        }
        let address = status.address.clone();
        let report = ReportedStatus {
            clock_offset_millis: status.now_millis.saturating_sub(now.millis()),
            status: Some(status),
            age: None,
        };
        reports.insert(address, (Instant::now(), report));
        Ok(())
    }

    /// Returns the reports of the last minute.
    pub fn recent(&self) -> Vec<ReportedStatus> {
        let with_age = |(received, report): &(Instant, ReportedStatus)| {
            (received.elapsed() < REPORT_TTL).then(|| ReportedStatus {
                age: Some(received.elapsed().into()),
                ..report.clone()
            })
        };
        self.0.lock().values().filter_map(with_age).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_block_node_does_not_replace_the_current_report_of_a_member() {
        let reports = ReceivedReports::default();
        let has_disk_after = |metadata_disk| {
            let status = ServerStatus {
                metadata_disk,
                ..ServerStatus::default()
            };
            reports.record(status, Timestamp::default()).unwrap();
            let stored = reports.recent().remove(0).status.unwrap();
            stored.metadata_disk.is_some()
        };
        assert!(has_disk_after(Some(Default::default())) && has_disk_after(None));
        tokio::time::sleep(REPORT_TTL).await;
        assert!(!has_disk_after(None));
    }

    #[tokio::test(start_paused = true)]
    async fn status_reports_are_bounded_in_size_number_and_age() {
        let reports = ReceivedReports::default();
        let record = |address: String| {
            let status = ServerStatus {
                address,
                now_millis: 7_000,
                ..ServerStatus::default()
            };
            reports
                .record(status, Timestamp::from_millis(2_000))
                .is_ok()
        };
        assert!(!record("a".repeat(MAX_TEXT_BYTES + 1)));
        assert!((0..MAX_REPORTS).all(|number| record(number.to_string())));
        assert!(!record("new".to_owned()) && record("0".to_owned()));
        assert_eq!(reports.recent()[0].clock_offset_millis, 5_000);
        tokio::time::sleep(REPORT_TTL).await;
        assert!(reports.recent().is_empty() && record("new".to_owned()));
    }
}
