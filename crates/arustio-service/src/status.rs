//! A server's description of itself for `arustio admin doctor`: its version, clock, disks and
//! certificates.
//!
//! A metadata server returns its status on request. Other servers accept no RPCs, so they report
//! theirs to a metadata server, which holds it in memory. Only diagnostics depend on a status.

mod reports;
mod validity;

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use arustio_proto::node::v1::{CertificateStatus, DiskStatus, ServerStatus};
use arustio_types::{SystemClock, WallClock as _};
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;

pub use self::reports::{ReceivedReports, StatusReporter};

/// Collects the status of this server.
#[derive(derive_more::Debug)]
#[debug("StatusSource {{ .. }}")]
pub struct StatusSource {
    /// The gRPC address that this server advertises.
    pub address: String,
    /// The address of the S3 port, if other hosts can connect to it.
    pub s3_address: Option<String>,
    /// The data directory of a metadata server, and `metadata.raft.reserve` in bytes.
    pub metadata_disk: Option<(PathBuf, u64)>,
    /// Returns the number of cache directories that accept no writes.
    pub cache_directories_off: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The certificates that this server presents.
    pub certificates: CertificateWatch,
    /// The version of RocksDB that stores the metadata, if it has known data-loss bugs.
    pub outdated_rocksdb: Option<String>,
}

impl StatusSource {
    /// Returns the current status. A disk that cannot be queried is omitted.
    pub async fn status(&self) -> ServerStatus {
        let disk = self.metadata_disk.clone();
        let disk = tokio::task::spawn_blocking(move || {
            let (path, reserve_bytes) = disk?;
            let found = rustix::fs::statvfs(&path).ok()?;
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
            cache_directories_off: (self.cache_directories_off)(),
            certificates: self.certificates.statuses(),
            outdated_rocksdb: self.outdated_rocksdb.clone(),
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
