//! One state of the model: the store, the namespace, the actors and the requests in flight.
//!
//! A state is small and `Copy`. A step copies it and changes the copy.

use crate::config::{Budget, ModelConfig};
use crate::ids::{Actor, ClientId, Key, LogIndex, PerClient, PerKey, Token, Version};
use crate::violation::ModelViolation;

#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct State {
    // The store.
    pub(crate) objects: PerKey<Object>,
    pub(crate) uploads: [Option<Upload>; 2],
    pub(crate) delayed: [Option<DelayedRequest>; 2],

    // The metadata service, which is linearizable and never fails.
    pub(crate) log_index: LogIndex,
    pub(crate) entries: PerKey<Entry>,
    /// Whether the directory `d` exists.
    pub(crate) has_directory: bool,
    pub(crate) last_root_removal: LogIndex,
    pub(crate) last_directory_removal: LogIndex,
    /// The intents and effects, by the client that recorded them.
    pub(crate) intents: PerClient<Option<Intent>>,
    pub(crate) effects: PerClient<Option<Effect>>,

    // The actors.
    pub(crate) clients: PerClient<Client>,
    pub(crate) recovery: Recovery,
    pub(crate) syncer: Syncer,

    // The checker's own records.
    pub(crate) last_version: Version,
    pub(crate) last_token: Token,
    pub(crate) budget: Budget,
    pub(crate) history: History,
}

impl State {
    /// Returns the state in which every search starts.
    pub(crate) fn initial(config: &ModelConfig) -> Self {
        let mut state = Self {
            log_index: 1,
            has_directory: true,
            last_version: Version::SHARED,
            last_token: Token::SHARED,
            budget: config.bounds.budget,
            ..Self::default()
        };
        for &key in config.bounds.initial_files {
            let content = if config.store.hashes_content() {
                Token::SHARED
            } else {
                state.new_token()
            };
            let version = state.new_version(config, content);
            state.objects[key] = Object {
                version,
                content,
                write_id: Token::NONE,
                stamp: Token::NONE,
                is_external: true,
                is_known: true,
                is_adopted: false,
            };
            state.log_index += 1;
            state.entries[key] = Entry::new(content, key, version, state.log_index);
            state.history.acknowledged[key] = content;
        }
        for client in ClientId::ALL {
            state.clients[client].operations_left = config.bounds.operation_counts[client];
        }
        state
    }

    /// Returns the version that the store gives to a new object with `content`.
    pub(crate) fn new_version(&mut self, config: &ModelConfig, content: Token) -> Version {
        if config.store.hashes_content() && content == Token::SHARED {
            return Version::SHARED;
        }
        self.last_version.0 += 1;
        self.last_version
    }

    pub(crate) fn new_token(&mut self) -> Token {
        self.last_token.0 += 1;
        self.last_token
    }

    /// Records that the current step breaks an invariant.
    pub(crate) fn report(&mut self, violation: ModelViolation) {
        self.history.violation = Some(violation);
    }
}

/// The object at a key. The default value represents a key without an object.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct Object {
    pub(crate) version: Version,
    pub(crate) content: Token,
    pub(crate) write_id: Token,
    /// What distinguishes an external writer's rewrite from the object with the same version that
    /// it replaced. Other objects need no stamp, and have [`Token::NONE`].
    pub(crate) stamp: Token,
    /// Whether an external writer created it. Only the invariants read this.
    pub(crate) is_external: bool,
    /// Whether the namespace has ever referred to it. Only the invariants read this.
    pub(crate) is_known: bool,
    /// Whether an optimistic delete has made it its target. Only the invariants read this.
    pub(crate) is_adopted: bool,
}

impl Object {
    pub(crate) fn exists(&self) -> bool {
        self.version != Version::NONE
    }

    /// Returns whether an external writer has replaced an object by this one, with the same bytes.
    pub(crate) fn is_rewrite(&self) -> bool {
        self.stamp != Token::NONE
    }
}

/// A multipart upload that has not been completed or aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Upload {
    pub(crate) key: Key,
    pub(crate) write_id: Token,
    pub(crate) content: Token,
    /// Whether an intent has had its ID, so that it can have parts.
    pub(crate) is_recorded: bool,
}

/// A request that got no response, and can still reach the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DelayedRequest {
    pub(crate) request: Request,
    pub(crate) sender: Actor,
}

/// A request that changes the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Request {
    Put(Write),
    Copy(CopyRequest),
    Delete { key: Key, version: Version },
    CompleteUpload(Write),
    CreateUpload(Upload),
}

/// A write of `content` that replaces the version `expected`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Write {
    pub(crate) key: Key,
    pub(crate) expected: Version,
    pub(crate) write_id: Token,
    pub(crate) content: Token,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CopyRequest {
    pub(crate) destination: Destination,
    pub(crate) source: Key,
    pub(crate) source_version: Version,
    pub(crate) write_id: Token,
}

/// The new key of a rename, and the version that the rename replaces there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Destination {
    pub(crate) key: Key,
    pub(crate) expected: Version,
}

/// A file in the namespace. The default value represents a path without a file.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct Entry {
    pub(crate) exists: bool,
    pub(crate) content: Token,
    /// The key that has the file's object. It differs from the file's path during a rename.
    pub(crate) source: Key,
    pub(crate) version: Version,
    pub(crate) stamp: Token,
    pub(crate) changed_at: LogIndex,
    /// Whether only the owner can read the file. A store does not record this.
    pub(crate) is_private: bool,
}

impl Entry {
    pub(crate) fn new(content: Token, source: Key, version: Version, changed_at: LogIndex) -> Self {
        Self {
            exists: true,
            content,
            source,
            version,
            stamp: Token::NONE,
            changed_at,
            is_private: false,
        }
    }
}

/// The record of a write that has started but not finished.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Intent {
    pub(crate) write: Write,
    /// Whether the writer's lease is still valid.
    pub(crate) has_lease: bool,
    /// Whether the writer has recorded the ID of its multipart upload.
    pub(crate) has_upload_id: bool,
    /// Whether the writer has claimed its key. Until then, the intent blocks nothing.
    pub(crate) is_claimed: bool,
}

/// The record that the object `version` at `key` has to be deleted or moved.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Effect {
    pub(crate) key: Key,
    pub(crate) version: Version,
    pub(crate) content: Token,
    pub(crate) stamp: Token,
    /// Where the object has to be copied before it is deleted, if this is a rename.
    pub(crate) destination: Option<Destination>,
    pub(crate) write_id: Token,
    pub(crate) executor: Actor,
    /// Whether the call that recorded the effect waits for it, instead of returning immediately.
    pub(crate) is_awaited: bool,
    /// Whether the file was private when the effect was recorded.
    pub(crate) was_private: bool,
}

#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct Client {
    pub(crate) operations_left: u8,
    pub(crate) activity: Activity,
}

impl Client {
    pub(crate) const CRASHED: Self = Self {
        operations_left: 0,
        activity: Activity::Crashed,
    };
}

/// What a client is doing.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) enum Activity {
    #[default]
    Idle,
    Writing(Writing),
    /// It has yet to record the effect of its command, which only a disabled rule allows.
    RecordingEffect(Effect),
    /// It is about to check whether it still has to execute its effect.
    CheckingEffect(Effect),
    Executing(Execution),
    Crashed,
}

/// The progress of a client's write.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Writing {
    pub(crate) write: Write,
    pub(crate) step: WriteStep,
    /// The version of the new object, once the writer has received it.
    pub(crate) written: Version,
}

/// The next step of a writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WriteStep {
    CreateUpload,
    RetryCreateUpload,
    RecordUploadId,
    /// Abort the upload, because the command that records its ID was rejected.
    AbortUpload,
    /// Claim the key for the completion of the upload.
    Claim,
    Commit {
        is_multipart: bool,
    },
    RetryCommit {
        is_multipart: bool,
    },
    /// Check whether the object at the key is the writer's own.
    CheckObject,
    Publish,
    ReportConflict,
}

/// The progress of an executor, with its own copy of the effect.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Execution {
    pub(crate) effect: Effect,
    pub(crate) step: EffectStep,
    /// The version of a rename's copy, once the executor has received it.
    pub(crate) copied: Version,
    /// Whether this is an optimistic delete that has not checked the object's version.
    pub(crate) is_unchecked: bool,
    /// Whether a request got no response.
    pub(crate) is_retried: bool,
}

impl Execution {
    pub(crate) fn new(effect: Effect) -> Self {
        let step = match effect.destination {
            Some(_) => EffectStep::CheckDestination,
            None => EffectStep::StartDelete,
        };
        Self {
            effect,
            step,
            copied: Version::NONE,
            is_unchecked: false,
            is_retried: false,
        }
    }
}

/// The next step of an executor. A delete has only the first seven.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum EffectStep {
    /// Send the HEAD that precedes the DELETE, or the DELETE if no HEAD is needed.
    StartDelete,
    Delete,
    RetryDelete,
    /// Adopt the version that the store has, because an optimistic delete has missed it.
    Retarget,
    Finish,
    /// Retry or undo the effect, because the store has rejected a request.
    HandleRejection,
    Undo,
    CheckDestination,
    Copy,
    RetryCopy,
    /// Check whether an earlier copy succeeded, because the source is no longer there.
    FindCopy,
    RecordSource,
    /// Remove the renamed file, because an external writer has destroyed its object.
    RemoveLostFile,
    /// Stop, because the source was deleted before the copy, which only a disabled rule allows.
    Fail,
}

/// What the server is recovering. `owner` is the client that recorded the intent or effect.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) enum Recovery {
    #[default]
    Idle,
    Intent {
        owner: ClientId,
        write_id: Token,
        step: RecoveryStep,
    },
    Effect {
        owner: ClientId,
        execution: Execution,
    },
}

/// The next step of the recovery of an intent.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) enum RecoveryStep {
    CheckObject,
    Publish(Version),
    AbortUpload,
    ClearIntent,
}

/// The progress of the client that syncs one key with the store.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) enum Syncer {
    #[default]
    Idle,
    Started {
        key: Key,
        started_at: LogIndex,
    },
    Listed(Listing),
}

/// What the store returned for one key, after the log index `started_at` was read.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Listing {
    pub(crate) key: Key,
    pub(crate) started_at: LogIndex,
    pub(crate) version: Version,
    pub(crate) stamp: Token,
    pub(crate) content: Token,
}

/// What the invariants need to know about the past. No actor bases a decision on it.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub(crate) struct History {
    /// The content that each path must have. An external change of its key ends that guarantee.
    pub(crate) acknowledged: PerKey<Token>,
    /// The content that was deleted or renamed from each path, and must not return to it.
    pub(crate) removed: PerKey<Token>,
    /// The content of a renamed file whose destination an external writer has taken. It must remain
    /// under some path.
    pub(crate) displaced: Token,
    /// Whether a client has made a file private, and no call was waiting for a change of that file.
    /// The scenario that allows this has only one file.
    pub(crate) has_secret: bool,
    /// Whether the source of a rename has returned after its copy was made.
    pub(crate) has_both_paths: bool,
    pub(crate) violation: Option<ModelViolation>,
    /// Whether an immediate or a delayed DELETE has removed an object that an external writer
    /// created after the HEAD. This race is not a violation.
    pub(crate) has_delete_race: bool,
    pub(crate) has_delayed_delete_race: bool,
}
