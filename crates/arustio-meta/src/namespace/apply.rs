//! Applies one committed command: authorizes and admits it, dispatches it and records its outcome. The rules
//! themselves are in the other modules.

use arustio_types::access::{Authority, Permissions};
use arustio_types::meta::RequestContext;
use arustio_types::meta::command::{Command, Outcome, Rejection};
use arustio_types::meta::upload::UploadStep;
use arustio_types::{ErrorKind, Incarnation, LogIndex};

use super::caller::Caller;
use super::limits::Limits;
use super::session::{Admission, locks};
use super::txn::{CommandAbort, Context, Read, Step, Txn};
use super::work::WorkBudget;
use super::{
    authorize, credential, delete, directory, effect, guard, held, intent, marker, merge,
    mount_table, nodes, pending_ops, pins, removals, rename, session, set_attributes, settings,
    tree, uploads, users,
};
use crate::error::StateMachineError;
use crate::mutation::{Mutation, Mutations};
use crate::state_machine::Growth;

/// The position and time of a log entry.
pub(crate) struct EntryStamp {
    pub(crate) log_index: LogIndex,
    /// The entry's time on the cluster's logical clock, in milliseconds.
    pub(crate) time: u64,
}

/// Applies the command of the log entry with `stamp` and returns its outcome.
pub(crate) fn apply(
    txn: &mut Txn<'_>,
    stamp: EntryStamp,
    incarnation: Incarnation,
    limits: Limits,
    mutations: Mutations,
    request: &RequestContext,
    command: &Command,
) -> Read<Outcome> {
    let EntryStamp { log_index, time } = stamp;
    let caller = Caller::identify(txn, &request.principal)?;
    if let Some(denial) = authorize::denial_by_role(&caller, command) {
        return Ok(denial);
    }
    let record = match session::admit(txn, &caller, time, request.id, command)? {
        Admission::Respond(outcome) => return Ok(*outcome),
        Admission::Apply { record } => record,
    };
    // Only a system caller states Unix names. Those of a token could match unrelated accounts.
    let unix_user = Some(&request.principal).filter(|it| it.authority == Authority::System);
    let ctx = Context {
        log_index,
        time,
        session: request.id.session,
        user: request.principal.user.clone(),
        owner: unix_user.map(|it| it.user.clone()).unwrap_or_default(),
        group: unix_user
            .and_then(|it| it.groups.first().cloned())
            .unwrap_or_default(),
        now: request.now,
        incarnation,
        limits,
        mutations,
    };
    let budget = if request.small_budget {
        WorkBudget::Small
    } else {
        WorkBudget::Full
    };
    // An administrator must be able to unmount, however many uploads and settings users have left.
    txn.set_budget((!matches!(command, Command::Unmount { .. })).then_some(budget));
    let result = apply_atomically(txn, &ctx, &caller, command);
    txn.set_budget(None);
    let outcome = match result {
        Err(StateMachineError::WorkLimit) => {
            txn.rollback();
            if request.small_budget {
                return Ok(budget.exceeded());
            }
            budget.exceeded()
        }
        result => session::truncate_message(result?),
    };
    if record && !mutations.has(Mutation::DropSessions) {
        session::record(txn, &caller, request.id, &outcome)?;
    }
    tree::free_discarded(txn, ctx.limits.max_freed_entries)?;
    removals::expire(txn, &ctx)?;
    Ok(outcome)
}

/// Runs the checks of [`apply`] that change nothing, and returns the outcome if they determine it.
/// Also denies a user without grants every command, so that it cannot append to the log.
pub(crate) fn outcome_without_proposal(
    txn: &Txn<'_>,
    now: u64,
    incarnation: Incarnation,
    request: &RequestContext,
    command: &Command,
) -> Read<Option<Outcome>> {
    let caller = Caller::identify(txn, &request.principal)?;
    if let Some(denial) = authorize::denial_by_role(&caller, command) {
        return Ok(Some(denial));
    }
    if caller.permissions == Permissions::NONE {
        let outcome = if let Command::OpenSession { .. } = command {
            let message = "this user has no grant, or its last one was revoked; an administrator \
                           can run: arustio admin grant USER PATH write";
            Outcome::Rejected(Rejection::new(ErrorKind::PermissionDenied, message))
        } else {
            Outcome::SessionExpired
        };
        return Ok(Some(outcome.denied()));
    }
    let abort = match session::check(txn, &caller, now, request.id, command) {
        Err(abort) => abort,
        Ok(_) => {
            let Err(abort) = authorize::check_target(txn, incarnation, &caller, command) else {
                return Ok(None);
            };
            // A failed guard takes precedence over every other result.
            let failed = guard::first_failure(txn, &caller, command.guards())?;
            failed.map_or(abort, |(rejection, hidden)| {
                authorize::reject(rejection, hidden)
            })
        }
    };
    abort.into_outcome().map(Some)
}

/// Classifies a command by how it grows the state, which decides whether a leader with a nearly
/// full disk accepts it.
pub(crate) fn growth(command: &Command) -> Growth {
    match command {
        // A write whose parts are already in the store must be able to finish.
        Command::BeginWrite(request) if request.resumes.is_some() => Growth::Needed,
        Command::Mount(_)
        | Command::Mkdir(_)
        | Command::SetMarker {
            write_id: Some(_), ..
        }
        | Command::BeginWrite(_)
        | Command::BeginCompletion(_)
        | Command::Rename(_)
        | Command::Pin(_)
        | Command::SetConf { .. } => Growth::New,
        Command::ChangeUpload(change) if matches!(change.step, UploadStep::Create { .. }) => {
            Growth::New
        }
        // A directory must be synced before it can be deleted.
        Command::Merge(merge) if !merge.entries.is_empty() => Growth::Needed,
        // Programs also take locks in order to delete files.
        Command::Lock(_) => Growth::Needed,
        Command::Merge(_)
        | Command::OpenSession { .. }
        | Command::KeepSession
        | Command::CloseSession
        | Command::RevokeSessions { .. }
        | Command::UpdateMount(_)
        | Command::ResealCredential { .. }
        | Command::ReserveNodeId { .. }
        | Command::Unlock { .. }
        | Command::Unpin { .. }
        | Command::Unmount { .. }
        | Command::ChangeUpload(_)
        | Command::RecordUpload { .. }
        | Command::ReleasePath { .. }
        | Command::CommitWrite(_)
        | Command::AbortWrite { .. }
        | Command::NoteInDoubt { .. }
        | Command::Delete(_)
        | Command::SetMarker { write_id: None, .. }
        | Command::SetAttributes { .. }
        | Command::Claim { .. }
        | Command::DecideHeld { .. }
        | Command::CopyCompleted { .. }
        | Command::FinishEffect { .. }
        | Command::FreeDetached { .. }
        | Command::ExpandRename { .. }
        | Command::UndoEffect { .. }
        | Command::DropRename { .. }
        | Command::CopyProgress { .. }
        | Command::EffectFailed { .. }
        | Command::ChangeAccess(_)
        | Command::RegisterNode { .. }
        | Command::ChangeNode { .. } => Growth::None,
    }
}

/// Runs a command under a savepoint and rolls its changes back if it aborts, unless the abort is
/// `RespondKeepingChanges`.
fn apply_atomically(
    txn: &mut Txn<'_>,
    ctx: &Context,
    caller: &Caller,
    command: &Command,
) -> Read<Outcome> {
    txn.savepoint();
    match dispatch(txn, ctx, caller, command) {
        Ok(outcome) => Ok(outcome),
        Err(CommandAbort::Respond(outcome)) => {
            txn.rollback();
            Ok(*outcome)
        }
        Err(CommandAbort::RespondKeepingChanges(outcome)) => Ok(*outcome),
        Err(CommandAbort::Fault(fault)) => Err(fault),
    }
}

fn dispatch(txn: &mut Txn<'_>, ctx: &Context, caller: &Caller, command: &Command) -> Step<Outcome> {
    if let Some((rejection, hidden)) = guard::first_failure(txn, caller, command.guards())? {
        return Err(authorize::reject(rejection, hidden));
    }
    if let Some(mount) = authorize::check_target(txn, ctx.incarnation, caller, command)? {
        session::record_write(txn, ctx.session, mount)?;
    }
    match command {
        Command::OpenSession { nonce, ttl } => session::open(txn, caller, ctx.time, *nonce, *ttl),
        Command::KeepSession => session::renew(txn, ctx.time, ctx.session),
        Command::CloseSession => session::close(txn, ctx.session),
        Command::RevokeSessions {
            client,
            in_doubt_for: at_most,
        } => session::revoke(
            txn,
            caller,
            *client,
            pending_ops::in_doubt_deadline(ctx, *at_most),
        ),
        Command::Lock(request) => locks::lock(txn, ctx, caller, request),
        Command::Unlock { key, keep } => locks::unlock(txn, ctx, caller, *key, *keep),
        Command::Mount(spec) => mount_table::mount(txn, ctx, spec),
        Command::UpdateMount(spec) => mount_table::update(txn, spec),
        Command::ResealCredential { mount, old, new } => credential::reseal(txn, *mount, old, new),
        Command::ReserveNodeId { instance, at_least } => nodes::reserve(txn, *instance, *at_least),
        Command::Unmount { path, force } => mount_table::unmount(txn, ctx, path, *force),
        Command::Mkdir(request) => directory::mkdir(txn, ctx, request),
        Command::SetMarker {
            path,
            write_id,
            exclusive,
            proofs,
            guards: _,
        } => match write_id {
            Some(write_id) => marker::write(txn, ctx, path, *write_id, *exclusive, proofs),
            None => marker::delete(txn, ctx, path),
        },
        Command::BeginWrite(request) => intent::begin(txn, ctx, request, None),
        Command::BeginCompletion(request) => {
            let upload = uploads::to_complete(txn, ctx, caller, request)?;
            intent::begin(txn, ctx, request, Some(upload))
        }
        Command::ChangeUpload(change) => uploads::change(txn, ctx, caller, change),
        Command::RecordUpload { intent, upload_id } => {
            intent::record_upload(txn, ctx, *intent, upload_id)
        }
        Command::CommitWrite(request) => intent::commit(txn, ctx, request),
        Command::ReleasePath { intent, reserve } => {
            intent::release_path(txn, ctx, *intent, *reserve)
        }
        Command::AbortWrite { intent } => intent::abort(txn, ctx, *intent),
        Command::NoteInDoubt {
            pending_op,
            in_doubt_for: at_most,
            release,
        } => pending_ops::record_in_doubt(txn, ctx, *pending_op, *at_most, *release),
        Command::Delete(request) => delete::delete(txn, ctx, request),
        Command::Rename(request) => rename::rename(txn, ctx, request),
        Command::SetAttributes {
            path,
            change,
            expected,
            stored,
            ..
        } => set_attributes::apply(txn, ctx, path, change, expected, stored.as_deref()),
        Command::SetConf { path, set, unset } => {
            if let Some(quota) = set.cache_quota {
                pins::check_quota(txn, ctx.now, path, quota)?;
            }
            let block_sizes = pins::block_sizes(txn, ctx.now, path)?;
            let outcome = settings::change(txn, ctx, path, set, unset)?;
            pins::check_block_sizes(txn, ctx.now, path, &block_sizes)?;
            Ok(outcome)
        }
        Command::Pin(request) => pins::pin(txn, ctx, request),
        Command::Unpin { path } => pins::unpin(txn, path),
        Command::Merge(request) => merge::merge(txn, ctx, request),
        Command::Claim { pending_op } => pending_ops::claim(txn, ctx, *pending_op),
        Command::DecideHeld { effect, decision } => held::decide(txn, ctx, *effect, *decision),
        Command::CopyCompleted { effect, version } => {
            effect::complete_copy(txn, ctx, *effect, version)
        }
        Command::FinishEffect { effect, marker } => {
            effect::finish(txn, ctx, *effect, marker.as_ref())
        }
        Command::FreeDetached {
            effect,
            inodes,
            rejected,
            restore,
        } => delete::free_detached(txn, ctx, *effect, inodes, rejected, *restore),
        Command::ExpandRename { effect } => rename::expand(txn, ctx, *effect),
        Command::UndoEffect { effect, restore } => effect::undo(txn, ctx, *effect, *restore),
        Command::DropRename {
            effect,
            report,
            restore,
        } => effect::drop_rename(txn, ctx, *effect, *report, *restore),
        Command::CopyProgress {
            effect,
            upload_id,
            copied,
        } => pending_ops::record_progress(txn, ctx, *effect, upload_id, *copied),
        Command::EffectFailed { effect, error } => effect::record_failure(txn, ctx, *effect, error),
        Command::ChangeAccess(change) => users::change(txn, ctx, change),
        Command::RegisterNode {
            instance,
            address,
            weight,
            data,
        } => nodes::register(txn, *instance, address, *weight, data),
        Command::ChangeNode { node, change } => nodes::change(txn, *node, *change),
    }
}
