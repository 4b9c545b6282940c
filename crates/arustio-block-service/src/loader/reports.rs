//! Queues what the loader's store requests have shown about files, until a heartbeat takes it to
//! the leader. A report that is lost costs one `HEAD` later.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_proto::loader::{LoaderJob, report_bytes};
use arustio_proto::node::v1::RegularFile;
use tokio::sync::watch;
use tokio::time::timeout;

/// The memory limit of the queue, which is enough for about 50,000 files.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// The size from which a batch is full. It keeps a heartbeat within the limits of a request.
const BATCH_BYTES: usize = 128 << 10;
/// How long a batch that is not full collects more files, because each one syncs the Raft log.
const BATCH_DELAY: Duration = Duration::from_millis(500);

/// The files that have not been reported yet.
#[derive(Default)]
pub(crate) struct FileReports(watch::Sender<Queue>);

#[derive(Default)]
struct Queue {
    /// Sorted by path, because the leader needs one command for each directory in a batch.
    files: BTreeMap<String, RegularFile>,
    bytes: usize,
}

impl FileReports {
    /// Queues `file`, unless the queue is full.
    pub(super) fn push(&self, file: RegularFile) {
        self.0.send_if_modified(|queue| {
            if queue.bytes >= MAX_QUEUED_BYTES {
                return false;
            }
            queue.bytes += report_bytes(&file);
            let replaced = queue.files.insert(file.path.clone(), file);
            queue.bytes -= replaced.as_ref().map_or(0, report_bytes);
            queue.files.len() == 1 || queue.bytes >= BATCH_BYTES
        });
    }

    /// Waits until a batch should be sent. Cancel safe.
    pub(crate) async fn batch_due(&self) {
        let mut queue = self.0.subscribe();
        // The channel cannot close, because `self` has its sender.
        let _ = queue.wait_for(|queue| queue.bytes > 0).await;
        let _ = timeout(
            BATCH_DELAY,
            queue.wait_for(|queue| queue.bytes >= BATCH_BYTES),
        )
        .await;
    }

    /// Removes and returns the files for one heartbeat.
    pub(crate) fn take_batch(&self) -> Vec<RegularFile> {
        let mut batch = Vec::new();
        self.0.send_modify(|queue| {
            let remaining_bytes = queue.bytes.saturating_sub(BATCH_BYTES);
            while queue.bytes > remaining_bytes
                && let Some((_, file)) = queue.files.pop_first()
            {
                queue.bytes -= report_bytes(&file);
                batch.push(file);
            }
        });
        batch
    }
}

/// Returns the report for `job` without its headers, or `None` if the namespace needs none or the
/// job's client can update it.
pub(super) fn report_for(job: &LoaderJob) -> Option<RegularFile> {
    let is_reader = job.request.for_reader || job.request.waits_for_store;
    let order = job
        .order
        .as_ref()
        .filter(|it| it.needs_report && is_reader)?;
    Some(RegularFile {
        path: order.file.as_ref()?.path.clone(),
        content: Some(job.key.content.get().into()),
        headers: None,
    })
}

#[cfg(test)]
mod tests {
    use arustio_proto::codec::RpcMessage as _;
    use arustio_proto::meta::v1::ObjectHeaders;
    use arustio_proto::node::v1::HeartbeatRequest;

    use super::*;

    #[test]
    fn each_file_is_reported_once_in_heartbeats_that_the_leader_accepts() {
        for (count, metadata_entries) in [(2000, 0), (100, 256)] {
            let reports = FileReports::default();
            let headers = ObjectHeaders {
                metadata: (0..metadata_entries)
                    .map(|it| (format!("{it}"), String::new()))
                    .collect(),
                ..ObjectHeaders::default()
            };
            for number in (0..count).chain(0..10) {
                reports.push(RegularFile {
                    path: format!("/{number}"),
                    content: None,
                    headers: Some(headers.clone()),
                });
            }
            let mut reported = 0;
            while reports.0.borrow().bytes > 0 {
                let heartbeat = HeartbeatRequest {
                    regular_files: reports.take_batch(),
                    ..HeartbeatRequest::default()
                };
                reported += HeartbeatRequest::from_wire(heartbeat.to_wire())
                    .unwrap()
                    .regular_files
                    .len();
            }
            assert_eq!(reported, count);
        }
    }
}
