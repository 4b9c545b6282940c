//! Measures a store's capabilities by probing it (U7).
//!
//! The probe creates a temporary object and sends each kind of conditional request with a
//! precondition that must fail, with client-side checks disabled ([`ConditionCheck::StoreOnly`]).
//! It then verifies that the object is unchanged. This also detects a store that returns the
//! expected error but applies the request anyway.
//!
//! Permissions are checked first (`permissions.rs`), so the probe never writes an object that it
//! cannot delete.

mod permissions;
mod same_store;

use std::time::Duration;

use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify, ErrorKind, ObjectVersion, UfsKey, WriteId};

pub use self::permissions::check_list_permission;
pub use self::same_store::{StoreComparison, StorePair};
use crate::capability::{Capabilities, IdentityKind, Support};
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, UfsCopyOptions, UfsDeleteOptions, UfsReadOptions, UfsWriteOptions,
    UnderFileSystem, WriteMode, Written,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions};

/// The result of probing a store with test requests to measure which preconditions and permissions
/// it supports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeReport {
    /// The store's capabilities, as measured with test objects. If the credentials lack permission
    /// to delete, no test objects are written, and this holds the defaults for the type of store
    /// instead.
    pub capabilities: Capabilities,
    /// One message for each missing optional permission, describing its consequence.
    pub permission_warnings: Vec<String>,
    /// Whether the credentials have permission to delete objects.
    pub may_delete: bool,
}

impl ProbeReport {
    /// Converts the report to the form stored in a mount, appending the permission warnings to the
    /// capability summary.
    pub fn to_mount(&self) -> MountCapabilities {
        let mut found = self.capabilities.to_mount();
        found.delete_denied = !self.may_delete;
        for warning in &self.permission_warnings {
            found.line.push_str("; ");
            found.line.push_str(warning);
        }
        found
    }
}

/// Measures the capabilities of a writable store. `random` makes the keys of the probe's objects
/// unique, and `deadline` applies to each mutating request.
///
/// If the credentials lack the permission to delete, no object is written and the assumed
/// capabilities are returned. The probe removes its objects, which are named `.arustio-probe-...`,
/// unless the store becomes unreachable or the future is dropped.
///
/// # Errors
///
/// The probe needs permission to list, read, write and abort uploads. If one is missing, the error
/// names it. Other store errors are passed on.
pub async fn probe(
    ufs: &dyn UnderFileSystem,
    random: u128,
    deadline: Duration,
) -> Result<ProbeReport> {
    let probe = Probe::new(ufs, random, deadline);
    let permission_warnings =
        permissions::check_write_permissions(ufs, &probe.key, probe.write_id, deadline).await?;
    let may_delete = permission_warnings.delete.is_none();
    let permission_warnings = permission_warnings
        .delete
        .into_iter()
        .chain(permission_warnings.uploads)
        .collect();
    let capabilities = if may_delete {
        probe.measure_and_clean_up().await?
    } else {
        ufs.capabilities()
    };
    Ok(ProbeReport {
        capabilities,
        permission_warnings,
        may_delete,
    })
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

/// Returns a unique key for a temporary probe object.
fn probe_key(random: u128, suffix: &str) -> UfsKey {
    UfsKey::new(&format!(".arustio-probe-{random:032x}{suffix}"))
}

/// How a store handled a request whose precondition should have failed.
enum PreconditionOutcome {
    Rejected,
    Ignored,
    /// The store rejected this kind of precondition as not implemented.
    Unsupported,
}

/// The test requests to one store.
pub(crate) struct Probe<'a> {
    ufs: &'a dyn UnderFileSystem,
    key: UfsKey,
    copy_key: UfsKey,
    write_id: WriteId,
    deadline: Duration,
}

impl<'a> Probe<'a> {
    /// Creates a probe whose keys are derived from `random`. Sends no request.
    pub(crate) fn new(ufs: &'a dyn UnderFileSystem, random: u128, deadline: Duration) -> Self {
        Self {
            ufs,
            key: probe_key(random, ""),
            copy_key: probe_key(random, "-copy"),
            write_id: WriteId::new(random),
            deadline,
        }
    }

    async fn measure_and_clean_up(&self) -> Result<Capabilities> {
        let found = self.measure().await;
        let cleaned = self.clean_up().await;
        let found = found.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => {
                permissions::missing_write_permissions(self.ufs, &[error])
            }
            _ => error,
        })?;
        cleaned?;
        Ok(found)
    }

    async fn measure(&self) -> Result<Capabilities> {
        let mut found = self.ufs.capabilities();
        let first = self.write(WriteMode::Replace, "first").await?.version;
        found.create_only = self.create_only().await?;
        let current = self.write(WriteMode::Replace, "second").await?.version;
        found.replace_if = self.replace_if(&first).await?;
        found.complete_if = self.complete_if().await?;
        let current = self.version(&self.key).await?.unwrap_or(current);
        self.check_readable().await?;
        found.read_if = self.read_if(&first).await?;
        (found.copy_source_if, found.copy_target_if) =
            self.copy_preconditions(&first, &current).await?;
        found.identity = self.identity(found.identity).await?;
        found.write_id = self.preserves_write_id().await?;
        found.delete_if = self.delete_if(&first).await?;
        found.measured = true;
        Ok(found)
    }

    async fn write(&self, mode: WriteMode, text: &'static str) -> Result<Written> {
        let mut options = UfsWriteOptions::new(mode, self.write_id, self.deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        self.ufs.write(&self.key, text.into(), options).await
    }

    async fn version(&self, key: &UfsKey) -> Result<Option<ObjectVersion>> {
        Ok(self.ufs.head(key).await?.map(|entry| entry.version))
    }

    /// Determines whether the store enforces a precondition. `result` comes from a test request
    /// whose precondition was false. Returns `Atomic` if the store rejected the request and `key`
    /// still has the version `before`, and `Checked` otherwise.
    async fn classify_support<T>(
        &self,
        key: &UfsKey,
        before: Option<&ObjectVersion>,
        result: Result<T>,
    ) -> Result<Support> {
        let outcome = precondition_outcome(result)?;
        let now = self.version(key).await?;
        Ok(match outcome {
            PreconditionOutcome::Rejected if now.as_ref() == before => Support::Atomic,
            PreconditionOutcome::Rejected
            | PreconditionOutcome::Ignored
            | PreconditionOutcome::Unsupported => Support::Checked,
        })
    }

    async fn create_only(&self) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let id = WriteId::new(self.write_id.get().wrapping_add(1));
        let mut options = UfsWriteOptions::new(WriteMode::CreateOnly, id, self.deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        let result = self.ufs.write(&self.key, "wrong".into(), options).await;
        self.classify_support(&self.key, before.as_ref(), result)
            .await
    }

    async fn replace_if(&self, stale_version: &ObjectVersion) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let id = WriteId::new(self.write_id.get().wrapping_add(2));
        let mode = WriteMode::ReplaceIf(stale_version.clone());
        let mut options = UfsWriteOptions::new(mode, id, self.deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        let result = self.ufs.write(&self.key, "wrong".into(), options).await;
        self.classify_support(&self.key, before.as_ref(), result)
            .await
    }

    /// Measures the precondition of multipart uploads. The probe's object must exist.
    pub(crate) async fn complete_if(&self) -> Result<Support> {
        let begin = |mode: &WriteMode| {
            let id = WriteId::new(self.write_id.get().wrapping_add(3));
            let mut options = UfsUploadOptions::new(id, self.deadline);
            options.mode = Some(mode.clone());
            self.ufs.begin_upload(&self.key, options)
        };
        let mut before = self.version(&self.key).await?;
        let mut mode = WriteMode::CreateOnly;
        let upload = match (begin(&mode).await, before.clone()) {
            // A rejection at the start does not show that the store checks again at completion.
            (Err(error), Some(current)) if error.kind() == ErrorKind::AlreadyExists => {
                mode = WriteMode::ReplaceIf(current);
                let upload = begin(&mode).await?;
                before = Some(self.write(WriteMode::Replace, "overtaken").await?.version);
                upload
            }
            (started, _) => started?,
        };
        let sent = upload.put_part(1, "wrong".into(), self.deadline).await;
        let mut options = CompleteOptions::new(mode, self.deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        let result = match &sent {
            Ok(()) => upload.complete(options).await.map(drop),
            Err(_) => Ok(()),
        };
        let abort = AbortOptions {
            deadline: self.deadline,
        };
        // Always abort explicitly. The background abort on drop may not run before a CLI command
        // exits.
        let aborted = upload.abort(abort).await;
        sent?;
        aborted?;
        self.classify_support(&self.key, before.as_ref(), result)
            .await
    }

    /// Fails unless the probe's object can be read. A store can serve data through another API than
    /// metadata, and [`read_if`](Self::read_if) cannot tell a failed precondition from no object.
    async fn check_readable(&self) -> Result<()> {
        match self.ufs.read(&self.key, UfsReadOptions::default()).await {
            Err(UfsError::NotFound { at }) => {
                let what = "the store accepted this object but does not serve it; check that the \
                            endpoint allows downloads (fake-gcs-server needs -public-host)";
                let what = what.to_owned();
                Err(UfsError::InvalidArgument { at, what })
            }
            read => read.map(drop),
        }
    }

    async fn read_if(&self, stale_version: &ObjectVersion) -> Result<Support> {
        let options = UfsReadOptions {
            required: Some(stale_version.clone()),
            ..UfsReadOptions::default()
        };
        // The backend always verifies the version in the response, so this read fails even if the
        // store ignores the precondition.
        match self.ufs.read(&self.key, options).await {
            Err(UfsError::Stale { .. }) => Ok(self.ufs.capabilities().read_if),
            Err(error) => Err(error),
            Ok(_) => Ok(Support::No),
        }
    }

    async fn copy(&self, source_version: &ObjectVersion, mode: WriteMode) -> Result<Written> {
        let options = UfsCopyOptions {
            condition_check: ConditionCheck::StoreOnly,
            ..UfsCopyOptions::new(source_version.clone(), mode, self.write_id, self.deadline)
        };
        self.ufs.copy(&self.key, &self.copy_key, options).await
    }

    /// Tests whether the store enforces a copy's preconditions on the source and on the target, and
    /// returns the results in that order. Each precondition gets its own test request, so that a
    /// rejection has only one possible cause.
    async fn copy_preconditions(
        &self,
        stale_version: &ObjectVersion,
        current: &ObjectVersion,
    ) -> Result<(Support, Support)> {
        match self.copy(current, WriteMode::Replace).await {
            Err(UfsError::Unsupported { .. }) => return Ok((Support::No, Support::No)),
            copied => drop(copied?),
        }
        let id = WriteId::new(self.write_id.get().wrapping_add(4));
        let options = UfsWriteOptions::new(WriteMode::Replace, id, self.deadline);
        let target_version = self
            .ufs
            .write(&self.copy_key, "there".into(), options)
            .await;
        let target_version = target_version?.version;
        let result = self.copy(current, WriteMode::CreateOnly).await;
        let target = self.classify_support(&self.copy_key, Some(&target_version), result);
        let target = target.await?;
        self.remove(&self.copy_key).await?;
        let result = self.copy(stale_version, WriteMode::Replace).await;
        let source = self.classify_support(&self.copy_key, None, result).await?;
        Ok((source, target))
    }

    async fn identity(&self, assumed: IdentityKind) -> Result<IdentityKind> {
        let one = self.write(WriteMode::Replace, "equal").await?.version;
        let two = self.write(WriteMode::Replace, "equal").await?.version;
        let stored = self.version(&self.key).await?;
        if stored.as_ref() != Some(&two) || two.identity.as_str().starts_with("W/") {
            return Ok(IdentityKind::Weak);
        }
        Ok(match (one == two, assumed) {
            (true, _) => IdentityKind::Content,
            (false, assumed) => assumed,
        })
    }

    async fn preserves_write_id(&self) -> Result<bool> {
        let found = self.ufs.head(&self.key).await?;
        Ok(found.and_then(|entry| entry.write_id) == Some(self.write_id))
    }

    async fn delete_if(&self, stale_version: &ObjectVersion) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let mut options = UfsDeleteOptions::new(Some(stale_version.clone()), self.deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        let result = self.ufs.delete(&self.key, options).await;
        self.classify_support(&self.key, before.as_ref(), result)
            .await
    }

    async fn remove(&self, key: &UfsKey) -> Result<()> {
        let options = UfsDeleteOptions::new(None, self.deadline);
        self.ufs.delete(key, options).await.map(drop)
    }

    async fn clean_up(&self) -> Result<()> {
        let one = self.remove(&self.key).await;
        let two = self.remove(&self.copy_key).await;
        one.and(two)
    }
}

/// Classifies the result of a request whose precondition should have failed. Unrelated errors are
/// propagated.
fn precondition_outcome<T>(result: Result<T>) -> Result<PreconditionOutcome> {
    match result {
        Ok(_) => Ok(PreconditionOutcome::Ignored),
        Err(
            UfsError::AlreadyExists { .. } | UfsError::Conflict { .. } | UfsError::Stale { .. },
        ) => Ok(PreconditionOutcome::Rejected),
        Err(UfsError::Unsupported { .. }) => Ok(PreconditionOutcome::Unsupported),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arustio_types::{ManualClock, Timestamp};

    use super::*;
    use crate::memory::{MemoryStore, MemoryUfs};

    #[tokio::test]
    async fn u7_probe_detects_enforced_preconditions_and_cleans_up() {
        let clock = ManualClock::new(Timestamp::from_millis(1));
        let store = MemoryStore::new(1, Arc::new(clock));
        let ufs = MemoryUfs::new("t", Arc::clone(&store));
        let found = probe(&ufs, 7, Duration::from_secs(1)).await.unwrap();
        assert_eq!(
            (found.capabilities, found.permission_warnings),
            (ufs.capabilities(), vec![])
        );
        assert!(store.is_empty());
    }
}
