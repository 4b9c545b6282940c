//! The action, target and outcome with which commands and queries appear in the audit log.

use arustio_proto::failure::Failure;
use arustio_service::auth::audit::{Audit, AuditOutcome, PendingRecord, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_types::ErrorKind;
use arustio_types::access::Authority;
use arustio_types::meta::command::{DeleteArgs, MkdirArgs, PendingOp, RenameArgs};
use arustio_types::meta::effect::HeldDecision;
use arustio_types::meta::join_tokens::JoinTokenChange;
use arustio_types::meta::s3_keys::S3KeyChange;
use arustio_types::meta::upload::{UploadQuery, UploadStep};
use arustio_types::meta::users::AccessChange;
use arustio_types::meta::watch::WatchScope;
use arustio_types::meta::{Command, Outcome, Query, QueryResponse};

/// The audit record of a command that is being proposed.
#[derive(Debug)]
pub(super) struct CommandRecord<'a> {
    record: PendingRecord<'a>,
    /// Whether the command only maintains a session or its locks. It is then recorded only if it is
    /// denied.
    is_upkeep: bool,
}

impl<'a> CommandRecord<'a> {
    /// Starts the record. `privilege` is that of the caller, because any user can make a command
    /// fail, succeed without a change, or end with an unknown outcome.
    pub(super) fn start(
        audit: &'a Audit,
        caller: &'a Caller,
        privilege: Privilege,
        command: &Command,
    ) -> Self {
        let privilege = privilege.min(privilege_to_cause(caller, command));
        let (action, target) = describe_command(command);
        Self {
            record: audit.start(privilege, caller, action, target),
            is_upkeep: matches!(
                command,
                Command::OpenSession { .. }
                    | Command::KeepSession
                    | Command::CloseSession
                    | Command::Lock(_)
                    | Command::Unlock { .. }
            ),
        }
    }

    /// Records the result, unless the command had no effect and the client will send it again.
    pub(super) fn finish(mut self, result: Result<&Outcome, &Failure>) {
        let outcome = match result {
            Ok(outcome) if outcome.is_denied() => Some(AuditOutcome::Denied),
            Ok(Outcome::NeedsSync { .. } | Outcome::Pending(_)) => None,
            Ok(Outcome::Rejected(rejection)) => Some(rejection.kind.into()),
            Ok(Outcome::Superseded | Outcome::SessionExpired) => Some(ErrorKind::Conflict.into()),
            Ok(_) => Some(AuditOutcome::Ok),
            Err(failure) if failure.not_leader => None,
            Err(failure) if failure.undecided => Some(ErrorKind::Unknown.into()),
            Err(failure) => Some(failure.kind.into()),
        };
        // The command itself names only the intent.
        if let Ok(Outcome::Committed(status)) = result {
            self.record.target = status.path.to_string();
        }
        let is_recorded = |outcome: &_| !self.is_upkeep || *outcome == AuditOutcome::Denied;
        let outcome = outcome.filter(is_recorded);
        self.record.finish(outcome);
    }
}

/// Returns the least privilege with which a user can send `command`, or make a server send it.
fn privilege_to_cause(caller: &Caller, command: &Command) -> Privilege {
    match command {
        Command::ChangeAccess(AccessChange::JoinToken(JoinTokenChange::Use(_))) => Privilege::Write,
        Command::Mount(_)
        | Command::UpdateMount(_)
        | Command::Unmount { .. }
        | Command::ResealCredential { .. }
        | Command::ReserveNodeId { .. }
        | Command::Pin(_)
        | Command::Unpin { .. }
        | Command::ChangeNode { .. }
        | Command::ChangeAccess(_) => Privilege::Admin,
        Command::Merge(_) => privilege_to_sync(caller),
        _ => Privilege::Write,
    }
}

/// Returns the privilege of the records that a sync causes. A server syncs on behalf of readers.
fn privilege_to_sync(caller: &Caller) -> Privilege {
    if caller.principal.authority == Authority::System {
        Privilege::Read
    } else {
        Privilege::Write
    }
}

fn describe_command(command: &Command) -> (&'static str, String) {
    let intent = |action, id: &_| (action, pending(PendingOp::Intent(*id)));
    let effect = |action, id: &_| (action, pending(PendingOp::Effect(*id)));
    match command {
        Command::OpenSession { .. } => ("session.open", String::new()),
        Command::KeepSession => ("session.renew", String::new()),
        Command::CloseSession => ("session.close", String::new()),
        Command::RevokeSessions { .. } => ("session.revoke", String::new()),
        Command::Lock(request) => ("lock", request.path.to_string()),
        Command::Unlock { key, .. } => ("unlock", format!("inode {}", key.inode)),
        Command::Mount(spec) => ("mount", spec.path.to_string()),
        Command::UpdateMount(spec) => ("mount.update", spec.path.to_string()),
        Command::ResealCredential { mount, .. } => ("mount.reseal", format!("mount {mount}")),
        Command::ReserveNodeId { at_least, .. } => ("node.reserve", at_least.to_string()),
        Command::Unmount { path, .. } => ("unmount", path.to_string()),
        Command::Mkdir(MkdirArgs { path, .. }) => ("mkdir", path.to_string()),
        Command::SetMarker { path, write_id, .. } => match write_id {
            Some(_) => ("marker.write", path.to_string()),
            None => ("marker.delete", path.to_string()),
        },
        Command::BeginWrite(write) => ("write.begin", write.path.to_string()),
        Command::BeginCompletion(write) => ("upload.complete", write.path.to_string()),
        Command::ChangeUpload(change) => {
            let action = match change.step {
                UploadStep::Create { .. } => "upload.create",
                UploadStep::Activate { .. } => "upload.activate",
                UploadStep::Abort => "upload.abort",
                UploadStep::Remove => "upload.remove",
            };
            (action, change.path.to_string())
        }
        Command::RecordUpload { intent: id, .. } => intent("write.upload", id),
        Command::CommitWrite(write) => intent("write.commit", &write.intent),
        Command::ReleasePath { intent: id, .. } => intent("write.release", id),
        Command::AbortWrite { intent: id } => intent("write.abort", id),
        Command::NoteInDoubt { pending_op, .. } => ("pending.in_doubt", pending(*pending_op)),
        Command::Claim { pending_op } => ("pending.claim", pending(*pending_op)),
        Command::Delete(DeleteArgs { path, .. }) => ("delete", path.to_string()),
        Command::Rename(RenameArgs { from, to, .. }) => ("rename", format!("{from} -> {to}")),
        Command::SetAttributes { path, .. } => ("set_attributes", path.to_string()),
        Command::SetConf { path, .. } => ("set_conf", path.to_string()),
        Command::Pin(request) => ("pin", request.path.to_string()),
        Command::Unpin { path } => ("unpin", path.to_string()),
        Command::Merge(merge) => ("sync", merge.dir.to_string()),
        Command::CopyCompleted { effect: id, .. } => effect("pending.copied", id),
        Command::FinishEffect { effect: id, .. } => effect("pending.finish", id),
        Command::FreeDetached { effect: id, .. } => effect("pending.free", id),
        Command::DecideHeld {
            effect: id,
            decision,
        } => match decision {
            HeldDecision::Confirm => effect("pending.confirm", id),
            HeldDecision::Discard => effect("pending.discard", id),
        },
        Command::ExpandRename { effect: id } => effect("pending.expand", id),
        Command::UndoEffect { effect: id, .. } => effect("pending.undo", id),
        Command::DropRename { effect: id, .. } => effect("pending.drop", id),
        Command::CopyProgress { effect: id, .. } => effect("pending.progress", id),
        Command::EffectFailed { effect: id, .. } => effect("pending.fail", id),
        Command::RegisterNode { address, .. } => ("node.register", address.clone()),
        Command::ChangeNode { node, change } => ("node.change", format!("{node} {change:?}")),
        Command::ChangeAccess(change) => describe_access_change(change),
    }
}

fn describe_access_change(change: &AccessChange) -> (&'static str, String) {
    match change {
        AccessChange::AddUser(user) => {
            let admin = if user.admin { " --admin" } else { "" };
            let groups = group_flags(&user.groups);
            ("user.add", format!("{}{admin}{groups}", user.name))
        }
        AccessChange::UpdateUser {
            name,
            admin,
            groups,
        } => {
            let admin = admin.map_or("", |admin| if admin { " --admin" } else { " --no-admin" });
            let groups = match groups.as_deref() {
                Some([]) => " --no-groups".to_owned(),
                groups => group_flags(groups.unwrap_or_default()),
            };
            ("user.set", format!("{name}{admin}{groups}"))
        }
        AccessChange::RemoveUser { name } => ("user.remove", name.clone()),
        AccessChange::SetBlocked { name, blocked } if *blocked => ("user.block", name.clone()),
        AccessChange::SetBlocked { name, .. } => ("user.unblock", name.clone()),
        AccessChange::AddToken { name, .. } | AccessChange::RotateToken { name, .. } => {
            ("token.issue", name.clone())
        }
        AccessChange::RemoveToken { name, .. } => ("token.revoke", name.clone()),
        AccessChange::Grant {
            grantee,
            path,
            access,
        } => ("grant", format!("{grantee} {path} {access}")),
        AccessChange::Revoke { grantee, path } => ("revoke", format!("{grantee} {path}")),
        AccessChange::JoinToken(change) => {
            let (action, id) = match change {
                JoinTokenChange::Add { record, .. } => ("join_token.record", record.id),
                JoinTokenChange::Use(id) => ("join_token.use", *id),
                JoinTokenChange::Revoke(id) => ("join_token.revoke", *id),
            };
            (action, format!("{id:016x}"))
        }
        AccessChange::S3Key(S3KeyChange::Add(key)) => ("s3_key.create", key.id.clone()),
        AccessChange::S3Key(S3KeyChange::Remove(id)) => ("s3_key.revoke", id.clone()),
        AccessChange::S3Key(S3KeyChange::Reseal { old, .. }) => ("s3_key.reseal", old.id.clone()),
    }
}

fn group_flags(groups: &[String]) -> String {
    let flags = groups.iter().map(|name| format!(" --group {name}"));
    flags.collect()
}

/// Records a query if it was denied, or if its response contains a credential.
pub(super) fn audit_query(audit: &Audit, caller: &Caller, query: &Query, response: &QueryResponse) {
    if let QueryResponse::OpenedMount { entry, secrets, .. } = response
        && !secrets.is_empty()
    {
        let path = entry.spec.path.as_str();
        let privilege = privilege_to_sync(caller);
        audit.record_as(
            privilege,
            caller,
            "credential.mount",
            path,
            AuditOutcome::Ok,
        );
    }
    if !response.is_denied() {
        return;
    }
    let (action, target) = match query {
        Query::Stat { path, .. } => ("stat", path.to_string()),
        Query::Watch(query) if query.scope == WatchScope::Listing => {
            ("list", query.path.to_string())
        }
        Query::Watch(query) => ("stat", query.path.to_string()),
        Query::RenewLease { mount } => ("stat", format!("mount {mount}")),
        Query::List { path, .. } => ("list", path.to_string()),
        Query::Conf { path } => ("get_conf", path.to_string()),
        Query::Usage { path, .. } => ("usage", path.to_string()),
        Query::Locate { inode } => ("locate", format!("inode {inode}")),
        Query::Detached { root, .. } => ("pending.list", format!("inode {root}")),
        Query::OpenMount { mount } => ("mount.open", format!("mount {mount}")),
        Query::Uploads(UploadQuery::One { path, .. }) => ("upload.list", path.to_string()),
        Query::Uploads(_) => ("upload.list", String::new()),
        Query::Lock(query) => ("lock", format!("inode {}", query.key.inode)),
        Query::Locks { .. } => ("lock.list", String::new()),
        Query::Pins => ("pin.list", String::new()),
        Query::Mounts => ("mount.list", String::new()),
        Query::Pending { .. } => ("pending.list", String::new()),
        Query::ClusterView | Query::Nodes => ("node.list", String::new()),
        Query::Identity => ("identity", String::new()),
    };
    audit.record(caller, action, &target, AuditOutcome::Denied);
}

fn pending(operation: PendingOp) -> String {
    match operation {
        PendingOp::Intent(id) => format!("intent {id}"),
        PendingOp::Effect(id) => format!("effect {id}"),
    }
}
