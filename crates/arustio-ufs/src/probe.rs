//! What a store can do is measured, not assumed (U7).
//!
//! On an object of its own, removed afterwards, each condition is tried with a wrong
//! precondition and nothing but the store to keep it ([`ConditionCheck::StoreOnly`]); then the
//! probe looks whether the store obeyed. A store that answers politely and does the
//! deed all the same is found out that way.
//!
//! Rights are asked for first (`rights.rs`): nothing is written that could not be removed.

mod one_store;
mod rights;

use std::time::Duration;

use arustio_types::meta::mount::MountCapabilities;
use arustio_types::{Classify, ErrorKind, ObjectVersion, UfsKey, WriteId};

pub use self::one_store::{LeadTo, TwoWays};
pub use self::rights::reach;
use crate::capability::{Capabilities, IdentityKind, Support};
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, UfsCopyOptions, UfsDeleteOptions, UfsReadOptions, UfsWriteOptions,
    UnderFileSystem, WriteMode, Written,
};
use crate::upload::{AbortOptions, CompleteOptions, UploadOptions};

/// What a probe has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probed {
    /// As measured; as known of such stores where the credentials may not delete.
    pub capabilities: Capabilities,
    /// What the credentials may not do, and what follows from that.
    pub lacks: Vec<String>,
}

impl Probed {
    /// What a mount records of it.
    pub fn to_mount(&self) -> MountCapabilities {
        let mut found = self.capabilities.to_mount();
        for words in &self.lacks {
            found.line.push_str("; ");
            found.line.push_str(words);
        }
        found
    }
}

/// Measures a store that may be written. `random` names the probe's objects.
///
/// Needs the right to list, read and write, and to end uploads; what is missing is the error.
/// Where the credentials may not delete nothing is written. Leaves nothing behind unless it cannot
/// reach the store any more, and objects that it could leave are called `.arustio-probe-...`.
/// Dropping the future may leave them.
pub async fn probe(ufs: &dyn UnderFileSystem, random: u128, deadline: Duration) -> Result<Probed> {
    let probe = Probe {
        ufs,
        key: name(random, ""),
        other: name(random, "-copy"),
        write_id: WriteId::new(random),
        deadline,
    };
    let lacks = rights::ask(ufs, &probe.key, probe.write_id, deadline).await?;
    let may_delete = lacks.delete.is_none();
    let lacks = lacks.delete.into_iter().chain(lacks.uploads).collect();
    let capabilities = match may_delete {
        true => probe.measure_and_clean_up().await?,
        false => ufs.capabilities(),
    };
    Ok(Probed {
        capabilities,
        lacks,
    })
}

/// An object that only a probe has.
fn name(random: u128, end: &str) -> UfsKey {
    UfsKey::new(&format!(".arustio-probe-{random:032x}{end}"))
}

/// What came of a request whose precondition was wrong.
enum Answer {
    Refused,
    Obliged,
    /// The store does not want to hear of such a condition at all.
    Unheard,
}

struct Probe<'a> {
    ufs: &'a dyn UnderFileSystem,
    key: UfsKey,
    other: UfsKey,
    write_id: WriteId,
    deadline: Duration,
}

impl Probe<'_> {
    async fn measure_and_clean_up(&self) -> Result<Capabilities> {
        let found = self.measure().await;
        let cleaned = self.clean_up().await;
        let found = found.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => rights::refusal_to_write(self.ufs, &[error]),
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
        found.read_if = self.read_if(&first).await?;
        (found.copy_source_if, found.copy_target_if) = self.copies(&first, &current).await?;
        found.identity = self.identity(found.identity).await?;
        found.write_id = self.write_id_stays().await?;
        found.delete_if = self.delete_if(&first).await?;
        found.measured = true;
        Ok(found)
    }

    async fn write(&self, mode: WriteMode, text: &'static str) -> Result<Written> {
        let mut options = UfsWriteOptions::new(mode, self.write_id, self.deadline);
        options.guard = ConditionCheck::StoreOnly;
        self.ufs.write(&self.key, text.into(), options).await
    }

    async fn version(&self, key: &UfsKey) -> Result<Option<ObjectVersion>> {
        Ok(self.ufs.head(key).await?.map(|entry| entry.version))
    }

    /// Whether the object is what it was, after a request that had to be refused.
    async fn unless_changed<T>(
        &self,
        key: &UfsKey,
        before: Option<&ObjectVersion>,
        result: Result<T>,
    ) -> Result<Support> {
        let answer = refused(result)?;
        let now = self.version(key).await?;
        Ok(match answer {
            Answer::Refused if now.as_ref() == before => Support::Atomic,
            Answer::Refused | Answer::Obliged | Answer::Unheard => Support::Checked,
        })
    }

    async fn create_only(&self) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let id = WriteId::new(self.write_id.get().wrapping_add(1));
        let mut options = UfsWriteOptions::new(WriteMode::CreateOnly, id, self.deadline);
        options.guard = ConditionCheck::StoreOnly;
        let result = self.ufs.write(&self.key, "wrong".into(), options).await;
        self.unless_changed(&self.key, before.as_ref(), result)
            .await
    }

    async fn replace_if(&self, wrong: &ObjectVersion) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let id = WriteId::new(self.write_id.get().wrapping_add(2));
        let mode = WriteMode::ReplaceIf(wrong.clone());
        let mut options = UfsWriteOptions::new(mode, id, self.deadline);
        options.guard = ConditionCheck::StoreOnly;
        let result = self.ufs.write(&self.key, "wrong".into(), options).await;
        self.unless_changed(&self.key, before.as_ref(), result)
            .await
    }

    async fn complete_if(&self) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let begin = UploadOptions::new(
            WriteId::new(self.write_id.get().wrapping_add(3)),
            self.deadline,
        );
        let upload = self.ufs.begin_upload(&self.key, begin).await?;
        let sent = upload.put_part(1, "wrong".into(), self.deadline).await;
        let mut options = CompleteOptions::new(WriteMode::CreateOnly, self.deadline);
        options.guard = ConditionCheck::StoreOnly;
        let result = match &sent {
            Ok(()) => upload.complete(options).await.map(drop),
            Err(_) => Ok(()),
        };
        let abort = AbortOptions {
            deadline: self.deadline,
        };
        // Whatever came of it: an upload that is dropped is aborted too late for a command.
        let aborted = upload.abort(abort).await;
        sent?;
        aborted?;
        self.unless_changed(&self.key, before.as_ref(), result)
            .await
    }

    async fn read_if(&self, wrong: &ObjectVersion) -> Result<Support> {
        let options = UfsReadOptions {
            required: Some(wrong.clone()),
            ..UfsReadOptions::default()
        };
        // The answer's identity is compared in any case, so this can only be refused.
        match self.ufs.read(&self.key, options).await {
            Err(UfsError::Stale { .. }) => Ok(self.ufs.capabilities().read_if),
            Err(error) => Err(error),
            Ok(_) => Ok(Support::No),
        }
    }

    async fn copy(&self, source_version: &ObjectVersion, mode: WriteMode) -> Result<Written> {
        let options = UfsCopyOptions {
            source_version: source_version.clone(),
            mode,
            write_id: self.write_id,
            deadline: self.deadline,
            guard: ConditionCheck::StoreOnly,
        };
        self.ufs.copy(&self.key, &self.other, options).await
    }

    /// How well the conditions on the source and on the target of a copy are kept. Each is tried
    /// with nothing else that could be refused.
    async fn copies(
        &self,
        wrong: &ObjectVersion,
        current: &ObjectVersion,
    ) -> Result<(Support, Support)> {
        match self.copy(current, WriteMode::Replace).await {
            Err(UfsError::Unsupported { .. }) => return Ok((Support::No, Support::No)),
            copied => drop(copied?),
        }
        let id = WriteId::new(self.write_id.get().wrapping_add(4));
        let options = UfsWriteOptions::new(WriteMode::Replace, id, self.deadline);
        let there = self.ufs.write(&self.other, "there".into(), options).await;
        let there = there?.version;
        let result = self.copy(current, WriteMode::CreateOnly).await;
        let target = self.unless_changed(&self.other, Some(&there), result);
        let target = target.await?;
        self.remove(&self.other).await?;
        let result = self.copy(wrong, WriteMode::Replace).await;
        let source = self.unless_changed(&self.other, None, result).await?;
        Ok((source, target))
    }

    async fn identity(&self, assumed: IdentityKind) -> Result<IdentityKind> {
        let one = self.write(WriteMode::Replace, "equal").await?.version;
        let two = self.write(WriteMode::Replace, "equal").await?.version;
        let named = self.version(&self.key).await?;
        if named.as_ref() != Some(&two) || two.identity.as_str().starts_with("W/") {
            return Ok(IdentityKind::Weak);
        }
        Ok(match (one == two, assumed) {
            (true, _) => IdentityKind::Content,
            (false, assumed) => assumed,
        })
    }

    async fn write_id_stays(&self) -> Result<bool> {
        let found = self.ufs.head(&self.key).await?;
        Ok(found.and_then(|entry| entry.write_id) == Some(self.write_id))
    }

    async fn delete_if(&self, wrong: &ObjectVersion) -> Result<Support> {
        let before = self.version(&self.key).await?;
        let mut options = UfsDeleteOptions::new(Some(wrong.clone()), self.deadline);
        options.guard = ConditionCheck::StoreOnly;
        let result = self.ufs.delete(&self.key, options).await;
        self.unless_changed(&self.key, before.as_ref(), result)
            .await
    }

    async fn remove(&self, key: &UfsKey) -> Result<()> {
        let options = UfsDeleteOptions::new(None, self.deadline);
        self.ufs.delete(key, options).await.map(drop)
    }

    async fn clean_up(&self) -> Result<()> {
        let (one, two) = (self.remove(&self.key).await, self.remove(&self.other).await);
        one.and(two)
    }
}

/// Whether the store refused for the right reason; other failures are passed on.
fn refused<T>(result: Result<T>) -> Result<Answer> {
    match result {
        Ok(_) => Ok(Answer::Obliged),
        Err(
            UfsError::AlreadyExists { .. } | UfsError::Conflict { .. } | UfsError::Stale { .. },
        ) => Ok(Answer::Refused),
        Err(UfsError::Unsupported { .. }) => Ok(Answer::Unheard),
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
    async fn u7_a_store_that_obeys_is_seen_to_and_nothing_is_left() {
        let clock = ManualClock::new(Timestamp::from_millis(1));
        let store = MemoryStore::new(1, Arc::new(clock));
        let ufs = MemoryUfs::new("t", Arc::clone(&store));
        let found = probe(&ufs, 7, Duration::from_secs(1)).await.unwrap();
        assert_eq!(
            (found.capabilities, found.lacks),
            (ufs.capabilities(), vec![])
        );
        assert!(store.is_empty());
    }
}
