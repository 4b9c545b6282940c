//! A client that writes a file: it commits the object in the store, and then publishes the entry.

use crate::config::{ModelConfig, Operation};
use crate::ids::{Actor, ClientId, Version};
use crate::rules::ModelRule;
use crate::state::{Activity, Intent, Request, State, Upload, WriteStep, Writing};
use crate::successors::Successors;

pub(super) struct Writer<'a> {
    pub(super) state: &'a State,
    pub(super) config: &'a ModelConfig,
    pub(super) client: ClientId,
    pub(super) writing: Writing,
}

impl Writer<'_> {
    /// Adds the possible steps of the write.
    pub(super) fn steps(&self, out: &mut Successors) {
        match self.writing.step {
            WriteStep::CreateUpload | WriteStep::Commit { .. } if self.is_fenced() => {
                out.push(
                    self.finished(),
                    self.client,
                    "stops, because its lease has expired",
                );
            }
            WriteStep::CreateUpload => self.create_upload(out),
            WriteStep::RetryCreateUpload => self.retry(WriteStep::CreateUpload, out),
            WriteStep::RecordUploadId => self.record_upload_id(out),
            WriteStep::AbortUpload => {
                let mut next = self.finished();
                self.abort_uploads(&mut next);
                out.push(next, self.client, "aborts its upload and stops");
            }
            WriteStep::Claim => self.claim(out),
            WriteStep::Commit { is_multipart } => self.commit(is_multipart, out),
            WriteStep::RetryCommit { is_multipart } => {
                self.retry(WriteStep::Commit { is_multipart }, out);
                if !is_multipart {
                    self.retry_as_upload(out);
                }
            }
            WriteStep::CheckObject => self.check_object(out),
            WriteStep::Publish => self.publish(out),
            WriteStep::ReportConflict => self.report_conflict(out),
        }
    }

    fn create_upload(&self, out: &mut Successors) {
        let write = self.writing.write;
        let upload = Upload {
            key: write.key,
            write_id: write.write_id,
            content: write.content,
            is_recorded: false,
        };
        let mut next = self.at(WriteStep::RecordUploadId);
        if next.create_upload(upload) {
            out.push(next, self.client, "creates a multipart upload");
        }
        let next = self.at(WriteStep::RetryCreateUpload);
        if let Some(next) =
            next.with_delayed(Actor::Client(self.client), Request::CreateUpload(upload))
        {
            out.push(next, self.client, "creates a multipart upload: no response");
        }
    }

    fn record_upload_id(&self, out: &mut Successors) {
        let must_claim = self.config.has(ModelRule::ClaimBeforeCommit)
            && self.intent().is_some_and(|intent| !intent.is_claimed);
        let (step, outcome) = if !self.can_send_commands() {
            (WriteStep::AbortUpload, "rejected")
        } else if must_claim {
            (WriteStep::Claim, "done")
        } else {
            (WriteStep::Commit { is_multipart: true }, "done")
        };
        let mut next = self.at(step);
        next.log_index += 1;
        if self.has_lease()
            && let Some(intent) = &mut next.intents[self.client]
        {
            intent.has_upload_id = true;
            let write_id = intent.write.write_id;
            let mut uploads = next.uploads.iter_mut().flatten();
            if let Some(upload) = uploads.find(|it| it.write_id == write_id) {
                upload.is_recorded = true;
            }
        }
        out.push(
            next,
            self.client,
            format_args!("records the upload ID: {outcome}"),
        );
    }

    fn claim(&self, out: &mut Successors) {
        let write = self.writing.write;
        let key = write.key;
        let Some(intent) = self.intent().filter(|_| self.can_send_commands()) else {
            let next = self.at(WriteStep::AbortUpload);
            return out.push(next, self.client, format_args!("claims {key}: rejected"));
        };
        if self.state.blocks_writer(self.config, key) {
            return;
        }
        let (step, outcome) = if self.state.current_version(key) == write.expected {
            (WriteStep::Commit { is_multipart: true }, "done")
        } else {
            (WriteStep::ReportConflict, "the entry has changed")
        };
        let mut next = self.at(step);
        next.log_index += 1;
        next.create_parent(self.config, key);
        next.intents[self.client] = Some(Intent {
            is_claimed: true,
            ..intent
        });
        out.push(next, self.client, format_args!("claims {key}: {outcome}"));
    }

    fn commit(&self, is_multipart: bool, out: &mut Successors) {
        let write = self.writing.write;
        let key = write.key;
        let mut next = *self.state;
        let (name, request, written) = if is_multipart {
            (
                "complete",
                Request::CompleteUpload(write),
                next.complete_upload(self.config, write),
            )
        } else {
            ("PUT", Request::Put(write), next.put(self.config, write))
        };
        let step = if written.is_none() || self.must_check_after_expiry() {
            WriteStep::CheckObject
        } else {
            WriteStep::Publish
        };
        self.advance(&mut next, step, written.unwrap_or(Version::NONE));
        let outcome = if written.is_some() {
            "done"
        } else {
            "rejected"
        };
        out.push(next, self.client, format_args!("{name} {key}: {outcome}"));

        let next = self.at(WriteStep::RetryCommit { is_multipart });
        if let Some(next) = next.with_delayed(Actor::Client(self.client), request) {
            out.push(next, self.client, format_args!("{name} {key}: no response"));
        }
    }

    fn retry(&self, step: WriteStep, out: &mut Successors) {
        out.push(self.at(step), self.client, "decides to retry");
    }

    /// Adds the step that replaces an expired PUT, which may have been applied, with an upload.
    fn retry_as_upload(&self, out: &mut Successors) {
        if self.config.allows(Operation::MultipartWrite) && !self.awaits_expiry() {
            let next = self.at(WriteStep::CreateUpload);
            out.push(next, self.client, "decides to retry as a multipart upload");
        }
    }

    fn check_object(&self, out: &mut Successors) {
        if self.must_check_after_expiry() {
            return;
        }
        let key = self.writing.write.key;
        let object = self.state.objects[key];
        let is_own = object.write_id == self.writing.write.write_id;
        if self.config.has(ModelRule::RecognizeOwnWrite) && is_own {
            let mut next = *self.state;
            self.advance(&mut next, WriteStep::Publish, object.version);
            out.push(next, self.client, format_args!("HEAD {key}: its own write"));
        } else {
            let next = self.at(WriteStep::ReportConflict);
            out.push(next, self.client, format_args!("HEAD {key}: a conflict"));
        }
    }

    fn publish(&self, out: &mut Successors) {
        if self.awaits_expiry() || self.abort_unused_upload(out) {
            return;
        }
        let write = self.writing.write;
        let mut next = self.finished();
        next.log_index += 1;
        if self.can_send_commands() && self.intent().is_some() {
            next.intents[self.client] = None;
        }
        let outcome = if !self.can_send_commands() {
            "rejected, because its lease has expired"
        } else if next.publish(self.config, write, self.writing.written) {
            "acknowledged"
        } else {
            "rejected, because the entry has changed"
        };
        out.push(
            next,
            self.client,
            format_args!("publishes {}: {outcome}", write.key),
        );
    }

    /// Adds the step that aborts the writer's upload, if an earlier PUT has made it unnecessary.
    fn abort_unused_upload(&self, out: &mut Successors) -> bool {
        let mut next = *self.state;
        let is_own = |it: &Upload| it.is_recorded && it.write_id == self.writing.write.write_id;
        let has_aborted =
            next.uploads.iter().flatten().any(is_own) && self.abort_uploads(&mut next);
        if has_aborted {
            out.push(next, self.client, "aborts its unused upload");
        }
        has_aborted
    }

    fn report_conflict(&self, out: &mut Successors) {
        let mut next = *self.state;
        if self.abort_uploads(&mut next) {
            out.push(next, self.client, "aborts its upload");
        } else if !self.awaits_expiry() {
            let mut next = self.finished();
            next.log_index += 1;
            if self.has_lease() {
                next.clear_intent(self.config, self.client);
            }
            out.push(
                next,
                self.client,
                "clears its intent and reports a conflict",
            );
        }
    }

    fn abort_uploads(&self, next: &mut State) -> bool {
        next.abort_uploads(self.config, self.writing.write, true)
    }

    /// Returns the intent of this write, unless recovery has ended it.
    fn intent(&self) -> Option<Intent> {
        self.state.intents[self.client]
            .filter(|intent| intent.write.write_id == self.writing.write.write_id)
    }

    fn has_lease(&self) -> bool {
        self.intent().is_some_and(|intent| intent.has_lease)
    }

    fn has_lost_lease(&self) -> bool {
        self.config.has(ModelRule::RecordIntent) && !self.has_lease()
    }

    /// Returns whether the writer must not send more requests to the store.
    fn is_fenced(&self) -> bool {
        self.config.has(ModelRule::FenceWriters) && self.has_lost_lease()
    }

    fn can_send_commands(&self) -> bool {
        !(self.config.has(ModelRule::CheckLease) && self.has_lost_lease())
    }

    fn awaits_expiry(&self) -> bool {
        self.config.has(ModelRule::FenceWriters)
            && self.state.has_delayed_request_of(self.writing.write)
    }

    fn must_check_after_expiry(&self) -> bool {
        self.config.has(ModelRule::CheckAfterExpiry) && self.awaits_expiry()
    }

    /// Returns a copy of the state in which the writer's next step is `step`.
    fn at(&self, step: WriteStep) -> State {
        let mut next = *self.state;
        self.advance(&mut next, step, self.writing.written);
        next
    }

    fn advance(&self, next: &mut State, step: WriteStep, written: Version) {
        next.clients[self.client].activity = Activity::Writing(Writing {
            step,
            written,
            ..self.writing
        });
    }

    /// Returns a copy of the state in which the client is idle.
    fn finished(&self) -> State {
        let mut next = *self.state;
        next.clients[self.client].activity = Activity::Idle;
        next
    }
}
