//! Checks that the rules have no violation, and that the checker finds one if a rule is disabled.
//!
//! With `ARUSTIO_EXHAUSTIVE=1`, the tests cover every standard scenario with every store, and the
//! large scenarios.

use crate::ModelRule as Rule;
use crate::ModelViolation::{
    AbortedLiveUpload, ClearedCommittedWrite, DestroyedExternalObject, ExposedFile, LateCopy,
    Leftover, LostContent, ResurrectedEntry, StaleEntry, StuckRecovery, UnreadableFile,
    WrongSource,
};
use crate::Scenario::{
    Core, Directory, LargeDirectory, LargeFaults, LargeSequence, Multipart, OneKey, Rejection,
    Rename, Sequence, Successor, Swap, Takeover, Unlink,
};
use crate::StoreProfile::{Lax, LaxHashed, Strict, StrictHashed};
use crate::{ModelConfig, ModelViolation, Scenario, SearchEnd, StoreProfile, explore};

/// The scenarios with fewer than 30,000 states.
const SMALL_SCENARIOS: &[Scenario] = &[Directory, Sequence, Rejection];

/// The searches that a short run adds to the small scenarios, so that it has every operation and
/// every kind of fault, and a rename over a file with the same content.
const SHORT_RUN: &[(Scenario, StoreProfile)] = &[
    (Core, Strict),
    (Multipart, StrictHashed),
    (Takeover, LaxHashed),
    (Successor, LaxHashed),
    (Swap, Lax),
    (Swap, StrictHashed),
    (Unlink, StrictHashed),
    (Unlink, LaxHashed),
];

/// The searches that an exhaustive run adds to the standard scenarios.
const LARGE_RUN: &[(Scenario, StoreProfile)] = &[
    (LargeSequence, Strict),
    (LargeSequence, LaxHashed),
    (LargeFaults, Strict),
    (LargeFaults, Lax),
    (LargeDirectory, StrictHashed),
];

/// The rules that no standard scenario needs, as long as all other rules apply.
const REDUNDANT_RULES: [Rule; 2] = [Rule::CheckEntryOnPublish, Rule::ExclusiveIntents];

fn is_exhaustive() -> bool {
    std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1")
}

/// Returns a search in which disabling `rule` soon leads to a violation, and that violation.
/// Returns `None` for a redundant rule.
fn counterexample(rule: Rule) -> Option<(Scenario, StoreProfile, ModelViolation)> {
    Some(match rule {
        Rule::CheckEntryOnPublish | Rule::ExclusiveIntents => return None,
        Rule::RecordIntent => (Directory, Strict, LostContent),
        Rule::ClaimBeforeCommit => (Successor, Strict, ClearedCommittedWrite),
        Rule::AbortOnlyRecordedUploads => (Successor, Strict, AbortedLiveUpload),
        Rule::ConditionalPut => (OneKey, Strict, DestroyedExternalObject),
        Rule::RecognizeOwnWrite => (Sequence, LaxHashed, ClearedCommittedWrite),
        Rule::CheckLease => (Takeover, LaxHashed, LostContent),
        Rule::MergeSkipsChanged => (Directory, Strict, StaleEntry),
        Rule::MergeSkipsRemoved => (Directory, Strict, ResurrectedEntry),
        Rule::MergeSkipsIntents => (Directory, Strict, StaleEntry),
        Rule::MergeSkipsEffects => (Directory, LaxHashed, ResurrectedEntry),
        Rule::AwaitEffects => (Sequence, Strict, WrongSource),
        Rule::RecordEffectAtomically => (Rename, Strict, ResurrectedEntry),
        Rule::DeleteRecordedVersion => (Multipart, Strict, DestroyedExternalObject),
        Rule::CompareStamp => (Rename, StrictHashed, DestroyedExternalObject),
        Rule::MergeRecordsStamp => (Multipart, StrictHashed, ResurrectedEntry),
        Rule::ConditionalCopySource => (Rename, Strict, WrongSource),
        Rule::ConditionalCopyDestination => (Rename, LaxHashed, DestroyedExternalObject),
        Rule::CopyBeforeDelete => (Rename, Strict, LostContent),
        Rule::HeadBeforeDelete => (Multipart, LaxHashed, DestroyedExternalObject),
        Rule::ResumeEffects => (Rename, Strict, StuckRecovery),
        Rule::FinishedEffectIsRemoval => (Directory, Strict, ResurrectedEntry),
        Rule::ClearedIntentIsRemoval => (OneKey, StrictHashed, ResurrectedEntry),
        Rule::NewSourceIsChange => (Rename, LaxHashed, LostContent),
        Rule::NewDirectoryIsRemoval => (Directory, Strict, ResurrectedEntry),
        Rule::AwaitIntents => (Sequence, Strict, LostContent),
        Rule::CopyHasWriteId => (Rename, LaxHashed, ResurrectedEntry),
        Rule::VerifyCopy => (Rename, Strict, WrongSource),
        Rule::UndoRename => (Rename, Strict, StuckRecovery),
        Rule::RestoreEntry => (Rejection, Strict, ExposedFile),
        Rule::RestoreAsPrivate => (Rejection, Strict, ExposedFile),
        Rule::AwaitDeparture => (Swap, Lax, LostContent),
        Rule::KeepQueuedEntry => (Swap, Strict, ResurrectedEntry),
        Rule::RecordSourceBeforeDelete => (Sequence, Strict, UnreadableFile),
        Rule::ClaimEffects => (Rename, LaxHashed, LateCopy),
        Rule::FenceWriters => (Multipart, LaxHashed, ClearedCommittedWrite),
        Rule::FenceExecutors => (Rename, LaxHashed, ResurrectedEntry),
        Rule::CheckAfterExpiry => (Takeover, Strict, ResurrectedEntry),
        Rule::AbortBeforeCheck => (Multipart, LaxHashed, Leftover),
        Rule::MultipartCopy => (Rename, LaxHashed, DestroyedExternalObject),
    })
}

/// Explores `scenario` without the rules `disabled`, and asserts that it has no violation.
fn assert_safe(scenario: Scenario, store: StoreProfile, disabled: &[Rule]) {
    let config = ModelConfig::new(scenario, store).without(disabled);
    let found = explore(&config, SearchEnd::FirstViolation);
    let report = format!("{scenario:?} {store:?} without {disabled:?}: {found}");
    assert!(found.violations.is_empty(), "{report}");
    assert!(
        found.is_complete || Scenario::LARGE.contains(&scenario),
        "{report}"
    );
    assert!(found.delete_race.is_none() || store != Strict, "{report}");
    print!("{report}");
}

fn assert_safe_with_every_store(disabled: &[Rule]) {
    let scenarios = if is_exhaustive() {
        Scenario::STANDARD
    } else {
        SMALL_SCENARIOS
    };
    for &scenario in scenarios {
        for &store in StoreProfile::ALL {
            assert_safe(scenario, store, disabled);
        }
    }
}

#[test]
fn the_rules_have_no_violation() {
    assert_safe_with_every_store(&[]);
    for &(scenario, store) in if is_exhaustive() {
        LARGE_RUN
    } else {
        SHORT_RUN
    } {
        assert_safe(scenario, store, &[]);
    }
}

#[test]
fn disabling_a_necessary_rule_yields_a_counterexample() {
    for &rule in Rule::ALL {
        let Some((scenario, store, violation)) = counterexample(rule) else {
            assert!(REDUNDANT_RULES.contains(&rule), "{rule:?}");
            continue;
        };
        let config = ModelConfig::new(scenario, store).without(&[rule]);
        let found = explore(&config, SearchEnd::FirstViolation);
        let trace = found
            .violations
            .get(&violation)
            .map(|example| &example.trace);
        assert!(
            trace.is_some_and(|trace| !trace.is_empty()),
            "{scenario:?} {store:?} without {rule:?}: expected {violation:?}, found {found}"
        );
    }
}

#[test]
fn disabling_a_redundant_rule_yields_no_counterexample() {
    for rule in REDUNDANT_RULES {
        assert_safe_with_every_store(&[rule]);
    }
}
