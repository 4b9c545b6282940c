//! Property tests for renaming and deleting whole directories. The effects are executed against a
//! model store, one at a time and in any order. After every step each file must refer to an
//! existing object, and at the end no object may remain at its old key.

use std::collections::BTreeMap;

use crate::test_size;
use crate::world::World;
use arustio_meta::namespace::limits::Limits;
use arustio_meta::state_machine::StateMachine as _;
use arustio_types::meta::{Query, QueryResponse};
use arustio_types::{FsPath, Source};
use proptest::prelude::*;
use proptest::sample::Index;

/// A namespace, a model object store, and a client that applies the namespace's pending changes to
/// that store.
#[derive(Debug)]
struct Harness {
    world: World,
    /// The store's contents: the version of each object, by key.
    objects: BTreeMap<String, String>,
    written: u32,
    /// Maps the version of each copied object to the version that it was copied from.
    copied_from: BTreeMap<String, String>,
    /// The text description of each effect, by effect ID.
    pending: BTreeMap<String, String>,
}

impl Harness {
    /// Creates `files` files in two levels of directories under `/data/d`. Some of the directories
    /// have marker objects that represent them in the store.
    fn new(limits: Limits, files: usize) -> Self {
        let mut harness = Self {
            world: World::with(limits),
            objects: BTreeMap::new(),
            written: 0,
            copied_from: BTreeMap::new(),
            pending: BTreeMap::new(),
        };
        harness.world.run("c1 mount /data mem://b");
        for dir in ["d/", "d/s/", "d/s/deep/"] {
            harness.put(dir);
        }
        for at in 0..files {
            let dir = ["d/", "d/s/", "d/s/deep/", "d/bare/"][at % 4];
            harness.put(&format!("{dir}f{at}"));
        }
        harness.put("other");
        harness.sync("/data");
        harness
    }

    fn put(&mut self, key: &str) -> String {
        self.written += 1;
        let version = format!("V{}", self.written);
        self.objects.insert(key.to_owned(), version.clone());
        version
    }

    /// Recursively lists `dir` in the store and merges the listings into the namespace.
    fn sync(&mut self, dir: &str) {
        let prefix = dir.trim_start_matches("/data").trim_start_matches('/');
        let prefix = match prefix {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        let mut names: BTreeMap<String, String> = BTreeMap::new();
        for (key, version) in &self.objects {
            let Some(relative) = key.strip_prefix(&prefix).filter(|rest| !rest.is_empty()) else {
                continue;
            };
            match relative.split_once('/') {
                Some((name, "")) => names.insert(format!("{name}/"), format!("{name}/={version}")),
                Some((name, _)) => {
                    let name = format!("{name}/");
                    names.entry(name.clone()).or_insert(name);
                    None
                }
                None => names.insert(relative.to_owned(), format!("{relative}={version}")),
            };
        }
        let mut from = String::new();
        loop {
            let entries = names.range(from.clone()..).map(|(_, entry)| entry.as_str());
            let entries: Vec<&str> = entries.collect();
            let line = format!("c1 merge {dir} from={from} {}", entries.join(" "));
            let response = self.world.run(&line);
            let Some((_, reached)) = response.split_once(", reached ") else {
                break;
            };
            from = reached.trim_matches('"').to_owned();
        }
        for name in names.keys().filter_map(|name| name.strip_suffix('/')) {
            let below = format!("{dir}/{name}");
            if self
                .world
                .run_unchecked(&format!("stat {below}"))
                .starts_with("dir")
            {
                self.sync(&below);
            }
        }
    }

    /// Runs a scripted command, remembers the effects in its response, and returns the response.
    fn run(&mut self, line: &str) -> String {
        let response = self.world.run(line);
        for effect in response.lines() {
            let effect = effect.trim_start().trim_start_matches("settled; now ");
            let effect = effect.trim_start_matches("claimed ");
            if let Some((id, description)) = effect.split_once(' ')
                && id
                    .strip_prefix('e')
                    .is_some_and(|id| id.parse::<u64>().is_ok())
            {
                self.pending.insert(id.to_owned(), description.to_owned());
            }
        }
        response
    }

    /// Runs a scripted command like a real client: executes any effect that blocks the command,
    /// then retries. Asserts that the command never has to wait for an operation on a whole
    /// directory tree.
    fn run_until_unblocked(&mut self, line: &str) -> String {
        loop {
            let response = self.run(line);
            let Some(blocker) = response.strip_prefix("pending ") else {
                return response;
            };
            let (id, _) = blocker.split_once(' ').unwrap();
            self.run(&format!("c1 claim {id}"));
            assert!(!self.pending[id].contains("tree"), "{line}: {response}");
            self.execute(id);
        }
    }

    /// Returns the `proof=` script arguments for `key`. Each states that the client has just
    /// checked a path in the store. One is generated for each path along `key` that has no objects
    /// under it.
    fn proofs(&self, key: &str) -> String {
        let ends = key.match_indices('/').map(|(at, _)| at).chain([key.len()]);
        let is_free = |name: &&str| {
            let below = format!("{name}/");
            !self.objects.keys().any(|key| key.starts_with(&below))
        };
        let free = ends.map(|end| &key[..end]).filter(is_free);
        free.flat_map(|name| [" proof=/data/", name]).collect()
    }

    /// Creates the parent directories of `key`.
    fn create_parents(&mut self, key: &str) {
        let (dir, _) = key.rsplit_once('/').unwrap();
        // Executing a blocking effect may empty a prefix. The second attempt can then prove that.
        let created = (0..2).any(|_| {
            let line = format!("c1 mkdir /data/{dir} parents exist_ok{}", self.proofs(dir));
            self.run_until_unblocked(&line).starts_with("made")
        });
        assert!(created, "{dir}");
    }

    /// Creates or replaces a file, checking the write's precondition as a store would. Returns the
    /// new version.
    fn write(&mut self, key: &str) -> String {
        self.create_parents(key);
        let response =
            self.run_until_unblocked(&format!("c1 begin /data/{key}{}", self.proofs(key)));
        let words: Vec<&str> = response.split(' ').collect();
        let current_version = self.objects.get(key).map(String::as_str);
        assert_eq!(words[5].strip_prefix('@'), current_version, "{response}");
        let version = self.put(key);
        self.run(&format!("c1 commit {} v={version}", words[1]));
        version
    }

    /// Returns the contents of every file by path. Contents are identified by their original
    /// version, before any copy.
    fn files(&self) -> BTreeMap<String, String> {
        let files = self.sources("/data").into_iter().filter(|(_, dir, _)| !dir);
        let bytes = |(path, _, source): (FsPath, bool, Source)| {
            let mut version = source.version.identity.as_str();
            while let Some(original) = self.copied_from.get(version) {
                version = original;
            }
            (
                path.as_str()["/data/".len()..].to_owned(),
                version.to_owned(),
            )
        };
        files.map(bytes).collect()
    }

    /// Executes one of the effects, chosen by the random index `which`.
    fn execute_one(&mut self, which: Index) {
        let ids: Vec<String> = self.pending.keys().cloned().collect();
        self.execute(which.get::<String>(&ids));
    }

    fn execute(&mut self, id: &str) {
        let description = self.pending.remove(id).unwrap();
        let words: Vec<&str> = description.split(' ').collect();
        let object = |text: &str| {
            let (key, version) = text.rsplit_once('@').unwrap();
            (key.to_owned(), version.to_owned())
        };
        match words[0] {
            "rename" => {
                let (from, version) = object(words[1]);
                assert_eq!(self.objects.get(&from), Some(&version), "{description}");
                let replaced = (words[4] == "over").then(|| words[5].trim_start_matches('@'));
                let at_destination = self.objects.get(words[3]).map(String::as_str);
                assert_eq!(at_destination, replaced, "{description}");
                let copy = self.put(words[3]);
                self.run(&format!("c1 settle {id} v={copy}"));
                self.copied_from.insert(copy, version);
            }
            "delete" => {
                let (key, version) = object(words[1]);
                assert_eq!(self.objects.remove(&key), Some(version), "{description}");
                self.run(&format!("c1 finish {id}"));
            }
            "marker" => {
                let marker = self.put(words[1]);
                self.run(&format!("c1 finish {id} marker={marker}"));
            }
            "rename-tree" => {
                let response = self.run(&format!("c1 expand {id}"));
                if let Some(blocker) = response.strip_prefix("pending ") {
                    self.pending.insert(id.to_owned(), description);
                    self.execute(blocker.split_once(' ').unwrap().0);
                }
            }
            "delete-tree" => self.remove_tree(id, words[3].trim_end_matches(')')),
            other => panic!("{other}"),
        }
    }

    fn remove_tree(&mut self, id: &str, root: &str) {
        loop {
            let page = self
                .world
                .run_unchecked(&format!("detached {root} limit=3"));
            let mut inodes = Vec::new();
            for line in page.lines().filter(|line| !line.starts_with("more")) {
                let (inode, source) = line.split_once(' ').unwrap();
                if let Some((key, version)) = source.rsplit_once('@') {
                    // A page whose objects were deleted but whose inodes were not freed is returned
                    // again.
                    let removed = self.objects.remove(key);
                    assert!(removed.is_none_or(|removed| removed == version), "{line}");
                }
                inodes.extend((inode != root).then_some(inode.to_owned()));
            }
            if inodes.is_empty() {
                break;
            }
            self.run(&format!("c1 free {id} {}", inodes.join(" ")));
        }
        self.run(&format!("c1 finish {id}"));
    }

    /// Returns every entry under `dir` that has an object, as `(path, is_dir, source)`.
    fn sources(&self, dir: &str) -> Vec<(FsPath, bool, Source)> {
        let mut found = Vec::new();
        let mut dirs = vec![FsPath::new(dir).unwrap()];
        while let Some(path) = dirs.pop() {
            let query = Query::List {
                path,
                after: None,
                limit: 1_000,
                guards: Vec::new(),
            };
            let QueryResponse::Page(page) = self.world.namespace.query(query).unwrap() else {
                panic!("expected a listing page");
            };
            for status in page.entries.statuses() {
                dirs.extend(status.is_dir().then(|| status.path.clone()));
                if let Some(source) = status.source.clone() {
                    found.push((status.path.clone(), status.is_dir(), source));
                }
            }
        }
        found
    }

    /// Asserts that every entry refers to an existing object, and that no file is lost.
    fn check(&self, files: usize) {
        let sources = self.sources("/data");
        for (path, _, source) in &sources {
            let current_version = self.objects.get(source.key.as_str());
            let version = source.version.identity.as_str();
            assert_eq!(
                current_version.map(String::as_str),
                Some(version),
                "{path} is at {}",
                source.key
            );
        }
        let found = sources.iter().filter(|(_, dir, _)| !dir).count();
        assert_eq!(found, files + 1, "no file is lost");
    }

    /// Asserts that the store holds exactly the namespace's objects, each at the key that matches
    /// its path.
    fn check_final_state(&self) {
        let mut sources = self.sources("/data");
        sources.sort_by(|a, b| a.2.key.cmp(&b.2.key));
        for (path, is_dir, source) in &sources {
            let end = if *is_dir { "/" } else { "" };
            assert_eq!(format!("/data/{}", source.key), format!("{path}{end}"));
        }
        let keys: Vec<&str> = sources
            .iter()
            .map(|(_, _, source)| source.key.as_str())
            .collect();
        assert_eq!(keys, self.objects.keys().collect::<Vec<_>>());
    }
}

impl Harness {
    /// Runs `steps`, and then the remaining effects. Asserts that every file keeps its contents.
    fn run_during_moves(&mut self, steps: Vec<ConcurrentOp>, last: Index) {
        let mut files = self.files();
        for step in steps {
            let names: Vec<String> = files.keys().cloned().collect();
            match step {
                ConcurrentOp::Write(key) => drop(files.insert(key.clone(), self.write(&key))),
                ConcurrentOp::Remove(which) if names.len() > 1 => {
                    self.run_until_unblocked(&format!("c1 rm /data/{}", which.get(&names)));
                    files.remove(which.get(&names));
                }
                ConcurrentOp::Move(which, to) => {
                    self.create_parents(&to);
                    let from = which.get(&names);
                    let proofs = self.proofs(&to);
                    self.run_until_unblocked(&format!(
                        "c1 mv /data/{from} /data/{to} replace{proofs}"
                    ));
                    let bytes = files.remove(from).unwrap();
                    files.insert(to, bytes);
                }
                ConcurrentOp::ExecuteEffect(which) if !self.pending.is_empty() => {
                    self.execute_one(which)
                }
                ConcurrentOp::Sync => self.sync("/data"),
                ConcurrentOp::Remove(_) | ConcurrentOp::ExecuteEffect(_) => {}
            }
            self.check(files.len() - 1);
            assert_eq!(self.files(), files);
        }
        while !self.pending.is_empty() {
            self.execute_one(last);
        }
        self.check_final_state();
        self.sync("/data");
        assert_eq!(self.files(), files);
    }
}

fn limits() -> impl Strategy<Value = Limits> {
    prop::sample::select(vec![Limits::TINY, Limits::SERVER])
}

/// An operation that runs while a directory rename is in progress.
#[derive(Debug, Clone)]
enum ConcurrentOp {
    Write(String),
    Remove(Index),
    Move(Index, String),
    ExecuteEffect(Index),
    Sync,
}

/// Returns operations on files under the top-level directories whose one-letter names are `dirs`.
fn concurrent_op(dirs: &str) -> impl Strategy<Value = ConcurrentOp> + use<> {
    let pattern = format!("[{dirs}]/(f0|f4|s/f1|s/deep/f2|bare/f3|s/new|new/f)");
    let key = || prop::string::string_regex(&pattern).unwrap();
    prop_oneof![
        2 => key().prop_map(ConcurrentOp::Write),
        1 => any::<Index>().prop_map(ConcurrentOp::Remove),
        2 => (any::<Index>(), key()).prop_map(|(from, to)| ConcurrentOp::Move(from, to)),
        5 => any::<Index>().prop_map(ConcurrentOp::ExecuteEffect),
        1 => Just(ConcurrentOp::Sync),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: test_size(8, 64), ..ProptestConfig::default() })]

    #[test]
    fn every_file_stays_readable_in_any_order_of_rename_effects(
        limits in limits(),
        files in 0..14_usize,
        order in prop::collection::vec(any::<Index>(), 64),
        back in any::<bool>(),
    ) {
        let mut harness = Harness::new(limits, files);
        harness.check(files);
        let mut order = order.into_iter().cycle();
        let mut moves = vec!["c1 mv /data/d /data/e proof=/data/e proof=/data/d"];
        if back {
            moves.push("c1 mv /data/e/s /data/d proof=/data/d proof=/data/e/s");
        }
        for line in moves {
            let response = harness.run(line);
            prop_assert!(response.starts_with("renamed"), "{}", response);
            while !harness.pending.is_empty() {
                harness.execute_one(order.next().unwrap());
                harness.check(files);
            }
            harness.check_final_state();
        }
        // A later sync finds no changes.
        let before = harness.sources("/data");
        harness.sync("/data");
        prop_assert_eq!(harness.sources("/data"), before);
    }

    #[test]
    fn files_under_both_paths_can_change_during_a_tree_rename(
        limits in limits(),
        steps in prop::collection::vec(concurrent_op("de"), 0..40),
        last in any::<Index>(),
    ) {
        let mut harness = Harness::new(limits, 8);
        harness.run("c1 mv /data/d /data/e proof=/data/e proof=/data/d");
        harness.run_during_moves(steps, last);
    }

    #[test]
    fn files_under_all_three_paths_can_change_while_a_move_is_queued(
        limits in limits(),
        head_start in prop::collection::vec(any::<Index>(), 0..12),
        steps in prop::collection::vec(concurrent_op("den"), 0..40),
        last in any::<Index>(),
    ) {
        let mut harness = Harness::new(limits, 8);
        for key in ["n/", "n/f0", "n/s/", "n/s/f1", "n/s/deep/f2", "n/new/f"] {
            harness.put(key);
        }
        harness.sync("/data");
        harness.run("c1 mv /data/d /data/e proof=/data/e proof=/data/d");
        for which in head_start {
            harness.execute_one(which);
        }
        let response = harness.run("c1 mv /data/n /data/d queue proof=/data/n");
        prop_assert!(response.contains("queued"), "{}", response);
        harness.run_during_moves(steps, last);
    }

    #[test]
    fn deleting_a_tree_leaves_none_of_its_objects_in_the_store(
        limits in limits(),
        files in 0..14_usize,
        which in any::<Index>(),
    ) {
        let mut harness = Harness::new(limits, files);
        let response = harness.run("c1 rm /data/d r proof=/data/d");
        prop_assert!(response.starts_with("deleted"), "{}", response);
        while !harness.pending.is_empty() {
            harness.execute_one(which);
        }
        prop_assert_eq!(harness.objects.keys().collect::<Vec<_>>(), ["other"]);
        harness.sync("/data");
        prop_assert_eq!(harness.sources("/data").len(), 1);
    }
}
