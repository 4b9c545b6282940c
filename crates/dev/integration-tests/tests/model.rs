//! Model-based test that compares the whole file system with a simple in-memory tree.
//!
//! A seed generates steps: writes, reads, listings, counts, moves, deletes, syncs, and external
//! changes to the stores. Real clients execute them against a real server and real stores, and the
//! model tree defines the expected result. Each step's result is compared with the model.
//! Periodically, so is every entry in the namespace and every byte in the stores.
//!
//! All limits on the size of a command or a page are tiny here, so that 20 entries exercise the
//! same code as 20,000 do in production.
//!
//! A failing seed is shrunk by replaying it with fewer and fewer steps, and the remaining steps are
//! printed. `ARUSTIO_MODEL_SEED` sets the first seed, and `ARUSTIO_MODEL_STEPS` the total number of
//! steps. `ARUSTIO_MODEL_STORE`, which is `azure`, `data-lake` or `gcs`, replaces the S3 buckets
//! with an emulator, as `cargo xtask test stores` does.

mod check;
mod runner;
mod step;
mod stores;
mod tree;
mod world;

use arustio_testkit::size::test_size;
use futures::{StreamExt as _, TryStreamExt as _};

use self::runner::Seed;
use self::step::{ExternalChange, Step};
use self::tree::Content;

/// The number of random operations per seed. Each seed runs in its own `World` (a server with its
/// stores and clients).
const STEPS_PER_SEED: usize = 500;
/// The number of seeds and their steps in a quick run. Four consecutive seeds cover the variants
/// of a `World`.
const QUICK_RUN: (usize, usize) = (4, 60);
/// The number of seeds and their steps in an exhaustive run.
const EXHAUSTIVE_RUN: (usize, usize) = (20, STEPS_PER_SEED);
/// The number of seeds that run concurrently.
const SEED_CONCURRENCY: usize = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn file_system_matches_the_model_tree() {
    let env_number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let first: u64 = env_number("ARUSTIO_MODEL_SEED").unwrap_or(1);
    let (worlds, steps) = match env_number("ARUSTIO_MODEL_STEPS").map(|steps| steps as usize) {
        Some(total) => (total.div_ceil(STEPS_PER_SEED), total.min(STEPS_PER_SEED)),
        None => test_size(QUICK_RUN, EXHAUSTIVE_RUN),
    };
    let seeds = (first..).take(worlds).map(|number| Seed { number, steps });
    let runs = futures::stream::iter(seeds).map(|seed| async move {
        match seed.run().await {
            Ok(()) => Ok(()),
            Err(failure) => {
                // Report the failure now, because shrinking takes a while.
                eprintln!("seed {}: {}", seed.number, failure.message);
                Err(seed.shrink(failure).await)
            }
        }
    });
    let runs = runs
        .buffer_unordered(SEED_CONCURRENCY)
        .try_collect::<()>()
        .await;
    if let Err(failure) = runs {
        panic!("{failure}");
    }
}

/// Replays minimized step sequences of failures that random seeds have found.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn regression_sequences_match_the_model_tree() {
    let external = |mount_index, changes| Step::External {
        client: 0,
        mount_index,
        changes,
    };
    let put = |path: &str, content| ExternalChange::Put(path.to_owned(), Content(content));
    let write = |path: &str, content| Step::Write {
        client: 0,
        path: path.to_owned(),
        content: Content(content),
        overwrite: false,
        parents: false,
    };
    // A file replaces a directory that is too large to be removed in one command.
    let many = (10..40).map(|n| put(&format!("/s3/in/d/d/{n}"), n));
    let replaced = vec![
        external(1, many.collect()),
        external(
            1,
            vec![
                ExternalChange::RemoveAll("/s3/in/d".to_owned()),
                put("/s3/in/d", 9),
            ],
        ),
    ];
    // A file replaces a directory, and their keys are on different pages of the listing.
    let between = ["a-", "a.1", "a.2", "a.3", "a.4", "a.5", "a.6"];
    let between = between.iter().zip(50..);
    let between = between.map(|(name, n)| put(&format!("/s3/{name}"), n));
    let across_pages = vec![
        external(0, between.chain([put("/s3/a/b", 60)]).collect()),
        external(
            0,
            vec![
                ExternalChange::RemoveAll("/s3/a".to_owned()),
                put("/s3/a", 61),
            ],
        ),
    ];
    // A move to a path under a former file that was deleted externally.
    let moved = vec![
        write("/now/f", 5),
        write("/now/b", 6),
        external(2, vec![ExternalChange::Remove("/now/f".to_owned())]),
        Step::Rename {
            client: 0,
            from: "/now/b".to_owned(),
            to: "/now/f/deep".to_owned(),
            replace: true,
            parents: true,
        },
    ];
    // A quick run divides the variants of a `World` among the sequences.
    for (steps, variants) in [(replaced, 0..1), (across_pages, 1..3), (moved, 3..4)] {
        for number in test_size(variants, 0..4) {
            Seed { number, steps: 0 }.check(steps.clone()).await;
        }
    }
}
