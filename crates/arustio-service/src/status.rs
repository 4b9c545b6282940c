//! A server's description of itself: its version, clock, disk, memory and certificates.
//!
//! Every server reports its status to all metadata servers, which hold it in memory. One request to
//! any of them therefore returns all statuses, and never waits for a server that is down.

mod reports;
mod validity;

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use arustio_proto::node::v1::{CertificateStatus, DiskStatus, MemoryStatus, ServerStatus};
use arustio_types::{SystemClock, WallClock as _};
use parking_lot::Mutex;
use rustix::fs::statvfs;
use rustls::sign::CertifiedKey;

pub use self::reports::{ReceivedReports, StatusReporter};

/// Collects the status of this server.
#[derive(Debug)]
pub struct StatusSource {
    /// The gRPC address that this server advertises.
    pub address: String,
    /// The address of the S3 port, if other hosts can connect to it.
    pub s3_address: Option<String>,
    /// The directory of a metadata server's Raft log, and `metadata.raft.reserve` in bytes.
    pub metadata_disk: Option<(PathBuf, u64)>,
    /// The memory of a block node.
    pub memory: Option<MemoryStatus>,
    /// The certificates that this server presents.
    pub certificates: CertificateWatch,
    /// Whether `backup.location` is set.
    pub has_backup_location: bool,
}

impl StatusSource {
    /// Returns the current status. A disk that cannot be queried is omitted.
    pub async fn status(&self) -> ServerStatus {
        let disk = self.metadata_disk.clone();
        let disk = tokio::task::spawn_blocking(move || {
            let (path, reserve_bytes) = disk?;
            // The directory does not exist until the log is opened.
            let found = path.ancestors().find_map(|dir| statvfs(dir).ok())?;
            Some(DiskStatus {
                path: path.display().to_string(),
                free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
                reserve_bytes,
            })
        });
        let metadata_disk = disk.await.ok().flatten();
        ServerStatus {
            address: self.address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            now_millis: SystemClock.now().millis(),
            s3_address: self.s3_address.clone(),
            metadata_disk,
            memory: self.memory,
            certificates: self.certificates.statuses(),
            has_backup_location: self.has_backup_location,
        }
    }
}

/// The certificates that a server presents. Clones share the same list.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("CertificateWatch {{ .. }}")]
pub struct CertificateWatch(Arc<Mutex<Vec<WatchedCertificate>>>);

struct WatchedCertificate {
    role: &'static str,
    from_files: bool,
    current: Box<dyn Fn() -> Option<Arc<CertifiedKey>> + Send>,
}

impl CertificateWatch {
    /// Adds the certificate of `role`, which `current` gets from `owner` for as long as that exists.
    /// `from_files` is whether the operator supplies it.
    pub fn add<T: Send + Sync + 'static>(
        &self,
        role: &'static str,
        from_files: bool,
        owner: &Arc<T>,
        current: fn(&T) -> Option<Arc<CertifiedKey>>,
    ) {
        let owner: Weak<T> = Arc::downgrade(owner);
        self.0.lock().push(WatchedCertificate {
            role,
            from_files,
            current: Box::new(move || current(&*owner.upgrade()?)),
        });
    }

    /// Returns each role with the expiry of its certificate, in seconds since the Unix epoch.
    pub(crate) fn expiry_seconds(&self) -> Vec<(&'static str, u64)> {
        let expiry = |watched: &WatchedCertificate| {
            let seconds = u64::try_from(watched.status()?.not_after_millis / 1_000);
            Some((watched.role, seconds.unwrap_or(0)))
        };
        self.0.lock().iter().filter_map(expiry).collect()
    }

    fn statuses(&self) -> Vec<CertificateStatus> {
        let watched = self.0.lock();
        watched
            .iter()
            .filter_map(WatchedCertificate::status)
            .collect()
    }
}

impl WatchedCertificate {
    /// Returns the validity of the certificate in the chain that expires first.
    fn status(&self) -> Option<CertificateStatus> {
        let current = (self.current)()?;
        let periods = current.cert.iter().filter_map(|der| validity::parse(der));
        let (not_before, not_after) = periods.min_by_key(|(_, not_after)| *not_after)?;
        Some(CertificateStatus {
            role: self.role.to_owned(),
            from_files: self.from_files,
            not_before_millis: not_before.millis(),
            not_after_millis: not_after.millis(),
        })
    }
}
