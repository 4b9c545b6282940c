//! Measures the traffic, and the memory and descriptors of every server and mount.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use arustio_chaos::host::number_after;
use tokio::time::timeout;

use super::deployment::Deployment;
use super::journal::{Criterion, Journal, Outcome, ProcessSample, Sample};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn run(deployment: &Deployment, journal: &Journal) {
    let mut counted_operations = 0;
    let mut verified_read_bytes = 0;
    let mut written_bytes = 0;
    while journal.pause(SAMPLE_INTERVAL).await {
        // Without a leader, the sample lacks only the cluster's own statistics.
        let report = timeout(SAMPLE_INTERVAL, deployment.report()).await;
        let report = report.ok().and_then(Result::ok).unwrap_or_default();
        let reported = |name: &str| report[name].as_u64();
        for operation in &journal.records().operations[counted_operations..] {
            counted_operations += 1;
            match operation.outcome {
                Outcome::Verified(bytes) if operation.workload.is_write() => written_bytes += bytes,
                Outcome::Verified(bytes) => verified_read_bytes += bytes,
                Outcome::Failed(_) | Outcome::WrongData(_) => {}
            }
        }
        let mut processes = Vec::new();
        deployment.process_ids.lock().retain(|name, id| {
            let measured = measure(name, *id).map(|process| processes.push(process));
            let is_running = measured.is_ok();
            let measured = measured.map_err(|error| error.context("it has exited"));
            journal.check(Criterion::Processes, name, measured);
            is_running
        });
        journal.sample(Sample {
            time: journal.now(),
            verified_read_bytes,
            written_bytes,
            reported_read_bytes: reported("read_bytes"),
            reported_hit_bytes: reported("read_bytes_from_cache"),
            store_read_bytes: deployment.store.sent_bytes(),
            store_cost: deployment.store.cost(),
            processes,
        });
    }
}

/// Measures a process. Its memory excludes mapped files, which the kernel can evict. It is the
/// proportional set size, because the resident size counts a block twice if both a node and the S3
/// endpoint in its process have mapped it.
fn measure(name: &str, id: u32) -> Result<ProcessSample> {
    let sizes = fs::read_to_string(format!("/proc/{id}/smaps_rollup"))?;
    let kib = number_after(&sizes, "Pss_Anon:", 0)? + number_after(&sizes, "Pss_Shmem:", 0)?;
    let descriptors: Vec<_> = fs::read_dir(format!("/proc/{id}/fd"))?.flatten().collect();
    let targets = descriptors.iter().flat_map(|it| fs::read_link(it.path()));
    let memfds = targets.filter(|it| it.to_string_lossy().starts_with("/memfd:"));
    Ok(ProcessSample {
        name: name.to_owned(),
        id,
        memory_bytes: kib << 10,
        descriptors: descriptors.len() as u64,
        memfds: memfds.count() as u64,
    })
}
