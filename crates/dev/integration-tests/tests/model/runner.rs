//! Runs the steps of a seed, and shrinks a failing sequence to the few steps that cause the
//! failure.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use crate::model::check;
use crate::model::step::{CLIENTS, Step, generate_steps};
use crate::model::tree::{MOUNTS, Tree, is_below, mount_index_of};
use crate::model::world::World;

/// The number of steps between two full comparisons with the model.
const FULL_CHECK_INTERVAL: usize = 50;
/// A periodic comparison with the model reads the contents of only every `FILE_SAMPLE_STRIDE`-th
/// file.
const FILE_SAMPLE_STRIDE: usize = 8;
/// A timeout that only a step that hangs can reach.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of replays used to shrink a failing sequence.
const MAX_SHRINK_ATTEMPTS: usize = 120;

/// The input of one random test run: the seed that determines the test setup and the operations,
/// and the number of operations to generate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seed {
    pub(crate) number: u64,
    pub(crate) steps: usize,
}

/// A step after which the file system differed from the model.
#[derive(Debug)]
pub(crate) struct Failure {
    step_index: usize,
    pub(crate) message: String,
}

impl Seed {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        self.run_isolated(generate_steps(self.number, self.steps), FULL_CHECK_INTERVAL)
            .await
    }

    /// Runs `steps`, comparing the whole file system with the model after each one, and panics on a
    /// mismatch.
    pub(crate) async fn check(self, steps: Vec<Step>) {
        self.run_isolated(steps, 1).await.unwrap();
    }

    /// Runs `steps` in a new `World` (a server with its stores and clients), comparing the whole
    /// file system with the model every `check_interval` steps. A panic is also returned as a
    /// failure.
    async fn run_isolated(self, steps: Vec<Step>, check_interval: usize) -> Result<(), Failure> {
        let last = steps.len() - 1;
        let task =
            tokio::spawn(async move { run_steps(self.number, &steps, check_interval).await });
        task.await.unwrap_or_else(|panicked| {
            Err(Failure {
                step_index: last,
                message: panicked.to_string(),
            })
        })
    }

    /// Shrinks the failing sequence. Returns a report with the shortest failing sequence found and
    /// the command that reproduces the failure.
    pub(crate) async fn shrink(self, failure: Failure) -> String {
        let mut steps = generate_steps(self.number, self.steps);
        steps.truncate(failure.step_index + 1);
        let mut message = failure.message;
        let mut attempts = 0;
        let mut chunk_len = steps.len();
        // The first attempt removes no steps. It only adds a full comparison after each step, to
        // find the first one that fails.
        let mut from = steps.len();
        while chunk_len > 0 && attempts < MAX_SHRINK_ATTEMPTS {
            let mut candidate = steps.clone();
            candidate.drain(from.min(steps.len())..(from + chunk_len).min(steps.len()));
            attempts += 1;
            if candidate.is_empty() {
                from += chunk_len
            } else {
                match self.run_isolated(candidate.clone(), 1).await {
                    Err(failure) => {
                        candidate.truncate(failure.step_index + 1);
                        (steps, message) = (candidate, failure.message);
                    }
                    Ok(()) => from += chunk_len,
                }
            }
            if from >= steps.len() {
                (from, chunk_len) = (0, chunk_len.min(steps.len()) / 2);
            }
        }
        let mut report = format!("seed {}: {message}\n", self.number);
        for step in &steps {
            let _ = writeln!(report, "  {step:?}");
        }
        let _ = write!(
            report,
            "to reproduce: ARUSTIO_MODEL_SEED={} ARUSTIO_MODEL_STEPS={} cargo test --workspace \
             --test library model::",
            self.number, self.steps
        );
        report
    }
}

async fn run_steps(number: u64, steps: &[Step], check_interval: usize) -> Result<(), Failure> {
    let mut world = World::start(number).await;
    let mut tree = Tree::new();
    for (step_index, step) in steps.iter().enumerate() {
        let full_check = (step_index + 1) % check_interval == 0 || step_index + 1 == steps.len();
        let file_stride = if check_interval == 1 || step_index + 1 == steps.len() {
            1
        } else {
            FILE_SAMPLE_STRIDE
        };
        let client = (step_index / check_interval) % CLIENTS;
        let result = async {
            run_step(&mut world, &mut tree, step).await?;
            if full_check {
                check::everything(&world, &tree, client, file_stride).await
            } else {
                Ok(())
            }
        };
        let result = tokio::time::timeout(STEP_TIMEOUT, result).await;
        let result = result.unwrap_or_else(|_| Err("the step timed out".to_owned()));
        result.map_err(|message| Failure {
            step_index,
            message: format!("step {step_index}, {step:?}: {message}"),
        })?;
    }
    world.shut_down().await;
    Ok(())
}

async fn run_step(world: &mut World, tree: &mut Tree, step: &Step) -> Result<(), String> {
    sync_if_needed(world, tree, step).await?;
    let actual = world.execute(step, tree).await;
    let expected = tree.apply(step);
    if let Step::External { mount_index, .. } = step
        && step.is_followed_by_sync()
    {
        tree.drop_empty_implicit_dirs(*mount_index);
    }
    check::step_result(step, expected, actual, tree)
}

/// Syncs the mounts that `step` depends on with their stores, so that the step's result is
/// deterministic. For example, an empty directory that existed only as a prefix of other keys
/// disappears at the next sync.
async fn sync_if_needed(world: &World, tree: &mut Tree, step: &Step) -> Result<(), String> {
    if matches!(step, Step::External { .. }) {
        return Ok(());
    }
    let covers_subtree = matches!(step, Step::Count { .. } | Step::Delete { .. });
    let paths = step.paths();
    let matters = |loose: &String| {
        paths.iter().any(|path| {
            *path == loose.as_str()
                || is_below(path, loose)
                || (covers_subtree && is_below(loose, path))
        })
    };
    let loose = tree.empty_implicit_dirs().into_iter().filter(matters);
    let mut mount_indexes: BTreeSet<_> = loose.filter_map(|path| mount_index_of(&path)).collect();
    if let Step::Count { path, .. } = step {
        // A count uses the entries that the namespace already has, so sync mounts that may have
        // unsynced external changes.
        let inside = |mount_index: &usize| {
            MOUNTS[*mount_index].always_sync && is_below(MOUNTS[*mount_index].path, path)
        };
        mount_indexes.extend((0..MOUNTS.len()).filter(inside));
        mount_indexes
            .extend(mount_index_of(path).filter(|mount_index| MOUNTS[*mount_index].always_sync));
    }
    for mount_index in mount_indexes {
        let synced = world.sync(0, MOUNTS[mount_index].path).await;
        synced.map_err(|error| format!("failed to sync a store: {error}"))?;
        tree.drop_empty_implicit_dirs(mount_index);
    }
    Ok(())
}
