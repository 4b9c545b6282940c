//! Renders outcomes and query responses as the text that transcripts compare.

use std::fmt::Write as _;

use arustio_types::cluster::NodeInfo;
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename};
use arustio_types::meta::setting::Origin;
use arustio_types::meta::{FileKind, FileStatus, Outcome, QueryResponse};

fn render_effect(effect: &Effect) -> String {
    let description = match &effect.kind {
        EffectKind::Delete { key, version } => format!("delete {key}@{}", version.identity),
        EffectKind::DeleteTree { prefix, root } => format!("delete-tree {prefix} (inode {root})"),
        EffectKind::Rename(ObjectRename {
            from,
            version,
            to,
            expected,
            write_id,
            ..
        }) => {
            let over = expected.as_ref();
            let over = over.map_or(String::new(), |over| format!(" over @{}", over.identity));
            format!(
                "rename {from}@{} to {to}{over} as {:x}",
                version.identity,
                write_id.get()
            )
        }
        EffectKind::RenameTree(tree) => {
            let after = tree.after.as_ref();
            let after = after.map_or(String::new(), |after| format!(" after {after}"));
            let queued = if tree.queued { " queued" } else { "" };
            format!("rename-tree {} to {}{after}{queued}", tree.from, tree.to)
        }
        EffectKind::PutMarker { key, .. } => format!("marker {key}"),
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => format!("lost {old_path} to {new_path} +{others}"),
    };
    let error = effect.last_error.as_ref();
    let error = error.map_or(String::new(), |error| format!(" ({error})"));
    format!(
        "e{} {description} by s{}{error}",
        effect.id, effect.executor
    )
}

fn render_effects(effects: &[Effect]) -> String {
    effects.iter().fold(String::new(), |mut text, effect| {
        let _ = write!(text, "\n  {}", render_effect(effect));
        text
    })
}

fn render_status(status: &FileStatus) -> String {
    let mut text = match status.kind {
        FileKind::File => {
            let content = status.content_id().unwrap();
            assert_eq!(Some(content.mount()), status.mount, "{}", status.path);
            let content = content.in_mount(arustio_types::MountId::default());
            let is_writer_assigned = content.get() < 1_000;
            let content = if is_writer_assigned {
                content.get().to_string()
            } else {
                "derived".to_owned()
            };
            format!(
                "file {} size={} content={content}",
                status.path, status.size
            )
        }
        FileKind::Directory => format!("dir {}", status.path),
    };
    if let Some(source) = &status.source {
        let _ = write!(text, " source={}@{}", source.key, source.version.identity);
    }
    if status.kind == FileKind::Directory && !status.loaded {
        text.push_str(" not-loaded");
    }
    if status.mount_point {
        text.push_str(" mount-point");
    }
    if let Some(target) = &status.target {
        let _ = write!(text, " -> {target}");
    }
    if ![0o644, 0o755, 0o777].contains(&status.mode) {
        let _ = write!(text, " mode={:o}", status.mode);
    }
    // Omit the default group: all scripted clients belong to `staff`.
    if !["", "staff"].contains(&status.group.as_str()) {
        let _ = write!(text, " group={}", status.group);
    }
    let _ = write!(text, " changed={}", status.changed_at);
    text
}

/// Renders a command's outcome as transcript text.
pub(super) fn render_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Done | Outcome::AttributesSet(_) => "done".to_owned(),
        Outcome::SessionOpened { session } => format!("session s{session}"),
        Outcome::Mounted { entry, already } => format!(
            "mounted {} as m{}.{}{}",
            entry.spec.uri,
            entry.id,
            entry.generation,
            if *already { " already" } else { "" }
        ),
        Outcome::Unmounted { mount, abandoned } => {
            let lines: String = abandoned.iter().map(|line| format!("\n  {line}")).collect();
            format!("unmounted m{mount}{lines}")
        }
        Outcome::DirectoryCreated { status, effects } => {
            format!("made {}{}", render_status(status), render_effects(effects))
        }
        Outcome::WriteStarted(grant) => {
            let expected = grant.expected.as_ref();
            let expected = expected.map_or("nothing".to_owned(), |e| format!("@{}", e.identity));
            format!(
                "started i{} on {} expecting {expected}",
                grant.intent, grant.key
            )
        }
        Outcome::Committed(status) => format!("committed {}", render_status(status)),
        Outcome::Deleted { effects, names } => {
            format!("deleted {names} names{}", render_effects(effects))
        }
        Outcome::Renamed { effects } => format!("renamed{}", render_effects(effects)),
        Outcome::Merged(report) if report.moved_on => "merged: moved on".to_owned(),
        Outcome::Merged(report) => {
            let mut text = format!(
                "merged: {} added, {} changed, {} removed, skipped {:?}",
                report.added, report.changed, report.removed, report.skipped
            );
            if !report.full.is_empty() {
                let _ = write!(text, ", full {:?}", report.full);
            }
            if let Some(reached) = &report.reached {
                let _ = write!(text, ", reached {reached:?}");
            }
            text.push_str(if report.stale { ", stale" } else { "" });
            text
        }
        Outcome::IntentClaimed(intent) => format!("claimed i{} on {}", intent.id, intent.key),
        Outcome::EffectClaimed(effect) => format!("claimed {}", render_effect(effect)),
        Outcome::CopyCompleted(effect) => format!("settled; now {}", render_effect(effect)),
        Outcome::SessionsRevoked(sessions) => format!("revoked {sessions:?}"),
        Outcome::NodeRegistered(node) => format!("node n{node}"),
        Outcome::Rejected(rejection) => {
            let on = rejection
                .path
                .as_ref()
                .map_or(String::new(), |path| format!("{path}: "));
            format!("{}: {on}{}", rejection.kind, rejection.message)
        }
        Outcome::NeedsSync { dir, name } => match name {
            Some(name) => format!("needs sync of {name:?} in {dir}"),
            None => format!("needs sync of {dir}"),
        },
        Outcome::Pending(pending) => {
            let id = match pending.pending_op {
                PendingOp::Intent(id) => format!("i{id}"),
                PendingOp::Effect(id) => format!("e{id}"),
            };
            let wait = pending.claimable_in.as_millis();
            format!(
                "pending {id} on {}: {}, claimable in {wait} ms",
                pending.on, pending.what
            )
        }
        Outcome::Denied(visible) => format!("denied; {}", render_outcome(visible)),
        Outcome::Locked(Some(_)) => "locked".to_owned(),
        Outcome::Locked(None) => "locked a missing file".to_owned(),
        Outcome::Superseded => "superseded".to_owned(),
        Outcome::SessionExpired => "session expired".to_owned(),
    }
}

fn lines(items: impl IntoIterator<Item = String>) -> String {
    let all: Vec<String> = items.into_iter().collect();
    if all.is_empty() {
        "nothing".to_owned()
    } else {
        all.join("\n")
    }
}

/// Renders a query response as transcript text.
pub(super) fn render_response(response: &QueryResponse) -> String {
    match response {
        QueryResponse::Status(status) => render_status(status),
        QueryResponse::Absent(absent) => format!("absent: no {:?} in {}", absent.name, absent.dir),
        QueryResponse::Page(page) => {
            let more = page.next.iter().map(|next| format!("more after {next:?}"));
            let entries = page.entries.statuses().map(|entry| render_status(&entry));
            lines(entries.chain(more))
        }
        QueryResponse::Mounts(mounts) => lines(mounts.iter().map(|mount| {
            let readonly = if mount.spec.readonly { " ro" } else { "" };
            format!("{} on {}{readonly}", mount.spec.uri, mount.spec.path)
        })),
        QueryResponse::Pending {
            intents,
            effects,
            next,
            ..
        } => {
            let open = intents.iter().map(|intent| {
                let state = if intent.published { " published" } else { "" };
                format!(
                    "i{} write {} by s{}{state}",
                    intent.id, intent.path, intent.holder
                )
            });
            let more = next.iter().map(|next| format!("more after {next:?}"));
            lines(open.chain(effects.iter().map(render_effect)).chain(more))
        }
        QueryResponse::Uploads(found) => lines(found.uploads.iter().map(|upload| {
            let state = match (&upload.completed, &upload.store_id) {
                (Some(_), _) => "completed",
                _ if upload.expires_at <= found.now => "expired",
                (None, Some(_)) => "open",
                (None, None) => "starting",
            };
            format!("{} {} {state}", upload.path, upload.id.get())
        })),
        QueryResponse::Detached { files, next, .. } => {
            let files = files.iter().map(|file| match &file.source {
                Some(source) => {
                    format!("{} {}@{}", file.inode, source.key, source.version.identity)
                }
                None => format!("{} without object", file.inode),
            });
            lines(files.chain(next.iter().map(|next| format!("more after {next}"))))
        }
        QueryResponse::Conf {
            own,
            effective,
            origins,
        } => {
            let summary = format!(
                "own {:?}, effective {:?}",
                own.entries(),
                effective.entries()
            );
            let from = |origin: &Origin| format!("{} from {}", origin.key, origin.path);
            lines([summary].into_iter().chain(origins.iter().map(from)))
        }
        QueryResponse::Usage(part) => {
            let unloaded = part.unloaded.iter().map(|dir| format!("not loaded: {dir}"));
            let more = part.next.iter().map(|next| format!("more after {next}"));
            let totals = format!(
                "{} files, {} directories, {} bytes",
                part.files, part.directories, part.bytes
            );
            lines([totals].into_iter().chain(unloaded).chain(more))
        }
        QueryResponse::ClusterView(view) => {
            let nodes = view.nodes.iter().map(render_node);
            format!("epoch {}\n{}", view.epoch, lines(nodes))
        }
        QueryResponse::Lock(state) => format!("{:?}", state.held),
        QueryResponse::Locks(page) => lines(page.locks.iter().map(|lock| {
            let request = &lock.request;
            format!("{} {} {}", request.path, request.mode.as_str(), lock.user)
        })),
        QueryResponse::Pins(pins) => lines(
            pins.iter()
                .map(|status| format!("{} reserves {} bytes", status.pin.path, status.pin.bytes)),
        ),
        QueryResponse::Nodes(entries) => lines(entries.iter().map(|entry| {
            let removed = if entry.removed { ", removed" } else { "" };
            format!("{}{removed}", render_node(&entry.node))
        })),
        QueryResponse::Denied(visible) => format!("denied; {}", render_response(visible)),
        QueryResponse::Rejected(rejection) => format!("{}: {}", rejection.kind, rejection.message),
        QueryResponse::OpenedMount { entry, .. } => format!("opened m{}", entry.id),
        QueryResponse::Watched(_) | QueryResponse::Lease(_) => format!("{response:?}"),
        QueryResponse::Identity { applied, .. } => format!("applied {applied}"),
    }
}

/// Renders all users with their tokens, and all grants.
pub(super) fn render_users(namespace: &arustio_meta::namespace::Namespace) -> String {
    let users = namespace.users().unwrap().into_iter().map(|user| {
        assert_eq!(namespace.user(&user.name).unwrap().as_ref(), Some(&user));
        for token in &user.tokens {
            let found = namespace.user_by_token(token.id).unwrap();
            assert_eq!(found, Some((user.clone(), token.clone())));
        }
        let tokens = Vec::from_iter(user.tokens.iter().map(|token| token.id));
        let role = if user.admin { "admin" } else { "user" };
        format!(
            "{role} {} in {:?} with tokens {tokens:?}",
            user.name, user.groups
        )
    });
    let grants = namespace.grants().unwrap().into_iter();
    lines(users.chain(
        grants.map(|grant| format!("{} on {}: {}", grant.grantee, grant.path, grant.access)),
    ))
}

fn render_node(node: &NodeInfo) -> String {
    let draining = if node.draining { ", draining" } else { "" };
    format!(
        "n{} {} weight {}{draining}",
        node.id, node.address, node.weight
    )
}
