//! A producer writes objects directly to the bucket, and a consumer finds them through a mount.

use std::collections::BTreeSet;
use std::time::Duration;

use super::dataset::Dataset;
use super::deployment::Deployment;
use super::journal::{AcknowledgedWrite, ExternalWrite, Journal, Outcome, Workload};
use super::store::sha256;

const DIR: &str = "lake/incoming";
const OBJECT_BYTES: usize = 64 << 10;
const WRITE_INTERVAL: Duration = Duration::from_secs(4);
const LIST_INTERVAL: Duration = Duration::from_secs(2);

/// Creates the directory that the consumer lists.
pub(super) async fn prepare(deployment: &Deployment) -> anyhow::Result<()> {
    deployment.admin(&format!("fs mkdir /{DIR}")).await?;
    Ok(())
}

pub(super) async fn run(deployment: &Deployment, dataset: &Dataset, journal: &Journal) {
    let produce = async {
        while journal.pause(WRITE_INTERVAL).await {
            if deployment.store.is_down() {
                continue;
            }
            let index = journal.records().external_writes.len();
            let content = dataset.random_bytes(index, OBJECT_BYTES);
            let key = format!("{DIR}/{}", name(index));
            deployment.store.put(&key, content);
            // Arustio must not change or delete the object.
            let sha256 = sha256(content);
            let mut records = journal.records();
            records.acknowledged.push(AcknowledgedWrite { key, sha256 });
            records.external_writes.push(ExternalWrite {
                written: journal.now(),
                last_missed: None,
                was_read: false,
            });
        }
    };
    let consume = async {
        while journal.pause(LIST_INTERVAL).await {
            for index in find_unread_objects(deployment, journal).await {
                let key = format!("{DIR}/{}", name(index));
                let start = journal.now();
                let content = deployment.analytics.read(&key).await;
                let expected = dataset.random_bytes(index, OBJECT_BYTES);
                let outcome = Outcome::of_read(&key, content, expected);
                let was_read = matches!(outcome, Outcome::Verified(_));
                journal.records().external_writes[index].was_read = was_read;
                journal.operation(Workload::IncomingRead, start, outcome);
            }
        }
    };
    tokio::join!(produce, consume);
}

/// Lists the directory, records which objects are missing, and returns those that are new.
async fn find_unread_objects(deployment: &Deployment, journal: &Journal) -> Vec<usize> {
    let start = journal.now();
    let names: BTreeSet<_> = match deployment.analytics.list(DIR).await {
        Ok(names) => names.into_iter().collect(),
        Err(error) => {
            let outcome = Outcome::Failed(format!("the listing of {DIR}: {error:#}"));
            journal.operation(Workload::IncomingRead, start, outcome);
            return Vec::new();
        }
    };
    let listing = journal.since(start);
    let mut unread = Vec::new();
    for (index, write) in journal.records().external_writes.iter_mut().enumerate() {
        if !names.contains(&name(index)) {
            write.last_missed = Some(listing);
        } else if !write.was_read {
            unread.push(index);
        }
    }
    unread
}

fn name(index: usize) -> String {
    format!("{index:05}")
}
