//! Decides whether the caller may run a command, before the command's own rules see it.
//! See `docs/design/security.md`.
//!
//! [`requirement`] has one row per command and no default, so a new command does not compile
//! without one. Paths are resolved as the caller sees them, in the state to which the command
//! applies. A denial never reveals more than the same command would for a target that does not
//! exist, with one exception: a writer cannot use or move a path that leads to a nested mount.

use arustio_types::meta::command::{
    BeginWrite, CommitWrite, DeleteArgs, MkdirArgs, PendingOp, RenameArgs,
};
use arustio_types::meta::join_tokens::JoinTokenChange;
use arustio_types::meta::merge::{KeyRange, MergeKind, MergeReport};
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::users::AccessChange;
use arustio_types::meta::{Command, Outcome, Rejection};
use arustio_types::{ErrorKind, FsPath, Incarnation, MountId};

use super::caller::{Caller, Lookup, Role, admins_only, needs_write_grant};
use super::directory;
use super::resolve::Resolution;
use super::session::locks;
use super::txn::{CommandAbort, Step, Txn};

/// What a caller needs in order to run a command.
enum Requirement<'c> {
    /// Any user may run it. The session rules restrict it to the caller's own sessions.
    AnyUser,
    /// An administrator. The text names the action for the error message.
    Admin(&'static str),
    AdminOrBlockNode,
    /// A metadata server, which has authorized the caller of its own RPC.
    Server,
    /// Write access to the mount that contains the path.
    Path(&'c FsPath, PathUse),
    /// Write access to the mounts that contain the source and the destination.
    Rename(&'c FsPath, &'c FsPath),
    /// Write access to the mount whose listing is merged. The merge checks that the directory is in
    /// that mount.
    Listing(MountId),
    /// Write access to the mount of a file to lock.
    Lock(MountId),
    /// Write access to the mount of an intent or effect.
    Pending(PendingOp),
}

/// How a command uses a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathUse {
    /// It creates or replaces the entry.
    Create,
    /// It creates the directory unless it exists.
    EnsureDir,
    /// It changes the existing entry.
    Modify,
    /// It deletes or moves the entry with everything under it.
    Remove,
    /// It changes settings, which everything under the path inherits.
    Configure,
}

fn requirement(command: &Command) -> Requirement<'_> {
    use Requirement::{Admin, AdminOrBlockNode, AnyUser, Listing, Path, Pending, Rename, Server};
    match command {
        Command::OpenSession { .. }
        | Command::KeepSession
        | Command::CloseSession
        | Command::Unlock { .. }
        | Command::RevokeSessions { .. } => AnyUser,
        Command::Lock(request) => Requirement::Lock(request.key.mount),
        Command::Mount(_) => Admin("mount a store"),
        Command::UpdateMount(_) => Admin("update a mount"),
        Command::ResealCredential { .. } => Admin("rotate the cluster key"),
        Command::ReserveNodeId { .. } => Admin("add a server"),
        Command::Unmount { .. } => Admin("unmount a store"),
        Command::ChangeNode { .. } => Admin("change a block node"),
        Command::ChangeAccess(AccessChange::S3Key(_)) => Server,
        Command::ChangeAccess(AccessChange::JoinToken(change)) => match change {
            JoinTokenChange::Add { .. } | JoinTokenChange::Use(_) => Server,
            JoinTokenChange::Revoke(_) => Admin("revoke a join token"),
        },
        Command::ChangeAccess(_) => Admin("change users and grants"),
        Command::RegisterNode { .. } => AdminOrBlockNode,
        Command::Mkdir(MkdirArgs { path, exist_ok, .. }) if *exist_ok => {
            Path(path, PathUse::EnsureDir)
        }
        Command::Mkdir(MkdirArgs { path, .. }) | Command::BeginWrite(BeginWrite { path, .. }) => {
            Path(path, PathUse::Create)
        }
        Command::SetMarker { path, write_id, .. } => match write_id {
            Some(_) => Path(path, PathUse::Create),
            None => Path(path, PathUse::Modify),
        },
        // The upload rules also require that the caller owns the upload.
        Command::BeginCompletion(request) => Path(&request.path, PathUse::Create),
        Command::ChangeUpload(change) => Path(&change.path, PathUse::Create),
        Command::SetAttributes { path, .. } => Path(path, PathUse::Modify),
        Command::Delete(DeleteArgs { path, .. }) => Path(path, PathUse::Remove),
        Command::Pin(_) | Command::Unpin { .. } => Admin("pin and unpin files"),
        Command::SetConf { set, unset, .. } if changes_quota(set, unset) => {
            Admin("change a cache quota")
        }
        Command::SetConf { path, .. } => Path(path, PathUse::Configure),
        Command::Rename(RenameArgs { from, to, .. }) => Rename(from, to),
        Command::Merge(merge) => Listing(merge.mount),
        Command::RecordUpload { intent, .. }
        | Command::ReleasePath { intent, .. }
        | Command::CommitWrite(CommitWrite { intent, .. })
        | Command::AbortWrite { intent } => Pending(PendingOp::Intent(*intent)),
        Command::NoteInDoubt { pending_op, .. } | Command::Claim { pending_op } => {
            Pending(*pending_op)
        }
        Command::DecideHeld { effect, .. }
        | Command::CopyCompleted { effect, .. }
        | Command::FinishEffect { effect, .. }
        | Command::FreeDetached { effect, .. }
        | Command::ExpandRename { effect }
        | Command::UndoEffect { effect, .. }
        | Command::DropRename { effect, .. }
        | Command::CopyProgress { effect, .. }
        | Command::EffectFailed { effect, .. } => Pending(PendingOp::Effect(*effect)),
    }
}

/// Returns whether `command` only records the headers of regular files where they are unknown.
fn only_adds_headers(command: &Command) -> bool {
    let Command::Merge(merge) = command else {
        return false;
    };
    let mut kinds = merge.entries.iter().map(|entry| &entry.kind);
    merge.range == KeyRange::none()
        && merge.lookup.is_none()
        && kinds.all(|kind| matches!(kind, MergeKind::File { target: None, .. }))
}

fn changes_quota(set: &PathConf, unset: &[String]) -> bool {
    let is_quota = |key: &String| PathConf::canonical(key) == Some("cache.quota");
    set.cache_quota.is_some() || unset.iter().any(is_quota)
}

/// Returns the denial for a command that the caller could not run on any target.
pub(crate) fn denial_by_role(caller: &Caller, command: &Command) -> Option<Outcome> {
    let requirement = requirement(command);
    let for_block_node = matches!(requirement, Requirement::AdminOrBlockNode);
    let rejection = caller.role_rejection(for_block_node).or_else(|| {
        let denied = |message| Some(Rejection::new(ErrorKind::PermissionDenied, message));
        let action = match requirement {
            Requirement::Server if caller.role != Role::System => {
                return denied(
                    "only a metadata server can send this command; for S3 keys, use: arustio s3",
                );
            }
            Requirement::Path(_, PathUse::Configure) if caller.is_delegated => {
                return denied("an S3 key cannot change settings; use an access token");
            }
            Requirement::Admin(action) => action,
            Requirement::AdminOrBlockNode => "register a block node",
            _ => return None,
        };
        (caller.role == Role::User && !caller.can_administer()).then(|| admins_only(action))
    });
    rejection.map(|rejection| Outcome::Rejected(rejection).denied())
}

/// Checks the caller's access to the target of a command that [`denial_by_role`] has allowed.
/// Returns the mount that the command writes to, if any, except for [`Role::System`].
pub(crate) fn check_target(
    txn: &Txn<'_>,
    incarnation: Incarnation,
    caller: &Caller,
    command: &Command,
) -> Step<Option<MountId>> {
    if caller.role == Role::System {
        return Ok(None);
    }
    match requirement(command) {
        Requirement::AnyUser
        | Requirement::Admin(_)
        | Requirement::AdminOrBlockNode
        | Requirement::Server => Ok(None),
        Requirement::Path(path, path_use) => check_path(txn, incarnation, caller, path, path_use),
        Requirement::Rename(from, to) => {
            let source = check_path(txn, incarnation, caller, from, PathUse::Remove)?;
            check_path(txn, incarnation, caller, to, PathUse::Create)?;
            Ok(source)
        }
        // The endpoint has received these headers from the store. The key's user cannot send them.
        Requirement::Listing(mount)
            if caller.is_delegated && caller.can_see(mount) && only_adds_headers(command) =>
        {
            Ok(None)
        }
        Requirement::Listing(mount) => {
            let moved_on = MergeReport {
                moved_on: true,
                ..MergeReport::default()
            };
            let allowed = check_mount(txn, caller, mount, Outcome::Merged(moved_on))?;
            match caller.read_only_rejection(txn, mount)? {
                Some(rejection) => Err(deny(rejection)),
                None => Ok(allowed),
            }
        }
        Requirement::Lock(mount) => check_mount(
            txn,
            caller,
            mount,
            Outcome::Rejected(locks::no_such_mount()),
        ),
        Requirement::Pending(pending_op) => {
            let mount = match pending_op {
                PendingOp::Intent(id) => txn.intent(id)?.map(|intent| intent.mount),
                PendingOp::Effect(id) => txn.effect(id)?.map(|effect| effect.mount),
            };
            let mount = mount.ok_or(Outcome::Superseded)?;
            check_mount(txn, caller, mount, Outcome::Superseded)
        }
    }
}

/// Requires write access to `mount`. `if_missing` is the command's outcome for a mount that does
/// not exist, which a caller without any grant gets too.
fn check_mount(
    txn: &Txn<'_>,
    caller: &Caller,
    mount: MountId,
    if_missing: Outcome,
) -> Step<Option<MountId>> {
    if caller.can_write(mount) {
        return Ok(Some(mount));
    }
    Err(match txn.mount(mount)? {
        Some(entry) if caller.can_see(mount) => {
            deny(needs_write_grant(&entry.spec.path, &entry.spec.path))
        }
        Some(_) => if_missing.denied().into(),
        None => if_missing.into(),
    })
}

fn check_path(
    txn: &Txn<'_>,
    incarnation: Incarnation,
    caller: &Caller,
    path: &FsPath,
    path_use: PathUse,
) -> Step<Option<MountId>> {
    let Lookup { resolution, hidden } = caller.find(txn, path)?;
    let mount_ctx = resolution.deepest().mount_ctx.as_ref();
    let mount = mount_ctx.map(|mount_ctx| mount_ctx.id());
    if caller.is_admin() {
        return Ok(mount);
    }
    let existing_dir = match &resolution {
        Resolution::Exists(resolved) => resolved.dir().map(|_| resolved),
        Resolution::MissingPath(_) | Resolution::Blocked(_) => None,
    };
    let is_writer = mount.is_some_and(|mount| caller.can_write(mount));
    if let (PathUse::EnsureDir, Some(dir), false) = (path_use, existing_dir, is_writer) {
        return Err(directory::mkdir_outcome(txn, incarnation, dir, Vec::new())?.into());
    }
    let needs_entry = matches!(path_use, PathUse::Modify | PathUse::Remove);
    let not_found = || {
        let rejection = Rejection::on(ErrorKind::NotFound, path, "no such file or directory");
        reject(rejection, hidden)
    };
    let Some(mount_ctx) = mount_ctx else {
        return Err(match &resolution {
            Resolution::MissingPath(missing) if needs_entry || !missing.parent_exists() => {
                not_found()
            }
            _ => deny(Rejection {
                path: Some(path.clone()),
                ..admins_only("change a path outside the mounts that you can write to")
            }),
        });
    };
    if !is_writer {
        return Err(deny(needs_write_grant(path, &mount_ctx.entry.spec.path)));
    }
    if hidden && needs_entry {
        return Err(not_found());
    }
    if path_use == PathUse::Configure
        && let Some(rejection) = caller.read_only_rejection(txn, mount_ctx.id())?
    {
        return Err(deny(rejection));
    }
    let has_mount_below = |is_off_limits: &dyn Fn(&MountEntry) -> bool| -> Step<bool> {
        let mut mounts = txn.mounts()?.into_iter();
        Ok(existing_dir.is_some()
            && mounts.any(|inner| inner.spec.path.starts_with(path) && is_off_limits(&inner)))
    };
    let reaches_other_mount = hidden
        || match (path_use, existing_dir) {
            // A mount point cannot be removed, and the error for that names no other mount.
            (PathUse::Remove, Some(dir)) if !dir.is_mount_point() => {
                has_mount_below(&|inner| !caller.can_see(inner.id))?
            }
            (PathUse::Configure, Some(_)) => {
                has_mount_below(&|inner| inner.spec.readonly || !caller.can_write(inner.id))?
            }
            _ => false,
        };
    if reaches_other_mount {
        let message = "only an administrator can change this path; use another path";
        let rejection = Rejection::on(ErrorKind::PermissionDenied, path, message);
        return Err(deny(rejection));
    }
    Ok(mount)
}

/// Aborts a command with `rejection`, which counts as a denial if its target is `hidden`.
pub(crate) fn reject(rejection: Rejection, hidden: bool) -> CommandAbort {
    if hidden {
        deny(rejection)
    } else {
        rejection.into()
    }
}

fn deny(rejection: Rejection) -> CommandAbort {
    Outcome::Rejected(rejection).denied().into()
}
