//! Tests each precondition once with a true and once with a false value.
//!
//! The requests have no client-side checks ([`ConditionCheck::StoreOnly`]). A rejection counts only
//! if the object is unchanged afterward. Each request has its own key, because Google Cloud Storage
//! and R2 limit the rate of changes to one key.

use arustio_types::{Classify as _, ErrorKind, ObjectVersion, Source, UfsKey};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};

use super::scratch::{Scratch, unsupported};
use crate::capability::{Capabilities, IdentityKind, Support};
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, DeleteRequest, UfsCopyOptions, UfsDeleteOptions, UfsReadOptions,
    UnderFileSystem, VersionCheck, WriteMode,
};
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions};

/// A kind of request with one precondition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConditionTest {
    Create,
    Replace,
    CreateByUpload,
    ReplaceByUpload,
    CreateByCopy,
    ReplaceByCopy,
    CopySource,
    Delete,
    DeleteInBatch,
}

const CONDITION_TESTS: [(ConditionTest, &str); 9] = [
    (ConditionTest::Create, "conditional create"),
    (ConditionTest::Replace, "conditional replace"),
    (ConditionTest::CreateByUpload, "conditional create in parts"),
    (
        ConditionTest::ReplaceByUpload,
        "conditional replace in parts",
    ),
    (ConditionTest::CreateByCopy, "conditional create by a copy"),
    (
        ConditionTest::ReplaceByCopy,
        "conditional replace by a copy",
    ),
    (ConditionTest::CopySource, "copy of a given version"),
    (ConditionTest::Delete, "conditional delete"),
    (
        ConditionTest::DeleteInBatch,
        "conditional delete in a batch",
    ),
];

/// How the store handled one conditional request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConditionOutcome {
    Applied,
    Rejected,
    NotImplemented,
}

/// The outcomes of one test with a true and with a false precondition.
struct Finding {
    test: ConditionTest,
    name: &'static str,
    if_true: ConditionOutcome,
    if_false: ConditionOutcome,
}

/// The results of all tests.
pub(super) struct Findings(Vec<Finding>);

impl Findings {
    /// Returns one line for each test.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let describe = |outcome| match outcome {
            ConditionOutcome::Applied => "applied",
            ConditionOutcome::Rejected => "rejected",
            ConditionOutcome::NotImplemented => "not implemented",
        };
        self.0.iter().map(move |finding| {
            let if_true = describe(finding.if_true);
            let if_false = describe(finding.if_false);
            format!("{}: {if_true} if true, {if_false} if false", finding.name)
        })
    }

    /// Records in `found` which preconditions the store enforces. Fails if it rejects a true one
    /// that clients would send.
    pub(super) fn record(&self, ufs: &dyn UnderFileSystem, found: &mut Capabilities) -> Result<()> {
        use ConditionOutcome::{Applied, NotImplemented, Rejected};
        use ConditionTest::*;
        for finding in self.0.iter().filter(|it| it.if_true == Rejected) {
            let instead = match finding.test {
                CreateByCopy | ReplaceByCopy | DeleteInBatch => continue,
                CopySource | Delete => {
                    "it rejects a precondition that is true, so mount it read-only (library: \
                     `readonly`, CLI: --read-only)"
                }
                Create | Replace | CreateByUpload | ReplaceByUpload => {
                    "it rejects a precondition that is true; for an S3 store, set the mount option \
                     conditional_put=false"
                }
            };
            return Err(unsupported(ufs, finding.name, instead));
        }
        let support = |tests: &[ConditionTest]| {
            let mut findings = self.0.iter().filter(|it| tests.contains(&it.test));
            if findings.all(|it| it.if_true == Applied && it.if_false == Rejected) {
                Support::Atomic
            } else {
                Support::Checked
            }
        };
        found.create_only = support(&[Create]);
        found.replace_if = support(&[Replace]);
        found.complete_if = support(&[CreateByUpload, ReplaceByUpload]);
        found.copy_target_if = support(&[CreateByCopy, ReplaceByCopy]);
        found.copy_source_if = support(&[CopySource]);
        let lacks_batches = |it: &Finding| it.test == DeleteInBatch && it.if_true == NotImplemented;
        found.delete_if = if self.0.iter().any(lacks_batches) {
            support(&[Delete])
        } else {
            support(&[Delete, DeleteInBatch])
        };
        Ok(())
    }
}

impl Scratch<'_> {
    /// Tests conditional reads, and records in `found` what identifies a version.
    pub(super) async fn test_versions(&self, found: &mut Capabilities) -> Result<()> {
        let key = self.new_key("");
        let first = self.put(&key, "equal").await?;
        let options = self.write_options(WriteMode::Replace);
        let write_id = options.write_id;
        let second = self.ufs.write(&key, "equal".into(), options).await?.version;
        let at = self.ufs.describe().location(&key);
        let not_served = || UfsError::InvalidArgument {
            at: at.clone(),
            what: "the store accepted this object but does not serve its version; check that the \
                   endpoint allows downloads (fake-gcs-server needs -public-host)"
                .to_owned(),
        };
        let stored = self.ufs.head(&key).await?.ok_or_else(not_served)?;
        found.write_id = stored.write_id == Some(write_id);
        if stored.version != second || second.identity.as_str().starts_with("W/") {
            found.identity = IdentityKind::Weak;
        } else if first == second {
            found.identity = IdentityKind::Content;
        }
        if !self.reads(&key, stored.version).await? {
            return Err(not_served());
        }
        // If an undetected retention policy forbids this, only one object remains.
        self.clean_up(Ok(())).await?;
        let other = self.new_key("");
        self.put(&other, "another").await?;
        // The backends also compare the version in the response.
        if self.reads(&other, first).await? {
            found.read_if = Support::No;
        }
        Ok(())
    }

    async fn reads(&self, key: &UfsKey, version: ObjectVersion) -> Result<bool> {
        let options = UfsReadOptions {
            required: Some(version),
            ..UfsReadOptions::default()
        };
        match self.ufs.read(key, options).await {
            Err(error) if error.kind() == ErrorKind::Stale => Ok(false),
            read => read.map(|_| true),
        }
    }

    /// Runs the tests of all mutations concurrently, and waits for all even if one fails.
    pub(super) async fn test_conditions(&self) -> Result<Findings> {
        let key = self.new_key("");
        let version = self.put(&key, "source").await?;
        let source = &Source { key, version };
        let mut tests = Vec::new();
        for (test, name) in CONDITION_TESTS {
            tests.push(async move {
                Ok(Finding {
                    test,
                    name,
                    if_true: self.test_condition(test, true, source).await?,
                    if_false: self.test_condition(test, false, source).await?,
                })
            });
        }
        let findings: Result<Vec<_>> = join_all(tests).await.into_iter().collect();
        findings.map(Findings)
    }

    /// Sends the request of `test` to a new key, with a precondition that has the value `holds`.
    /// `source` is the object to copy, and its version is the wrong one for every other object.
    pub(crate) fn test_condition<'a>(
        &'a self,
        test: ConditionTest,
        holds: bool,
        source: &'a Source,
    ) -> BoxFuture<'a, Result<ConditionOutcome>> {
        use ConditionTest::*;
        async move {
            let key = self.new_key("");
            let creates = matches!(test, Create | CreateByUpload | CreateByCopy);
            let mut before = None;
            if !(creates && holds) {
                before = Some(self.put(&key, "old").await?);
            }
            let own = before.clone().unwrap_or_else(|| source.version.clone());
            let required = if holds { &own } else { &source.version };
            let mode = if creates {
                WriteMode::CreateOnly
            } else {
                WriteMode::ReplaceIf(required.clone())
            };
            let result = match test {
                Create | Replace => {
                    let mut options = self.write_options(mode);
                    options.condition_check = ConditionCheck::StoreOnly;
                    self.ufs.write(&key, "new".into(), options).await.map(drop)
                }
                CreateByUpload | ReplaceByUpload => {
                    let overtaken = before.as_mut().filter(|_| !holds);
                    self.upload(&key, mode, overtaken).await
                }
                CreateByCopy | ReplaceByCopy => {
                    self.copy(&source.key, &source.version, &key, mode).await
                }
                CopySource => {
                    let version = if holds { &source.version } else { &own };
                    self.copy(&source.key, version, &key, WriteMode::Replace)
                        .await
                }
                Delete => {
                    let mut options = UfsDeleteOptions::new(Some(required.clone()), self.deadline);
                    options.condition_check = ConditionCheck::StoreOnly;
                    self.ufs.delete(&key, options).await.map(drop)
                }
                DeleteInBatch => self.delete_in_batch(&key, required).await,
            };
            match result {
                Ok(()) => Ok(ConditionOutcome::Applied),
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    Ok(ConditionOutcome::NotImplemented)
                }
                // Single deletes replace a batch that fails, so this only shows no enforcement.
                Err(error)
                    if test == DeleteInBatch
                        && !error.is_transient()
                        && !is_failed_precondition(&error) =>
                {
                    Ok(ConditionOutcome::Applied)
                }
                Err(error) if !is_failed_precondition(&error) => Err(error),
                Err(_) if self.version(&key).await? == before => Ok(ConditionOutcome::Rejected),
                Err(_) => Ok(ConditionOutcome::Applied),
            }
        }
        .boxed()
    }

    /// Deletes the version `required` of `key` together with a missing key, since a batch needs two.
    async fn delete_in_batch(&self, key: &UfsKey, required: &ObjectVersion) -> Result<()> {
        let missing = UfsKey::new(&format!("{key}-missing"));
        let batch = [(key.clone(), Some(required.clone())), (missing, None)];
        let batch = batch.map(|(key, required)| DeleteRequest {
            key,
            required,
            check: VersionCheck::StoreOnly,
        });
        let results = self.ufs.delete_batch(&batch, self.deadline).await?;
        results.into_iter().take(1).try_for_each(|it| it.map(drop))
    }

    /// Writes `key` in one part. `current` is its version if `mode` is meant to fail.
    async fn upload(
        &self,
        key: &UfsKey,
        mut mode: WriteMode,
        current: Option<&mut ObjectVersion>,
    ) -> Result<()> {
        let deadline = self.deadline;
        let begin = |mode: &WriteMode| {
            let mut options = UfsUploadOptions::new(self.write_id(), deadline);
            options.mode = Some(mode.clone());
            self.ufs.begin_upload(key, options)
        };
        let upload = match (begin(&mode).await, current) {
            // A rejection at the start does not show that the store checks again at completion.
            (Err(error), Some(current)) if is_failed_precondition(&error) => {
                mode = WriteMode::ReplaceIf(current.clone());
                let upload = begin(&mode).await?;
                let overtaken = self.put(key, "overtaken").await;
                if overtaken.is_err() {
                    upload.abort(AbortOptions { deadline }).await?;
                }
                *current = overtaken?;
                upload
            }
            (started, _) => started?,
        };
        let mut options = CompleteOptions::new(mode, deadline);
        options.condition_check = ConditionCheck::StoreOnly;
        let finished = self.finish_upload(&*upload, vec!["parts".into()], options);
        finished.await.map(drop)
    }

    async fn copy(
        &self,
        source: &UfsKey,
        version: &ObjectVersion,
        target: &UfsKey,
        mode: WriteMode,
    ) -> Result<()> {
        let options = UfsCopyOptions {
            condition_check: ConditionCheck::StoreOnly,
            ..UfsCopyOptions::new(version.clone(), mode, self.write_id(), self.deadline)
        };
        self.ufs.copy(source, target, options).await.map(drop)
    }
}

fn is_failed_precondition(error: &UfsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AlreadyExists | ErrorKind::Conflict | ErrorKind::Stale
    )
}
