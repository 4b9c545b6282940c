//! Moves and removals of whole directories, carried out against a store, one effect after the
//! other in any order: at every moment each name leads to an object that is there, and in the
//! end nothing is left where it was (N4, P3, U1).

use std::collections::BTreeMap;

use crate::world::World;
use arustio_meta::namespace::limits::Limits;
use arustio_meta::state_machine::StateMachine as _;
use arustio_types::meta::{Query, QueryResponse};
use arustio_types::{FsPath, Source};
use proptest::prelude::*;
use proptest::sample::Index;

/// A store, and a client who does what he owes it.
#[derive(Debug)]
struct House {
    world: World,
    /// Identities by key.
    objects: BTreeMap<String, String>,
    written: u32,
    /// The version that a version is a copy of.
    copied_from: BTreeMap<String, String>,
    /// Effects as they were told: their name, and what they are.
    owed: BTreeMap<String, String>,
}

impl House {
    /// Two levels of directories, some with markers, under `/data/d`.
    fn new(limits: Limits, files: usize) -> Self {
        let mut house = Self {
            world: World::with(limits),
            objects: BTreeMap::new(),
            written: 0,
            copied_from: BTreeMap::new(),
            owed: BTreeMap::new(),
        };
        house.world.run("c1 mount /data mem://b");
        for dir in ["d/", "d/s/", "d/s/deep/"] {
            house.put(dir);
        }
        for at in 0..files {
            let dir = ["d/", "d/s/", "d/s/deep/", "d/bare/"][at % 4];
            house.put(&format!("{dir}f{at}"));
        }
        house.put("other");
        house.look("/data");
        house
    }

    fn put(&mut self, key: &str) -> String {
        self.written += 1;
        let version = format!("V{}", self.written);
        self.objects.insert(key.to_owned(), version.clone());
        version
    }

    /// Lists a directory of the store, and everything below it, into the namespace.
    fn look(&mut self, dir: &str) {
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
            let told = self.world.run(&line);
            let Some((_, reached)) = told.split_once(", reached ") else {
                break;
            };
            from = reached.trim_matches('"').to_owned();
        }
        for name in names.keys().filter_map(|name| name.strip_suffix('/')) {
            let below = format!("{dir}/{name}");
            if self.world.run(&format!("stat {below}")).starts_with("dir") {
                self.look(&below);
            }
        }
    }

    /// Runs a line and notes what is owed after it.
    fn run(&mut self, line: &str) -> String {
        let told = self.world.run(line);
        for effect in told.lines() {
            let effect = effect.trim_start().trim_start_matches("settled; now ");
            let effect = effect.trim_start_matches("claimed ");
            if let Some((id, what)) = effect.split_once(' ')
                && id
                    .strip_prefix('e')
                    .is_some_and(|id| id.parse::<u64>().is_ok())
            {
                self.owed.insert(id.to_owned(), what.to_owned());
            }
        }
        told
    }

    /// Runs a line as a client does: it finishes what it is told to wait for, which is never a tree.
    fn insist(&mut self, line: &str) -> String {
        loop {
            let told = self.run(line);
            let Some(pending) = told.strip_prefix("pending ") else {
                return told;
            };
            let (id, _) = pending.split_once(' ').unwrap();
            self.run(&format!("c1 claim {id}"));
            assert!(!self.owed[id].contains("tree"), "{line}: {told}");
            self.carry_out(id);
        }
    }

    /// What a look proves of a path: those names on the way of which the store has nothing.
    fn proofs(&self, key: &str) -> String {
        let ends = key.match_indices('/').map(|(at, _)| at).chain([key.len()]);
        let is_free = |name: &&str| {
            let below = format!("{name}/");
            !self.objects.keys().any(|key| key.starts_with(&below))
        };
        let free = ends.map(|end| &key[..end]).filter(is_free);
        free.flat_map(|name| [" proof=/data/", name]).collect()
    }

    /// Makes the directories above a key.
    fn make_parents(&mut self, key: &str) {
        let (dir, _) = key.rsplit_once('/').unwrap();
        // What is finished on the way may leave a prefix empty, which a second look then proves.
        let made = (0..2).any(|_| {
            let line = format!("c1 mkdir /data/{dir} parents exist_ok{}", self.proofs(dir));
            self.insist(&line).starts_with("made")
        });
        assert!(made, "{dir}");
    }

    /// Makes or replaces a file, under the conditions of a store.
    fn write(&mut self, key: &str) -> String {
        self.make_parents(key);
        let told = self.insist(&format!("c1 begin /data/{key}{}", self.proofs(key)));
        let words: Vec<&str> = told.split(' ').collect();
        let there = self.objects.get(key).map(String::as_str);
        assert_eq!(words[5].strip_prefix('@'), there, "{told}");
        let version = self.put(key);
        self.run(&format!("c1 commit {} v={version}", words[1]));
        version
    }

    /// The bytes of all files by their paths, each named by the version that had them first.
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

    /// Carries one effect out.
    fn settle(&mut self, which: Index) {
        let ids: Vec<String> = self.owed.keys().cloned().collect();
        self.carry_out(which.get::<String>(&ids));
    }

    fn carry_out(&mut self, id: &str) {
        let what = self.owed.remove(id).unwrap();
        let words: Vec<&str> = what.split(' ').collect();
        let object = |text: &str| {
            let (key, version) = text.rsplit_once('@').unwrap();
            (key.to_owned(), version.to_owned())
        };
        match words[0] {
            "rename" => {
                let (from, version) = object(words[1]);
                assert_eq!(self.objects.get(&from), Some(&version), "{what}");
                let copy = self.put(words[3]);
                self.run(&format!("c1 settle {id} v={copy}"));
                self.copied_from.insert(copy, version);
            }
            "delete" => {
                let (key, version) = object(words[1]);
                assert_eq!(self.objects.remove(&key), Some(version), "{what}");
                self.run(&format!("c1 finish {id}"));
            }
            "marker" => {
                let marker = self.put(words[1]);
                self.run(&format!("c1 finish {id} marker={marker}"));
            }
            "rename-tree" => drop(self.run(&format!("c1 expand {id}"))),
            "delete-tree" => self.remove_tree(id, words[3].trim_end_matches(')')),
            other => panic!("{other}"),
        }
    }

    fn remove_tree(&mut self, id: &str, root: &str) {
        loop {
            let page = self.world.run(&format!("detached {root} limit=3"));
            let mut inodes = Vec::new();
            for line in page.lines().filter(|line| !line.starts_with("more")) {
                let (inode, source) = line.split_once(' ').unwrap();
                if let Some((key, version)) = source.rsplit_once('@') {
                    // A page that was removed and not freed comes again.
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

    /// Everything below a directory that has an object, and where that is.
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
                panic!("no page");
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

    /// Panics unless every name leads to an object that is there.
    fn check(&self, files: usize) {
        let sources = self.sources("/data");
        for (path, _, source) in &sources {
            let there = self.objects.get(source.key.as_str());
            let version = source.version.identity.as_str();
            assert_eq!(
                there.map(String::as_str),
                Some(version),
                "{path} is at {}",
                source.key
            );
        }
        let found = sources.iter().filter(|(_, dir, _)| !dir).count();
        assert_eq!(found, files + 1, "no file is lost");
    }

    /// Panics unless the store holds what the namespace has, under its names, and no more.
    fn check_at_rest(&self) {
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

fn limits() -> impl Strategy<Value = Limits> {
    prop::sample::select(vec![Limits::TINY, Limits::SERVER])
}

/// What happens while a tree moves.
#[derive(Debug, Clone)]
enum Meanwhile {
    Write(String),
    Remove(Index),
    Move(Index, String),
    Settle(Index),
    Look,
}

fn meanwhile() -> impl Strategy<Value = Meanwhile> {
    let key = || "[de]/(f0|f4|s/f1|s/deep/f2|bare/f3|s/new|new/f)";
    prop_oneof![
        2 => key().prop_map(Meanwhile::Write),
        1 => any::<Index>().prop_map(Meanwhile::Remove),
        2 => (any::<Index>(), key()).prop_map(|(from, to)| Meanwhile::Move(from, to)),
        5 => any::<Index>().prop_map(Meanwhile::Settle),
        1 => Just(Meanwhile::Look),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn n4_whatever_follows_first_every_file_is_read_where_it_is(
        limits in limits(),
        files in 0..14_usize,
        order in prop::collection::vec(any::<Index>(), 64),
        back in any::<bool>(),
    ) {
        let mut house = House::new(limits, files);
        house.check(files);
        let mut order = order.into_iter().cycle();
        let mut moves = vec!["c1 mv /data/d /data/e proof=/data/e proof=/data/d"];
        if back {
            moves.push("c1 mv /data/e/s /data/d proof=/data/d proof=/data/e/s");
        }
        for line in moves {
            let told = house.run(line);
            prop_assert!(told.starts_with("renamed"), "{}", told);
            while !house.owed.is_empty() {
                house.settle(order.next().unwrap());
                house.check(files);
            }
            house.check_at_rest();
        }
        // A look at the store afterwards finds nothing new.
        let before = house.sources("/data");
        house.look("/data");
        prop_assert_eq!(house.sources("/data"), before);
    }

    #[test]
    fn p2_files_below_both_places_change_without_waiting_for_the_tree(
        limits in limits(),
        steps in prop::collection::vec(meanwhile(), 0..40),
        last in any::<Index>(),
    ) {
        let mut house = House::new(limits, 8);
        house.run("c1 mv /data/d /data/e proof=/data/e proof=/data/d");
        let mut files = house.files();
        for step in steps {
            let names: Vec<String> = files.keys().cloned().collect();
            match step {
                Meanwhile::Write(key) => drop(files.insert(key.clone(), house.write(&key))),
                Meanwhile::Remove(which) if names.len() > 1 => {
                    house.insist(&format!("c1 rm /data/{}", which.get(&names)));
                    files.remove(which.get(&names));
                }
                Meanwhile::Move(which, to) => {
                    house.make_parents(&to);
                    let (from, proofs) = (which.get(&names), house.proofs(&to));
                    house.insist(&format!("c1 mv /data/{from} /data/{to} replace{proofs}"));
                    let bytes = files.remove(from).unwrap();
                    files.insert(to, bytes);
                }
                Meanwhile::Settle(which) if !house.owed.is_empty() => house.settle(which),
                Meanwhile::Look => house.look("/data"),
                Meanwhile::Remove(_) | Meanwhile::Settle(_) => {}
            }
            house.check(files.len() - 1);
            prop_assert_eq!(&house.files(), &files);
        }
        while !house.owed.is_empty() {
            house.settle(last);
        }
        house.check_at_rest();
        house.look("/data");
        prop_assert_eq!(house.files(), files);
    }

    #[test]
    fn l3_a_tree_that_is_removed_leaves_nothing_in_the_store(
        limits in limits(),
        files in 0..14_usize,
        which in any::<Index>(),
    ) {
        let mut house = House::new(limits, files);
        let told = house.run("c1 rm /data/d r proof=/data/d");
        prop_assert!(told.starts_with("deleted"), "{}", told);
        while !house.owed.is_empty() {
            house.settle(which);
        }
        prop_assert_eq!(house.objects.keys().collect::<Vec<_>>(), ["other"]);
        house.look("/data");
        prop_assert_eq!(house.sources("/data").len(), 1);
    }
}
