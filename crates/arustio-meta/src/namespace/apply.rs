//! One committed command at a time: admit, dispatch, record. No rule lives here.

use arustio_types::meta::RequestContext;
use arustio_types::meta::command::{Command, Outcome};
use arustio_types::{Incarnation, LogIndex};

use super::delete::Delete;
use super::directory::Mkdir;
use super::limits::Limits;
use super::rename::Rename;
use super::session::Admission;
use super::txn::{CommandAbort, Context, Read, Step, Txn};
use super::{
    delete, directory, effect, guard, inode, intent, merge, mount_table, nodes, owed, removals,
    rename, session, settings, tree,
};
use crate::mutation::{Mutation, Mutations};
use crate::state_machine::Growth;

/// Applies one command of an entry at a position and a time.
pub(crate) fn apply(
    txn: &mut Txn<'_>,
    (at, time): (LogIndex, u64),
    incarnation: Incarnation,
    limits: Limits,
    rules: Mutations,
    request: &RequestContext,
    command: &Command,
) -> Read<Outcome> {
    let record = match session::admit(txn, time, request.id, command)? {
        Admission::Answered(outcome) => return Ok(*outcome),
        Admission::Apply { record } => record,
    };
    let ctx = Context {
        at,
        time,
        session: request.id.session,
        user: request.principal.user.clone(),
        group: request
            .principal
            .groups
            .first()
            .cloned()
            .unwrap_or_default(),
        now: request.now,
        incarnation,
        limits,
        rules,
    };
    let outcome = session::recordable(attempt(txn, &ctx, command)?);
    if record && !rules.has(Mutation::DropSessions) {
        session::record(txn, request.id, &outcome);
    }
    tree::free_some(txn, ctx.limits.freed)?;
    removals::forget(txn, &ctx)?;
    Ok(outcome)
}

/// What a command adds to the state.
pub(crate) fn growth(command: &Command) -> Growth {
    match command {
        Command::Mount(_)
        | Command::Mkdir { .. }
        | Command::BeginWrite(_)
        | Command::Rename { .. }
        | Command::SetConf { .. } => Growth::New,
        // A directory is looked at before it is removed.
        Command::Merge(merge) if !merge.entries.is_empty() => Growth::Needed,
        Command::Merge(_)
        | Command::OpenSession { .. }
        | Command::KeepSession
        | Command::CloseSession
        | Command::RevokeSessions { .. }
        | Command::UpdateMount(_)
        | Command::Unmount { .. }
        | Command::RecordUpload { .. }
        | Command::CommitWrite(_)
        | Command::AbortWrite { .. }
        | Command::NoteInDoubt { .. }
        | Command::Delete { .. }
        | Command::SetAttributes { .. }
        | Command::Claim { .. }
        | Command::CopyCompleted { .. }
        | Command::FinishEffect { .. }
        | Command::FreeDetached { .. }
        | Command::ExpandRename { .. }
        | Command::UndoRename { .. }
        | Command::DropRename { .. }
        | Command::EffectFailed { .. }
        | Command::RegisterNode { .. }
        | Command::ChangeNode { .. } => Growth::None,
    }
}

/// Does a command whole or not at all.
fn attempt(txn: &mut Txn<'_>, ctx: &Context, command: &Command) -> Read<Outcome> {
    txn.savepoint();
    match dispatch(txn, ctx, command) {
        Ok(outcome) => Ok(outcome),
        Err(CommandAbort::Answer(outcome)) => {
            txn.rollback();
            Ok(*outcome)
        }
        Err(CommandAbort::Prepared(outcome)) => Ok(*outcome),
        Err(CommandAbort::Fault(fault)) => Err(fault),
    }
}

fn dispatch(txn: &mut Txn<'_>, ctx: &Context, command: &Command) -> Step<Outcome> {
    if let Some(refusal) = guard::first_failure(txn, command.guards())? {
        return Err(refusal.into());
    }
    match command {
        Command::OpenSession { nonce, ttl } => session::open(txn, ctx.time, *nonce, *ttl),
        Command::KeepSession => session::keep(txn, ctx.time, ctx.session),
        Command::CloseSession => session::close(txn, ctx.session),
        Command::RevokeSessions {
            client,
            in_doubt_for: at_most,
        } if ctx.limits.revokes_sessions => {
            session::revoke(txn, *client, owed::silent_at(ctx, *at_most))
        }
        // Servers of earlier releases decode it as a renewal.
        Command::RevokeSessions { .. } => session::keep(txn, ctx.time, ctx.session),
        Command::Mount(spec) => mount_table::mount(txn, ctx, spec),
        Command::UpdateMount(spec) => mount_table::update(txn, spec),
        Command::Unmount { path, force } => mount_table::unmount(txn, ctx, path, *force),
        Command::Mkdir {
            path,
            parents,
            exist_ok,
            write_id,
            attributes,
            proofs,
            guards: _,
        } => {
            let asked = Mkdir {
                path,
                parents: *parents,
                exist_ok: *exist_ok,
                write_id: *write_id,
                attributes,
                proofs,
            };
            directory::mkdir(txn, ctx, &asked)
        }
        Command::BeginWrite(asked) => intent::begin(txn, ctx, asked),
        Command::RecordUpload { intent, upload_id } => {
            intent::record_upload(txn, ctx, *intent, upload_id)
        }
        Command::CommitWrite(asked) => intent::commit(txn, ctx, asked),
        Command::AbortWrite { intent } => intent::abort(txn, ctx, *intent),
        Command::NoteInDoubt {
            pending_op: owed,
            in_doubt_for: at_most,
            release,
        } => owed::note_unanswered(txn, ctx, *owed, *at_most, *release),
        Command::Delete {
            path,
            recursive,
            arustio_only,
            proofs,
            guards: _,
            keep_parent,
        } => {
            let asked = Delete {
                keep_parent: *keep_parent,
                path,
                recursive: *recursive,
                arustio_only: *arustio_only,
                proofs,
            };
            delete::delete(txn, ctx, &asked)
        }
        Command::Rename {
            from,
            to,
            replace,
            write_id,
            proofs,
            guards: _,
            keep_parent,
        } => {
            let asked = Rename {
                keep_parent: *keep_parent,
                from,
                to,
                replace: *replace,
                write_id: *write_id,
                proofs,
            };
            rename::rename(txn, ctx, &asked)
        }
        Command::SetAttributes {
            path,
            change,
            expected,
            ..
        } => inode::set_attributes(txn, ctx, path, change, expected),
        Command::SetConf { path, set, unset } => {
            settings::change(txn, path, set, unset, &ctx.limits)
        }
        Command::Merge(asked) => merge::merge(txn, ctx, asked),
        Command::Claim { pending_op: owed } => owed::claim(txn, ctx, *owed),
        Command::CopyCompleted { effect, version } => {
            effect::copy_settled(txn, ctx, *effect, version)
        }
        Command::FinishEffect { effect, marker } => {
            effect::finish(txn, ctx, *effect, marker.as_ref())
        }
        Command::FreeDetached { effect, inodes } => {
            delete::free_detached(txn, ctx, *effect, inodes)
        }
        Command::ExpandRename { effect } => rename::expand(txn, ctx, *effect),
        Command::UndoRename { effect } => effect::undo(txn, ctx, *effect),
        Command::DropRename { effect, report } => effect::drop_rename(txn, ctx, *effect, *report),
        Command::EffectFailed { effect, error } => effect::failed(txn, ctx, *effect, error),
        Command::RegisterNode {
            instance,
            address,
            weight,
            data,
        } => nodes::register(txn, *instance, address, *weight, data),
        Command::ChangeNode { node, change } => nodes::change(txn, *node, *change),
    }
}
