//! The requests of the object store. Each is atomic, and reports the damage that it does.

use crate::config::ModelConfig;
use crate::ids::{Actor, Key, Token, Version};
use crate::rules::ModelRule;
use crate::state::{CopyRequest, DelayedRequest, Effect, Object, Request, State, Upload, Write};
use crate::violation::ModelViolation;

#[derive(Debug, Clone, Copy)]
pub(crate) enum CopyOutcome {
    Copied(Version),
    SourceChanged,
    DestinationChanged,
}

/// Whether the sender of a request was still waiting for it when it reached the store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Arrival {
    Immediate,
    Delayed,
}

impl State {
    /// Executes a PUT. Returns the new version, or `None` if the precondition failed.
    pub(crate) fn put(&mut self, config: &ModelConfig, write: Write) -> Option<Version> {
        if config.has(ModelRule::ConditionalPut)
            && self.objects[write.key].version != write.expected
        {
            return None;
        }
        if self.destroys_external_object(write.key, write.expected) {
            self.report(ModelViolation::DestroyedExternalObject);
        }
        let mut intents = self.intents.iter().flatten();
        if !intents.any(|intent| intent.write.write_id == write.write_id) {
            self.report(self.damage_of_late_write(write));
        }
        Some(self.store_object(config, write.key, write.content, write.write_id))
    }

    /// Opens a multipart upload. Returns `false` if the model has no slot left for it.
    pub(crate) fn create_upload(&mut self, upload: Upload) -> bool {
        let Some(slot) = self.uploads.iter_mut().find(|slot| slot.is_none()) else {
            return false;
        };
        *slot = Some(upload);
        true
    }

    /// Completes the multipart upload of `write`. Returns the new version, or `None` if the upload
    /// is not open or the precondition failed.
    pub(crate) fn complete_upload(
        &mut self,
        config: &ModelConfig,
        write: Write,
    ) -> Option<Version> {
        let is_own =
            |slot: &Option<Upload>| slot.is_some_and(|upload| upload.write_id == write.write_id);
        let own = (0..self.uploads.len()).filter(|slot| is_own(&self.uploads[*slot]));
        let slot = own.max_by_key(|slot| self.uploads[*slot].map(|it| it.is_recorded))?;
        let version = self.put(config, write)?;
        self.uploads[slot] = None;
        Some(version)
    }

    /// Aborts the upload of `write`, if the caller has its ID. Returns whether there was any.
    ///
    /// An upload whose ID was lost stays. It is empty, and is never completed.
    pub(crate) fn abort_uploads(
        &mut self,
        config: &ModelConfig,
        write: Write,
        has_id: bool,
    ) -> bool {
        let other = self.intents.into_iter().flatten().find(|intent| {
            intent.write.key == write.key && intent.write.write_id != write.write_id
        });
        let lists_key = !config.has(ModelRule::AbortOnlyRecordedUploads);
        let mut has_aborted = false;
        for slot in 0..self.uploads.len() {
            let Some(aborted) = self.uploads[slot].take_if(|upload| {
                if upload.write_id == write.write_id {
                    has_id || lists_key
                } else {
                    lists_key && upload.key == write.key
                }
            }) else {
                continue;
            };
            has_aborted = true;
            if other.is_some_and(|it| it.has_lease && it.write.write_id == aborted.write_id) {
                self.report(ModelViolation::AbortedLiveUpload);
            }
        }
        has_aborted
    }

    /// Executes a COPY.
    pub(crate) fn copy(&mut self, config: &ModelConfig, copy: CopyRequest) -> CopyOutcome {
        let source = self.objects[copy.source];
        let has_changed = source.version != copy.source_version;
        if !source.exists() || (config.has(ModelRule::ConditionalCopySource) && has_changed) {
            return CopyOutcome::SourceChanged;
        }
        let key = copy.destination.key;
        let is_conditional = config.has(ModelRule::ConditionalCopyDestination)
            && (!config.store.ignores_conditions() || config.has(ModelRule::MultipartCopy));
        if is_conditional && self.objects[key].version != copy.destination.expected {
            return CopyOutcome::DestinationChanged;
        }
        self.check_copy(copy);
        let write_id = if config.has(ModelRule::CopyHasWriteId) {
            copy.write_id
        } else {
            Token::NONE
        };
        CopyOutcome::Copied(self.store_object(config, key, source.content, write_id))
    }

    /// Executes a DELETE of `version`, which the store may not compare. Returns whether it deleted
    /// an object.
    pub(crate) fn delete(
        &mut self,
        config: &ModelConfig,
        key: Key,
        version: Version,
        arrival: Arrival,
    ) -> bool {
        let object = self.objects[key];
        let is_conditional =
            config.has(ModelRule::DeleteRecordedVersion) && !config.store.ignores_conditions();
        if !object.exists() || (is_conditional && object.version != version) {
            return false;
        }
        if self.has_unknown_external_object(key) && !object.is_adopted {
            let is_checked = if object.is_rewrite() {
                config.has(ModelRule::CompareStamp)
            } else {
                config.store.ignores_conditions()
            };
            let is_permitted_race = is_checked
                && config.has(ModelRule::HeadBeforeDelete)
                && config.has(ModelRule::DeleteRecordedVersion);
            match arrival {
                _ if !is_permitted_race => self.report(ModelViolation::DestroyedExternalObject),
                Arrival::Immediate => self.history.has_delete_race = true,
                Arrival::Delayed => self.history.has_delayed_delete_race = true,
            }
        }
        self.objects[key] = Object::default();
        true
    }

    /// Returns the state in which `request` has been sent but got no response, or `None` if the
    /// budget allows no more of those.
    pub(crate) fn with_delayed(mut self, sender: Actor, request: Request) -> Option<Self> {
        self.budget.delays = self.budget.delays.checked_sub(1)?;
        let slot = self.delayed.iter_mut().find(|slot| slot.is_none())?;
        *slot = Some(DelayedRequest { request, sender });
        Some(self)
    }

    /// Returns whether a request can still change the object `key`. The model has no clock, so an
    /// actor waits for the expiry of a request by taking no step while this is true.
    pub(crate) fn has_delayed_request(&self, key: Key) -> bool {
        let mut requests = self.delayed.iter().flatten();
        requests.any(|delayed| match delayed.request {
            Request::Put(write) | Request::CompleteUpload(write) => write.key == key,
            Request::Copy(copy) => copy.source == key || copy.destination.key == key,
            Request::Delete { key: deleted, .. } => deleted == key,
            Request::CreateUpload(_) => false,
        })
    }

    /// Returns whether a request of `write` can still reach the store.
    pub(crate) fn has_delayed_request_of(&self, write: Write) -> bool {
        let mut requests = self.delayed.iter().flatten();
        requests.any(|delayed| match delayed.request {
            Request::Put(sent) | Request::CompleteUpload(sent) => sent.write_id == write.write_id,
            Request::CreateUpload(upload) => upload.write_id == write.write_id,
            Request::Copy(_) | Request::Delete { .. } => false,
        })
    }

    /// Returns whether a request on any key of `effect` can still reach the store.
    pub(crate) fn has_delayed_request_for(&self, effect: &Effect) -> bool {
        self.has_delayed_request(effect.key)
            || effect
                .destination
                .is_some_and(|destination| self.has_delayed_request(destination.key))
    }

    fn store_object(
        &mut self,
        config: &ModelConfig,
        key: Key,
        content: Token,
        write_id: Token,
    ) -> Version {
        let version = self.new_version(config, content);
        self.objects[key] = Object {
            version,
            content,
            write_id,
            stamp: Token::NONE,
            is_external: false,
            is_known: false,
            is_adopted: false,
        };
        version
    }

    fn has_unknown_external_object(&self, key: Key) -> bool {
        let object = self.objects[key];
        object.exists() && object.is_external && !object.is_known
    }

    /// Returns whether a write to `key` that replaces the version `expected` loses an external
    /// writer's object. A precondition cannot exclude a rewrite of that version, so replacing one
    /// does not count.
    fn destroys_external_object(&self, key: Key, expected: Version) -> bool {
        let object = self.objects[key];
        self.has_unknown_external_object(key)
            && !(object.is_rewrite() && object.version == expected)
    }

    /// Reports the violation, if any, that committing `copy` causes.
    fn check_copy(&mut self, copy: CopyRequest) {
        let key = copy.destination.key;
        let mut effects = self.effects.iter().flatten();
        let is_pending =
            effects.any(|effect| effect.destination.is_some() && effect.write_id == copy.write_id);
        if !is_pending && self.history.removed[key] != Token::NONE {
            self.report(ModelViolation::ResurrectedEntry);
        } else if !is_pending {
            self.report(ModelViolation::LateCopy);
        } else if self.destroys_external_object(key, copy.destination.expected) {
            self.report(ModelViolation::DestroyedExternalObject);
        }
    }

    /// Returns the most serious violation that committing `write` without an intent causes.
    fn damage_of_late_write(&self, write: Write) -> ModelViolation {
        let replaced = self.objects[write.key].content;
        let is_acknowledged = Key::ALL.into_iter().any(|path| {
            let entry = self.entries[path];
            entry.exists && entry.source == write.key && self.history.acknowledged[path] == replaced
        });
        if is_acknowledged && replaced != Token::NONE && replaced != write.content {
            ModelViolation::LostContent
        } else if self.history.removed[write.key] != Token::NONE {
            ModelViolation::ResurrectedEntry
        } else {
            ModelViolation::LateWrite
        }
    }
}
