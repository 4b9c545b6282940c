//! Measures a store's capabilities before it is mounted. See `docs/design/stores.md`.
//!
//! Default retention and permissions are checked first, so that the probe writes no object that it
//! knows it cannot delete. Its objects are named `.arustio-probe-...`. It removes them unless the
//! store becomes unreachable or its future is dropped.

mod checksums;
pub(crate) mod conditions;
mod listing;
mod permissions;
mod same_store;
pub(crate) mod scratch;
#[cfg(feature = "s3")]
mod sts;
mod transfers;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify, ErrorKind, WriteId};
use futures::future::BoxFuture;

pub use self::permissions::check_list_permission;
pub use self::same_store::{StoreComparison, StorePair};
pub use self::scratch::PROBE_NAME_PREFIX;
use self::scratch::{Scratch, probe_key};
use crate::capability::Capabilities;
use crate::error::Result;
use crate::layer::StoreRetryConfig;
use crate::registry::{OpenRequest, UfsRegistry};
use crate::ufs::{UfsDeleteOptions, UnderFileSystem};
use crate::uri::Scheme;

/// The tests that a probe runs. The mount option `probe=false` skips those that write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeScope {
    /// The tests for a read-only mount.
    ReadOnly,
    /// The tests for a writable mount.
    Writable,
    /// Also transfers a few megabytes as a mount would.
    Full,
}

/// What a probe has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeReport {
    /// The store's capabilities. Without test objects, the preconditions have their defaults.
    pub capabilities: Capabilities,
    /// One line for each test, without secrets.
    pub checks: Vec<String>,
    /// One message for each restriction that the mount works with, describing its consequence.
    pub warnings: Vec<String>,
    /// Whether the bucket is known to retain every new object.
    pub has_default_retention: bool,
    /// Whether a listing has shown that the store has no objects.
    pub is_empty: bool,
    delete_denied: bool,
}

impl ProbeReport {
    /// Converts the report to the form stored in a mount.
    pub fn to_mount(&self) -> MountCapabilities {
        let mut found = self.capabilities.to_mount();
        found.delete_denied = self.delete_denied;
        found.warning = self.warnings.join("; ");
        for warning in &self.warnings {
            found.line.extend(["; ", warning]);
        }
        found
    }
}

/// The tests of one store.
#[derive(Debug)]
pub struct StoreProbe<'a> {
    /// The results so far, which remain available after a failure.
    pub report: ProbeReport,
    registry: &'a UfsRegistry,
    request: &'a OpenRequest,
    ufs: Arc<dyn UnderFileSystem>,
    random: u128,
    deadline: Duration,
}

/// Runs the tests for a writable mount. See [`StoreProbe`] for the arguments and errors.
pub async fn probe(
    registry: &UfsRegistry,
    request: &OpenRequest,
    random: u128,
    deadline: Duration,
) -> Result<ProbeReport> {
    let mut probe = StoreProbe::new(registry, request, random, deadline)?;
    probe.run(ProbeScope::Writable).await?;
    Ok(probe.report)
}

impl<'a> StoreProbe<'a> {
    /// Opens the store of `request`, which has no mount yet, and fails if its options are invalid.
    /// `random` makes the keys of test objects unique, and `deadline` applies to each mutation.
    pub fn new(
        registry: &'a UfsRegistry,
        request: &'a OpenRequest,
        random: u128,
        deadline: Duration,
    ) -> Result<Self> {
        let ufs = registry.open(request)?.ufs;
        Ok(Self {
            report: ProbeReport {
                capabilities: ufs.capabilities(),
                checks: Vec::new(),
                warnings: Vec::new(),
                has_default_retention: false,
                is_empty: false,
                delete_denied: false,
            },
            registry,
            request,
            ufs,
            random,
            deadline,
        })
    }

    /// Runs the tests of `scope`.
    ///
    /// # Errors
    ///
    /// Fails with `Unsupported` if clients cannot adapt to the store, and names a required
    /// permission that is missing. Other store errors are passed on.
    pub fn run(&mut self, scope: ProbeScope) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let is_enabled =
                scope != ProbeScope::ReadOnly && self.request.options.flag("probe")? != Some(false);
            if is_enabled && self.may_write().await? {
                let tested = self.test_with_objects(scope).await;
                tested.map_err(|error| match error.kind() {
                    ErrorKind::PermissionDenied => {
                        permissions::missing_write_permissions(&*self.ufs, &[error])
                    }
                    _ => error,
                })?;
            } else {
                self.log("write: not tested");
                if let Some(sorting) = self.open_sorting()? {
                    let is_byte_order = listing::infer_byte_order(&*self.ufs, &*sorting).await?;
                    self.record_order(is_byte_order);
                }
            }
            #[cfg(feature = "s3")]
            if self.request.options.flag("probe")? != Some(false) {
                sts::test_sts(self.request, scope, &mut self.report).await?;
            }
            Ok(())
        })
    }

    /// Returns whether test objects can be written and deleted.
    async fn may_write(&mut self) -> Result<bool> {
        match self.registry.has_default_retention(self.request).await {
            Ok(true) => {
                self.log("default retention: yes");
                self.report.has_default_retention = true;
                let warning = "the bucket retains every new object, so writing was not tested";
                self.report.warnings.push(warning.to_owned());
                // Such a bucket can require a checksum for every part. An aborted upload is not retained.
                self.test_trailer(None).await?;
                return Ok(false);
            }
            Ok(false) => self.log("default retention: no"),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => self.log(&format!("default retention: unknown ({error})")),
        }
        let key = probe_key(self.random, "");
        let id = WriteId::new(self.random);
        let missing =
            permissions::check_write_permissions(&*self.ufs, &key, id, self.deadline).await?;
        self.log("required permissions: yes");
        self.report.delete_denied = missing.delete.is_some();
        self.report.warnings.extend(missing.delete);
        Ok(!self.report.delete_denied)
    }

    async fn test_with_objects(&mut self, scope: ProbeScope) -> Result<()> {
        let ufs = Arc::clone(&self.ufs);
        let scratch = self.scratch(&*ufs);
        let tested = self.measure(&scratch).await;
        scratch.clean_up(tested).await?;
        self.report.capabilities.measured = true;
        if self.request.uri.scheme() == Scheme::S3 {
            self.select_part_checksum().await?;
            #[cfg(feature = "s3")]
            self.select_upload_checksum().await?;
        }
        if scope == ProbeScope::Full {
            let ufs = self.reopen(self.report.capabilities)?;
            let scratch = self.scratch(&*ufs);
            let tested = scratch.test_transfers(&mut self.report.checks).await;
            scratch.clean_up(tested).await?;
        }
        Ok(())
    }

    async fn measure(&mut self, scratch: &Scratch<'_>) -> Result<()> {
        scratch.test_versions(&mut self.report.capabilities).await?;
        self.log("write, read and delete: yes");
        if let Some(sorting) = self.open_sorting()? {
            self.record_order(scratch.test_listing(&*sorting).await?);
            self.log("directory markers: yes");
            if !self.report.capabilities.sorts_listings && scratch.lists_deleted_prefixes().await? {
                self.report.capabilities.lists_deleted_prefixes = true;
                self.log("deleted directories stay listed: yes, so listings start recursively");
            }
        }
        let findings = scratch.test_conditions().await?;
        self.report.checks.extend(findings.lines());
        let recorded = findings.record(&*self.ufs, &mut self.report.capabilities);
        if recorded.is_ok() || self.request.uri.scheme() != Scheme::S3 {
            return recorded;
        }
        self.report.capabilities.unquoted_if_match = true;
        let ufs = self.reopen(self.report.capabilities)?;
        let scratch = self.scratch(&*ufs);
        let findings = scratch.clean_up(scratch.test_conditions().await).await?;
        let lines = findings
            .lines()
            .map(|line| format!("with unquoted ETags, {line}"));
        self.report.checks.extend(lines);
        findings.record(&*ufs, &mut self.report.capabilities)
    }

    /// Determines whether a CRC32C can replace the MD5 of uploads.
    #[cfg(feature = "s3")]
    async fn select_upload_checksum(&mut self) -> Result<()> {
        let ufs = self.reopen(Capabilities {
            verifies_crc32c: true,
            ..self.report.capabilities
        })?;
        let scratch = self.scratch(&*ufs);
        let tested = match Box::pin(scratch.test_crc32c(self.request)).await {
            Err(error) if error.kind() != ErrorKind::PermissionDenied => Ok(false),
            tested => tested,
        };
        let is_verified = scratch.clean_up(tested).await?;
        self.report.capabilities.verifies_crc32c = is_verified;
        self.log(if is_verified {
            "checksum of uploads: CRC32C"
        } else {
            "checksum of uploads: MD5"
        });
        Ok(())
    }

    /// Determines how streamed parts are verified, and whether the store supports checksums.
    async fn select_part_checksum(&mut self) -> Result<()> {
        let retry = &self.request.retry;
        let etag = self.test_streamed_part(false, Some(retry)).await?;
        let has_md5 = etag.is_some_and(|etag| etag.eq_ignore_ascii_case(checksums::PART_MD5));
        self.report.capabilities.md5_part_etags = has_md5;
        // Older stores reject a trailer as corrupt data, so retry only if there is no alternative.
        // SeaweedFS, whose listings need sorting, does not respond to one at all.
        if !(has_md5 && self.report.capabilities.sorts_listings) {
            self.test_trailer((!has_md5).then_some(retry)).await?;
        }
        if has_md5 {
            self.log("checksum of streamed parts: MD5 in the ETag");
        } else if self.report.capabilities.trailing_checksums {
            self.log("checksum of streamed parts: CRC32C after the data");
        } else {
            self.log("checksum of streamed parts: no");
            let warning = "the store cannot verify the data that the S3 endpoint streams to it";
            self.report.warnings.push(warning.to_owned());
        }
        Ok(())
    }

    /// Tests whether a checksum can follow the data, unless that is documented.
    async fn test_trailer(&mut self, thorough: Option<&StoreRetryConfig>) -> Result<()> {
        if self.ufs.describe().endpoint.is_some() {
            let tested = self.test_streamed_part(true, thorough).await;
            self.report.capabilities.trailing_checksums = match tested {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
                tested => matches!(tested, Ok(Some(_))),
            };
        }
        Ok(())
    }

    async fn test_streamed_part(
        &mut self,
        trailing_checksums: bool,
        thorough: Option<&StoreRetryConfig>,
    ) -> Result<Option<String>> {
        let ufs = self.reopen(Capabilities {
            trailing_checksums,
            ..self.report.capabilities
        })?;
        let scratch = self.scratch(&*ufs);
        let tested = scratch.test_streamed_part(thorough).await;
        if thorough.is_none() {
            return tested;
        }
        scratch.clean_up(tested).await
    }

    /// Returns a source of keys that no earlier test has used.
    fn scratch<'s>(&mut self, ufs: &'s dyn UnderFileSystem) -> Scratch<'s> {
        self.random = self.random.wrapping_add(1 << 16);
        Scratch::new(ufs, self.random, self.deadline)
    }

    fn reopen(&self, capabilities: Capabilities) -> Result<Arc<dyn UnderFileSystem>> {
        let mut request = self.request.clone();
        request.measured = Some(capabilities.to_mount());
        Ok(self.registry.open(&request)?.ufs)
    }

    /// Opens the store so that it sorts its listings. Returns `None` if its order is documented.
    fn open_sorting(&self) -> Result<Option<Arc<dyn UnderFileSystem>>> {
        if self.request.uri.scheme() != Scheme::S3 || self.ufs.describe().endpoint.is_none() {
            return Ok(None);
        }
        let mut capabilities = self.report.capabilities;
        capabilities.sorts_listings = true;
        self.reopen(capabilities).map(Some)
    }

    fn record_order(&mut self, is_byte_order: bool) {
        self.report.capabilities.sorts_listings = !is_byte_order;
        self.log(if is_byte_order {
            "listing in byte order: yes"
        } else {
            "listing in byte order: not confirmed, so clients sort"
        });
    }

    fn log(&mut self, line: &str) {
        self.report.checks.push(line.to_owned());
    }
}

/// Checks that the credentials may delete objects, by deleting one that does not exist. `random`
/// makes its key unique.
///
/// # Errors
///
/// Returns the store's error if it denies the request, and ignores any other failure.
pub async fn check_delete_permission(
    ufs: &dyn UnderFileSystem,
    random: u128,
    deadline: Duration,
) -> Result<()> {
    let options = UfsDeleteOptions::new(None, deadline);
    let deleted = ufs.delete(&probe_key(random, ""), options).await;
    permissions::permission_error(deleted).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Environment;
    use crate::testing::UfsExt as _;

    #[tokio::test]
    async fn probe_detects_enforced_preconditions_and_cleans_up() {
        let registry = UfsRegistry::with_all(1);
        let request = OpenRequest::parse("mem://t", [], Environment::default()).unwrap();
        let mut probe = StoreProbe::new(&registry, &request, 7, Duration::from_secs(60)).unwrap();
        probe.run(ProbeScope::Full).await.unwrap();
        assert_eq!(probe.report.capabilities, probe.ufs.capabilities());
        let left = probe.ufs.has_keys_with_prefix(&Default::default()).await;
        assert!(!left.unwrap());
    }
}
