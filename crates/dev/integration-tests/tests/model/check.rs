//! Compares the file system with the model tree, entry by entry and byte by byte.

use std::collections::BTreeMap;

use arustio_client::types::meta::FileStatus;
use arustio_client::{ErrorKind, FsError};
use bytes::Bytes;

use crate::model::step::Step;
use crate::model::stores::Objects;
use crate::model::tree::{MOUNTS, Node, Rejected, Tree, is_below, mount_index_of};
use crate::model::world::{READS_PER_STEP, StepOutput, World};

/// The error kinds that count as a valid rejection of a step.
const REJECTION_KINDS: [ErrorKind; 8] = [
    ErrorKind::NotFound,
    ErrorKind::AlreadyExists,
    ErrorKind::NotADirectory,
    ErrorKind::IsADirectory,
    ErrorKind::NotEmpty,
    ErrorKind::InvalidPath,
    ErrorKind::InvalidArgument,
    ErrorKind::Unsupported,
];

/// Compares the `actual` result of a step with the `expected` one. `tree` is the model after the
/// step.
pub(crate) fn step_result(
    step: &Step,
    expected: Result<(), Rejected>,
    actual: Result<StepOutput, FsError>,
    tree: &Tree,
) -> Result<(), String> {
    match (expected, actual) {
        (Err(Rejected), Err(error)) if REJECTION_KINDS.contains(&error.kind()) => Ok(()),
        (Err(Rejected), Ok(StepOutput::NoNode)) => Ok(()),
        (Err(Rejected), other) => Err(format!("expected a rejection, got {other:?}")),
        (Ok(()), Err(error)) => Err(format!("expected success, got an error: {error}")),
        (Ok(()), Ok(output)) => check_output(step, &output, tree),
    }
}

fn check_output(step: &Step, output: &StepOutput, tree: &Tree) -> Result<(), String> {
    match (step, output) {
        (Step::Read { path, part, .. }, StepOutput::Bytes(bytes)) => {
            let all = tree.file(path).map(|content| content.bytes());
            let all = all.unwrap_or_default();
            let (from, length) = part.map_or((0, all.len()), |(from, read_size)| {
                (from, READS_PER_STEP * read_size)
            });
            let from = usize::try_from(from).unwrap_or(usize::MAX).min(all.len());
            check_bytes(path, bytes, &all[from..all.len().min(from + length)])
        }
        (
            Step::List {
                path, recursive, ..
            },
            StepOutput::Entries(entries),
        ) => check_entries(tree, path, *recursive, entries),
        (Step::Count { path, .. }, StepOutput::Usage(usage)) => {
            let own = tree.get(path).into_iter();
            let all = own.chain(tree.below(path).map(|(_, node)| node));
            let mut files = 0;
            let mut directories = 0;
            let mut bytes = 0;
            for node in all {
                match node {
                    Node::Dir { .. } => directories += 1,
                    Node::File(content) => (files, bytes) = (files + 1, bytes + content.len()),
                }
            }
            let expected = (files, directories, bytes as u64);
            let found = (usage.files, usage.directories, usage.bytes);
            if expected == found {
                Ok(())
            } else {
                Err(format!(
                    "files, directories, bytes: {found:?} instead of {expected:?}"
                ))
            }
        }
        _ => Ok(()),
    }
}

fn check_bytes(path: &str, found: &[u8], expected: &[u8]) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let start = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(8)]).into_owned();
    Err(format!(
        "{path}: {} bytes ({:?}...) instead of {} ({:?}...)",
        found.len(),
        start(found),
        expected.len(),
        start(expected)
    ))
}

fn check_entries(
    tree: &Tree,
    path: &str,
    recursive: bool,
    entries: &[FileStatus],
) -> Result<(), String> {
    let expected: BTreeMap<_, _> = match tree.get(path) {
        Some(Node::File(_)) => tree.nodes.get_key_value(path).into_iter().collect(),
        _ => {
            let depth = path.trim_end_matches('/').matches('/').count() + 1;
            let in_listing = |name: &str| recursive || name.matches('/').count() == depth;
            let below = tree.nodes.iter().filter(|(name, _)| is_below(name, path));
            below.filter(|(name, _)| in_listing(name)).collect()
        }
    };
    let loose = tree.empty_implicit_dirs();
    let mut mismatches = Vec::new();
    let mut found = BTreeMap::new();
    for entry in entries {
        let name = entry.path.to_string();
        match (expected.get(&name), entry.is_dir()) {
            (Some(Node::Dir { .. }), true) => {}
            (Some(Node::File(content)), false)
                if entry.size == content.len() as u64 && entry.target == content.target() => {}
            (node, _) => mismatches.push(format!(
                "{name}: found {} bytes and link target {:?}, expected {node:?}",
                entry.size, entry.target
            )),
        }
        if found.insert(name.clone(), ()).is_some() {
            mismatches.push(format!("{name} is listed twice"));
        }
    }
    for name in expected.keys() {
        if !found.contains_key(*name) && !loose.contains(*name) {
            mismatches.push(format!("{name} is missing"));
        }
    }
    report_mismatches(path, mismatches)
}

fn report_mismatches(subject: &str, mismatches: Vec<String>) -> Result<(), String> {
    if mismatches.is_empty() {
        Ok(())
    } else {
        Err(format!("{subject}: {}", mismatches.join("; ")))
    }
}

/// Compares the real system with the expected state in `tree`, using the client with index
/// `client`. Covers the whole namespace, the contents of every `stride`-th file, and the objects in
/// all stores. Also checks that no intent or effect is unfinished.
pub(crate) async fn everything(
    world: &World,
    tree: &Tree,
    client: usize,
    stride: usize,
) -> Result<(), String> {
    let listed = world.list_all(client).await;
    let listed = listed.map_err(|error| format!("failed to list the namespace: {error}"))?;
    check_entries(tree, "/", true, &listed)?;
    let files = tree.nodes.iter().filter_map(|(path, node)| match node {
        Node::File(content) => Some((path, content)),
        Node::Dir { .. } => None,
    });
    for (path, content) in files.skip(client % stride).step_by(stride) {
        let read = world.read(client, path).await;
        let read = read.map_err(|error| format!("failed to read {path}: {error}"))?;
        check_bytes(path, &read, &content.bytes())?;
    }
    for (at, objects) in world.objects().await.iter().enumerate() {
        check_store(tree, at, objects)?;
    }
    let pending = world.pending_ops().await;
    report_mismatches("pending operations", pending)?;
    report_mismatches(
        "objects in the store that is not mounted",
        world.misdirected_keys(),
    )
}

/// Checks that a store's keys are exactly the paths under its mount, with the same contents.
fn check_store(tree: &Tree, mount_index: usize, objects: &Objects) -> Result<(), String> {
    let mount = MOUNTS[mount_index].path;
    let mut expected = BTreeMap::new();
    for (path, node) in &tree.nodes {
        if mount_index_of(path) != Some(mount_index) || path == mount {
            continue;
        }
        let key = &path[mount.len() + 1..];
        match node {
            Node::File(content) => expected.insert(key.to_owned(), Bytes::from(content.bytes())),
            Node::Dir { explicit: true } => expected.insert(format!("{key}/"), Bytes::new()),
            Node::Dir { explicit: false } => None,
        };
    }
    let mut mismatches = Vec::new();
    for (key, bytes) in &expected {
        match objects.get(key) {
            None => mismatches.push(format!("{key:?} is missing")),
            Some(found) => mismatches.extend(check_bytes(key, found, bytes).err()),
        }
    }
    let unexpected = objects.keys().filter(|key| !expected.contains_key(*key));
    mismatches.extend(unexpected.map(|key| format!("{key:?} is unexpected")));
    report_mismatches(&format!("the store of {mount}"), mismatches)
}
