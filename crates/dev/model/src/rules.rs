//! The rules that the actors follow. Each can be disabled, to show what it prevents.

/// Defines [`ModelRule`] with a list of its variants, whose doc comments are their descriptions.
macro_rules! rules {
    ($($(#[doc = $line:literal])+ $name:ident,)+) => {
        /// A rule of the protocol.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ModelRule {
            $($(#[doc = $line])+ $name,)+
        }

        impl ModelRule {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Returns the rule as a sentence.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($line),+).trim_start(),)+
                }
            }
        }
    };
}

rules! {
    /// A writer records an intent before its first request to the store.
    RecordIntent,
    /// A writer claims its key before the request that creates the object.
    ClaimBeforeCommit,
    /// Cleanup aborts only the upload whose ID it has, and does not list those of the key.
    AbortOnlyRecordedUploads,
    /// A PUT or a completion requires the version that the writer saw when it opened the file.
    ConditionalPut,
    /// A writer recognizes its own retried write by the write id.
    RecognizeOwnWrite,
    /// A writer's commands are rejected after its lease has expired.
    CheckLease,
    /// Publishing a file requires that its entry still has the expected version.
    CheckEntryOnPublish,
    /// A merge skips an entry that changed after the listing started.
    MergeSkipsChanged,
    /// A merge adds no entry to a directory that had a removal after the listing started.
    MergeSkipsRemoved,
    /// A merge skips a key that a writer has claimed.
    MergeSkipsIntents,
    /// A merge skips a key that has an effect.
    MergeSkipsEffects,
    /// An operation waits for any effect on its keys.
    AwaitEffects,
    /// An effect is recorded in the same transaction as its change of the namespace.
    RecordEffectAtomically,
    /// An effect deletes only the object version that was recorded with it.
    DeleteRecordedVersion,
    /// A HEAD before a DELETE compares the stamp, which differs for a rewrite of the same bytes.
    CompareStamp,
    /// A merge records the stamp of an object whose version has not changed.
    MergeRecordsStamp,
    /// A copy requires the recorded version of its source.
    ConditionalCopySource,
    /// A copy requires that its destination is absent or has the version that it replaces.
    ConditionalCopyDestination,
    /// A rename deletes its source only after the copy.
    CopyBeforeDelete,
    /// If the store ignores conditions on DELETE, a HEAD first compares the version.
    HeadBeforeDelete,
    /// The server resumes the effects of other executors.
    ResumeEffects,
    /// The end of an effect counts as a removal in the directory.
    FinishedEffectIsRemoval,
    /// The end of an intent that published nothing counts as a removal in the directory.
    ClearedIntentIsRemoval,
    /// Recording the new source of a renamed file counts as a change of its entry.
    NewSourceIsChange,
    /// The creation of a directory counts as a removal in it.
    NewDirectoryIsRemoval,
    /// A key has at most one claim.
    ExclusiveIntents,
    /// A delete or rename waits for any claim on its keys.
    AwaitIntents,
    /// A copy carries the write id of its effect.
    CopyHasWriteId,
    /// An executor does not assume that any new object at the destination is its own copy.
    VerifyCopy,
    /// A rename can be undone if another writer has taken its destination.
    UndoRename,
    /// The command that undoes an effect restores its entry, and does not leave that to a sync.
    RestoreEntry,
    /// An entry returns as private, unless the call that removed it is still waiting.
    RestoreAsPrivate,
    /// A queued rename starts only after the effect that frees its destination has ended.
    AwaitDeparture,
    /// An effect is not undone while a queued rename has its old path.
    KeepQueuedEntry,
    /// The copy is recorded as the file's source before the old object is deleted.
    RecordSourceBeforeDelete,
    /// An effect has one executor at a time, and a takeover is a command.
    ClaimEffects,
    /// A writer's requests expire with its lease, and its intent ends only after that.
    FenceWriters,
    /// An executor's requests expire with its claim, and its effect ends only after that.
    FenceExecutors,
    /// After a request without a response has expired, the store is checked again.
    CheckAfterExpiry,
    /// Recovery aborts a multipart upload before it checks for the object.
    AbortBeforeCheck,
    /// If the store ignores conditions on the destination of COPY, a copy is a multipart upload
    /// with a conditional completion.
    MultipartCopy,
}
