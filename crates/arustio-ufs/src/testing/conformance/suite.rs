//! The list of conformance checks, and the functions that run them.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;

use super::StoreUnderTest;

struct Check {
    name: &'static str,
    run: fn(&StoreUnderTest) -> LocalBoxFuture<'_, ()>,
}

macro_rules! checks {
    ($($name:ident,)*) => {
        &[$(Check {
            name: stringify!($name),
            run: |fixture| super::$name(fixture).boxed_local(),
        }),*]
    };
}

const BASIC_CHECKS: &[Check] = checks![
    written_objects_round_trip,
    range_reads_return_the_requested_bytes,
    reads_never_mix_versions,
    writes_enforce_preconditions,
    deletes_enforce_preconditions,
    uploads_appear_atomically,
    uploads_enforce_preconditions,
    uploads_with_an_early_precondition_enforce_it,
    orphaned_uploads_can_be_listed_and_aborted,
    copies_enforce_both_preconditions,
    link_flag_is_stored_and_copied,
    renames_enforce_both_preconditions,
    listings_are_complete_and_in_order,
    listings_resume_where_a_page_ended,
    markers_are_directories,
    racing_creators_have_one_winner,
    missing_objects_cannot_be_replaced,
    uploads_may_be_empty,
    uploads_report_their_age,
];

const STREAMED_PART_CHECKS: &[Check] = checks![
    resumed_uploads_complete_the_selected_parts,
    failed_part_bodies_store_nothing,
    aborted_uploads_cannot_be_resumed,
];

/// Runs all the checks that apply to every store. Panics on the first failure.
pub async fn all(fixture: &StoreUnderTest) {
    for check in BASIC_CHECKS.iter().chain(STREAMED_PART_CHECKS) {
        (check.run)(fixture).await;
    }
}

/// Runs the checks of [`all`] that apply to a bucket that requires a digest of each request body. A
/// streamed part may have none. Panics on the first failure.
pub async fn all_except_streamed_parts(fixture: &StoreUnderTest) {
    for check in BASIC_CHECKS {
        (check.run)(fixture).await;
    }
}

/// Runs every check of [`all`], and returns the names of those that fail. The panic hook reports the
/// reasons.
pub async fn failed_checks(fixture: &StoreUnderTest) -> Vec<&'static str> {
    let mut failed = Vec::new();
    for check in BASIC_CHECKS.iter().chain(STREAMED_PART_CHECKS) {
        let run = AssertUnwindSafe((check.run)(fixture));
        if run.catch_unwind().await.is_err() {
            failed.push(check.name);
        }
    }
    failed
}
