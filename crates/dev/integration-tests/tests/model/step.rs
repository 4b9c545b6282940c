//! The steps of the model test, and their generation from a seed.
//!
//! Each step is self-contained, so any subsequence can be replayed on its own, and the [`Tree`]
//! defines its expected result. Most generated steps succeed, and some are expected to be rejected.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::model::tree::{Content, MOUNTS, Node, Tree, mount_index_of};

/// The number of clients in each run of the model test.
pub(crate) const CLIENTS: usize = 3;
/// The number of files in a large directory. It exceeds every limit on the number of entries that
/// one metadata command can read, change or free.
const LARGE_DIR_FILES: u32 = 25;
/// Entry names, including some that an object store sorts differently than a directory does: `a-`,
/// `a.txt`, `a/`, `a0`.
const NAMES: [&str; 8] = ["a", "a-", "a.txt", "a0", "b", "größe ü", "deep", "%2F+"];

/// One operation of a test sequence.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Write {
        client: usize,
        path: String,
        content: Content,
        overwrite: bool,
        parents: bool,
    },
    /// Reads a whole file or, if `part` is set, a series of ranges given as (start offset, bytes
    /// per read).
    Read {
        client: usize,
        path: String,
        part: Option<(u64, usize)>,
    },
    List {
        client: usize,
        path: String,
        recursive: bool,
    },
    Count {
        client: usize,
        path: String,
    },
    Mkdir {
        client: usize,
        path: String,
        parents: bool,
        exist_ok: bool,
    },
    Rename {
        client: usize,
        from: String,
        to: String,
        replace: bool,
        parents: bool,
    },
    Delete {
        client: usize,
        path: String,
        recursive: bool,
    },
    Sync {
        client: usize,
        path: String,
        recursive: bool,
    },
    Free {
        client: usize,
        path: String,
    },
    Load {
        client: usize,
        path: String,
    },
    /// An external writer changes a store directly. `client` then syncs the mount, unless the mount
    /// detects the changes on its own.
    External {
        client: usize,
        mount_index: usize,
        changes: Vec<ExternalChange>,
    },
    /// Closes a client and replaces it with a new one that has no cached state.
    RestartClient {
        client: usize,
    },
}

/// A change that an external writer makes directly in a store.
#[derive(Debug, Clone)]
pub(crate) enum ExternalChange {
    /// Creates or replaces an object.
    Put(String, Content),
    /// Deletes an object.
    Remove(String),
    /// Deletes a directory and everything under it.
    RemoveAll(String),
    /// Creates a directory marker, the entry that represents an empty directory in the store.
    PutMarker(String),
}

impl Step {
    /// Returns `true` if the test must sync the whole mount after this step, which is needed only
    /// after an external writer has changed the store.
    ///
    /// A mount that syncs on every operation detects changed files by itself. It needs the full
    /// sync only after directory changes, because it would otherwise still accept writes into a
    /// deleted directory.
    pub(crate) fn is_followed_by_sync(&self) -> bool {
        let affects_directory = |change: &ExternalChange| match change {
            ExternalChange::Put(..) | ExternalChange::Remove(_) => false,
            ExternalChange::RemoveAll(_) | ExternalChange::PutMarker(_) => true,
        };
        match self {
            Self::External {
                mount_index,
                changes,
                ..
            } => !MOUNTS[*mount_index].always_sync || changes.iter().any(affects_directory),
            _ => false,
        }
    }

    /// Returns the paths that this step operates on.
    pub(crate) fn paths(&self) -> Vec<&str> {
        match self {
            Self::Write { path, .. }
            | Self::Read { path, .. }
            | Self::List { path, .. }
            | Self::Count { path, .. }
            | Self::Mkdir { path, .. }
            | Self::Delete { path, .. }
            | Self::Sync { path, .. }
            | Self::Free { path, .. }
            | Self::Load { path, .. } => vec![path],
            Self::Rename { from, to, .. } => vec![from, to],
            Self::External { mount_index, .. } => vec![MOUNTS[*mount_index].path],
            Self::RestartClient { .. } => Vec::new(),
        }
    }
}

/// Generates `count` steps from `seed`.
pub(crate) fn generate_steps(seed: u64, count: usize) -> Vec<Step> {
    let mut generator = StepGenerator {
        rng: StdRng::seed_from_u64(seed),
        tree: Tree::new(),
        last_content: 0,
    };
    let mut steps = Vec::with_capacity(count);
    while steps.len() < count {
        let step = generator.step();
        (0..MOUNTS.len())
            .for_each(|mount_index| generator.tree.drop_empty_implicit_dirs(mount_index));
        // A rejected step leaves the generator's tree unchanged, too.
        let _ = generator.tree.apply(&step);
        steps.push(step);
    }
    steps
}

struct StepGenerator {
    rng: StdRng,
    tree: Tree,
    last_content: u32,
}

impl StepGenerator {
    fn usually(&mut self) -> bool {
        self.rng.random_bool(0.8)
    }

    fn step(&mut self) -> Step {
        let client = self.rng.random_range(0..CLIENTS);
        match self.rng.random_range(0..100) {
            0..22 => Step::Write {
                client,
                path: self.random_path(),
                content: self.file_or_link(),
                overwrite: self.usually(),
                parents: self.usually(),
            },
            22..36 => Step::Read {
                client,
                path: self.existing_file(),
                part: self.part(),
            },
            36..42 => Step::List {
                client,
                path: self.existing_dir(),
                recursive: self.rng.random_bool(0.3),
            },
            42..46 => Step::Count {
                client,
                path: self.existing_dir(),
            },
            46..54 => Step::Mkdir {
                client,
                path: self.random_path(),
                parents: self.usually(),
                exist_ok: self.usually(),
            },
            54..70 => self.rename(client),
            70..80 => Step::Delete {
                client,
                path: self.existing_path(),
                recursive: self.usually(),
            },
            80..83 => Step::Sync {
                client,
                path: self.existing_path(),
                recursive: self.rng.random_bool(0.5),
            },
            83..85 => Step::Free {
                client,
                path: self.existing_path(),
            },
            85..87 => Step::Load {
                // The second one has no cache.
                client: client / 2 * 2,
                path: self.existing_path(),
            },
            87..99 => self.external_step(client),
            _ => Step::RestartClient { client },
        }
    }

    fn rename(&mut self, client: usize) -> Step {
        let from = self.existing_path();
        let mut to = self.random_path();
        if self.usually() {
            // Prefer a target in the same mount, because a rename across mounts is always rejected.
            let mount_index = mount_index_of(&from);
            for _ in 0..8 {
                if mount_index_of(&to) == mount_index {
                    break;
                }
                to = self.random_path();
            }
        }
        Step::Rename {
            client,
            from,
            to,
            replace: self.rng.random_bool(0.5),
            parents: self.rng.random_bool(0.3),
        }
    }

    fn external_step(&mut self, client: usize) -> Step {
        let mount_index = self.rng.random_range(0..MOUNTS.len());
        let changes = match self.rng.random_range(0..10) {
            0 => {
                let dir = self.random_path_in(mount_index);
                let from = self.rng.random_range(0..LARGE_DIR_FILES);
                let path = |n: u32| format!("{dir}/n{n:02}");
                let names = from..from + LARGE_DIR_FILES;
                names
                    .map(|n| ExternalChange::Put(path(n), self.content()))
                    .collect()
            }
            _ => {
                let count = self.rng.random_range(1..5);
                (0..count).map(|_| self.change(mount_index)).collect()
            }
        };
        Step::External {
            client,
            mount_index,
            changes,
        }
    }

    fn change(&mut self, mount_index: usize) -> ExternalChange {
        let paths_of_kind = |is_file: bool, tree: &Tree| -> Vec<String> {
            let in_mount = tree
                .nodes
                .iter()
                .filter(|(path, _)| mount_index_of(path) == Some(mount_index));
            let matching = in_mount.filter(|(_, found)| matches!(found, Node::File(_)) == is_file);
            matching.map(|(path, _)| path.clone()).collect()
        };
        let files = paths_of_kind(true, &self.tree);
        let dirs = paths_of_kind(false, &self.tree);
        match self.rng.random_range(0..10) {
            0..3 => ExternalChange::Put(self.random_path_in(mount_index), self.content()),
            3..5 => match files.choose(&mut self.rng).cloned() {
                Some(path) => ExternalChange::Put(path, self.content()),
                None => ExternalChange::Put(self.random_path_in(mount_index), self.content()),
            },
            5..8 => match files.choose(&mut self.rng).cloned() {
                Some(path) => ExternalChange::Remove(path),
                None => ExternalChange::PutMarker(self.random_path_in(mount_index)),
            },
            8 => match dirs.choose(&mut self.rng).cloned() {
                Some(path) => ExternalChange::RemoveAll(path),
                None => ExternalChange::PutMarker(self.random_path_in(mount_index)),
            },
            _ => ExternalChange::PutMarker(self.random_path_in(mount_index)),
        }
    }

    fn content(&mut self) -> Content {
        self.last_content += 1;
        Content(self.last_content)
    }

    fn file_or_link(&mut self) -> Content {
        let Content(number) = self.content();
        if self.rng.random_bool(0.15) {
            Content(number | Content::LINK)
        } else {
            Content(number)
        }
    }

    fn part(&mut self) -> Option<(u64, usize)> {
        let part = self.rng.random_bool(0.5);
        part.then(|| {
            let from = self.rng.random_range(0..3000);
            (from, self.rng.random_range(1..40_000))
        })
    }

    /// Returns a random path that may or may not exist.
    fn random_path(&mut self) -> String {
        match self.rng.random_range(0..100) {
            0..2 => format!("/outside/{}", self.random_name()),
            2..4 => self.existing_path(),
            _ => {
                let mount_index = self.rng.random_range(0..MOUNTS.len());
                self.random_path_in(mount_index)
            }
        }
    }

    fn random_path_in(&mut self, mount_index: usize) -> String {
        let mut path = MOUNTS[mount_index].path.to_owned();
        for _ in 0..self.rng.random_range(1..=3) {
            path = format!("{path}/{}", self.random_name());
        }
        path
    }

    fn random_name(&mut self) -> &'static str {
        NAMES[self.rng.random_range(0..NAMES.len())]
    }

    fn existing_file(&mut self) -> String {
        self.existing_path_where(|node| matches!(node, Node::File(_)))
    }

    fn existing_dir(&mut self) -> String {
        self.existing_path_where(|node| matches!(node, Node::Dir { .. }))
    }

    /// Returns a random path that almost always exists.
    fn existing_path(&mut self) -> String {
        self.existing_path_where(|_| true)
    }

    /// Returns a random path whose node almost always matches `predicate`. Every parent directory
    /// is equally likely, regardless of how many entries it has.
    fn existing_path_where(&mut self, predicate: impl Fn(Node) -> bool) -> String {
        let matching = self.tree.nodes.iter().filter(|(_, node)| predicate(**node));
        let names: Vec<&String> = matching.map(|(path, _)| path).collect();
        let parent = |path: &str| path.rsplit_once('/').map(|(dir, _)| dir.to_owned());
        let dirs: BTreeSet<_> = names.iter().filter_map(|path| parent(path)).collect();
        let dirs: Vec<_> = dirs.into_iter().collect();
        let dir = dirs.choose(&mut self.rng).cloned();
        let inside: Vec<_> = names.iter().filter(|path| parent(path) == dir).collect();
        match inside.choose(&mut self.rng) {
            Some(path) if self.rng.random_bool(0.97) => (**path).clone(),
            _ => self.random_path_in(0),
        }
    }
}
