//! The rules that the actors follow. Each can be disabled, to show what it prevents.

/// Defines [`ModelRule`] with a list of its variants, whose doc comments are their descriptions.
macro_rules! rules {
    ($($(#[doc = $line:literal])+ $name:ident,)+) => {
        /// A rule of the protocol. The labels refer to the guarantees in `docs/rules.md`.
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
    /// W3: A writer records an intent before its first request to the store.
    RecordIntent,
    /// W2: A writer claims its key before the request that creates the object.
    ClaimBeforeCommit,
    /// W3: Cleanup aborts no upload that may belong to another writer of the key.
    SpareOtherUploads,
    /// W2: A PUT or a completion requires the version that the writer saw when it opened the file.
    ConditionalPut,
    /// W2: A writer recognizes its own retried write by the write id.
    RecognizeOwnWrite,
    /// W3: A writer's commands are rejected after its lease has expired.
    CheckLease,
    /// W2: Publishing a file requires that its entry still has the expected version.
    CheckEntryOnPublish,
    /// L2: A merge skips an entry that changed after the listing started.
    MergeSkipsChanged,
    /// L2: A merge adds no entry to a directory that had a removal after the listing started.
    MergeSkipsRemoved,
    /// L2: A merge skips a key that a writer has claimed.
    MergeSkipsIntents,
    /// L2: A merge skips a key that has an effect.
    MergeSkipsEffects,
    /// P2: An operation waits for any effect on its keys.
    AwaitEffects,
    /// P1: An effect is recorded in the same transaction as its change of the namespace.
    RecordEffectAtomically,
    /// P3: An effect deletes only the object version that was recorded with it.
    DeleteRecordedVersion,
    /// P7: A HEAD before a DELETE compares the stamp, which differs for a rewrite of the same bytes.
    CompareStamp,
    /// P7: A merge records the stamp of an object whose version has not changed.
    MergeRecordsStamp,
    /// U4: A copy requires the recorded version of its source.
    ConditionalCopySource,
    /// U4: A copy requires that its destination is absent or has the version that it replaces.
    ConditionalCopyDestination,
    /// U4: A rename deletes its source only after the copy.
    CopyBeforeDelete,
    /// U7: If the store ignores conditions on DELETE, a HEAD first compares the version.
    HeadBeforeDelete,
    /// P4: The server resumes the effects of other executors.
    ResumeEffects,
    /// L2: The end of an effect counts as a removal in the directory.
    FinishedEffectIsRemoval,
    /// L2: The end of an intent that published nothing counts as a removal in the directory.
    ClearedIntentIsRemoval,
    /// L2: Recording the new source of a renamed file counts as a change of its entry.
    NewSourceIsChange,
    /// L2: The creation of a directory counts as a removal in it.
    NewDirectoryIsRemoval,
    /// W2: A key has at most one claim.
    ExclusiveIntents,
    /// W3: A delete or rename waits for any claim on its keys.
    AwaitIntents,
    /// U4: A copy carries the write id of its effect.
    CopyHasWriteId,
    /// U4: An executor does not assume that any new object at the destination is its own copy.
    VerifyCopy,
    /// U4: A rename can be undone if another writer has taken its destination.
    UndoRename,
    /// U4: The command that undoes an effect restores its entry, and does not leave that to a sync.
    RestoreEntry,
    /// U4: An entry returns as private, unless the call that removed it is still waiting.
    RestoreAsPrivate,
    /// P2: A queued rename starts only after the effect that frees its destination has ended.
    AwaitDeparture,
    /// P2: An effect is not undone while a queued rename has its old path.
    KeepQueuedEntry,
    /// U4: The copy is recorded as the file's source before the old object is deleted.
    RecordSourceBeforeDelete,
    /// P4: An effect has one executor at a time, and a takeover is a command.
    ClaimEffects,
    /// P5: A writer's requests expire with its lease, and its intent ends only after that.
    FenceWriters,
    /// P5: An executor's requests expire with its claim, and its effect ends only after that.
    FenceExecutors,
    /// P5: After a request without a response has expired, the store is checked again.
    CheckAfterExpiry,
    /// W3: Recovery aborts a multipart upload before it checks for the object.
    AbortBeforeCheck,
    /// W3: All multipart uploads of a key are listed and aborted, not only the recorded one.
    ListUploads,
    /// U7: If the store ignores conditions on the destination of COPY, a copy is a multipart upload
    /// with a conditional completion.
    MultipartCopy,
}
