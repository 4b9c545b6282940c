//! `arustio admin user`, `grant`, `revoke` and `grants`.
//!
//! A new token is the only text on stdout, so that a script can capture it.

use std::collections::BTreeSet;
use std::ffi::OsStr;

use arustio_admin::{Admin, IssuedToken, NewUser, UserSummary};
use arustio_client::FsError;
use arustio_types::access::Access;
use arustio_types::meta::store_access::WriteAccess;
use arustio_types::meta::users::{Grant, Grantee};
use arustio_types::text::shell_quoted;
use arustio_types::unit::format_duration;
use arustio_types::{ErrorKind, FsPath, SystemClock, WallClock as _};
use serde_json::{Value, json};

use super::columns;
use crate::args::{Global, GrantArgs, GrantLevel, UserCommand};
use crate::output::{Output, local_time, printable, rfc3339};
use crate::path_args::fs_path;

/// The note on delayed effects that is printed after access has been revoked.
const REVOCATION_NOTE: &str = "Metadata access ends now, and access to cached blocks within 3 \
    minutes (metadata.nodes.token_lifetime). A credential for the store that was already issued \
    stays valid until it expires or is changed.";

/// The note that is printed after a user has lost its administrator rights.
const FORMER_ADMIN_NOTE: &str = "This user was an administrator. Its join tokens are revoked, but \
    the users and servers that it has added remain, and it may know the credentials of all mounts. \
    If you no longer trust it, see \"After a theft\" in docs/operations/security.md.";
/// The warning that is printed after a grant on a `file://` mount.
const LOCAL_STORE_WARNING: &str = "Warning: Unix permissions do not protect the files of a file:// \
    mount. Through the cache and the S3 endpoint, the grantee can get any file that another user or \
    the server can read.";

/// Runs an `arustio admin user` subcommand.
pub(super) async fn run(
    admin: &Admin,
    out: &mut Output,
    global: &Global,
    verb: UserCommand,
) -> Result<(), FsError> {
    let ends_admin_rights = match &verb {
        UserCommand::Remove { name }
        | UserCommand::Block { name }
        | UserCommand::Set {
            name,
            no_admin: true,
            ..
        } if !out.is_json() => {
            let users = admin.users().await?;
            users.iter().any(|user| user.admin && user.name == *name)
        }
        _ => false,
    };
    execute(admin, out, global, verb).await?;
    if ends_admin_rights {
        out.line(FORMER_ADMIN_NOTE)?;
    }
    Ok(())
}

async fn execute(
    admin: &Admin,
    out: &mut Output,
    global: &Global,
    verb: UserCommand,
) -> Result<(), FsError> {
    match verb {
        UserCommand::Add {
            name,
            admin: is_admin,
            groups,
            expires,
        } => {
            let user = NewUser::new(name).admin(is_admin).groups(groups);
            let user = user.token_lifetime(expires);
            let token = admin.add_user(&user).await?;
            let mut summary = format!("created user {}", user.name);
            if !user.admin {
                summary += &format!(
                    "; grant access with: arustio admin grant {} PATH read",
                    shell_quoted(&user.name)
                );
            }
            let object = json!({"name": user.name, "admin": user.admin, "groups": user.groups});
            print_token(out, global, token.as_ref(), object, &summary)
        }
        UserCommand::Set {
            name,
            admin: is_admin,
            no_admin,
            groups,
            no_groups,
        } => {
            let is_admin = (is_admin || no_admin).then_some(is_admin);
            let groups = (no_groups || !groups.is_empty()).then_some(groups);
            let may_reduce_access = no_admin || groups.is_some();
            admin.update_user(&name, is_admin, groups).await?;
            let object = json!({"name": name, "updated": true});
            if may_reduce_access || out.is_json() {
                let text = format!("updated user {name}. For any access that it has lost:");
                print_revocation(out, &object, &text)
            } else {
                out.line(&printable(&format!("updated user {name}")))
            }
        }
        UserCommand::RotateToken {
            name,
            expires,
            keep_old,
        } => {
            let keep_old = keep_old.unwrap_or_default();
            let token = admin.rotate_token(&name, expires, keep_old).await?;
            let summary = if keep_old.is_zero() {
                format!("the previous tokens of {name} are revoked")
            } else {
                let keep_old = format_duration(keep_old);
                format!("the previous tokens of {name} expire within {keep_old}")
            };
            print_token(out, global, Some(&token), json!({"name": name}), &summary)
        }
        UserCommand::Remove { name } => {
            let mounts = written_mounts(admin, &name).await?;
            admin.remove_user(&name).await?;
            let text = format!("removed user {name} with its tokens, S3 keys and grants.");
            print_revocation(
                out,
                &json!({"name": name, "removed": true, "written_mounts": mounts}),
                &text,
            )?;
            print_discard_advice(out, &mounts)
        }
        UserCommand::Block { name } => {
            admin.set_blocked(&name, true).await?;
            let text = format!("blocked user {name}.");
            print_revocation(out, &json!({"name": name, "blocked": true}), &text)?;
            print_discard_advice(out, &written_mounts(admin, &name).await?)
        }
        UserCommand::Unblock { name } => {
            admin.set_blocked(&name, false).await?;
            if out.is_json() {
                return out.object(&json!({"name": name, "blocked": false}));
            }
            out.line(&printable(&format!("unblocked user {name}")))
        }
        UserCommand::List => print_users(out, &admin.users().await?),
    }
}

/// Returns the mount points on which the user `name` has a write grant, directly or through a group
/// in its record.
async fn written_mounts(admin: &Admin, name: &str) -> Result<BTreeSet<String>, FsError> {
    let user = admin
        .users()
        .await?
        .into_iter()
        .find(|user| user.name == name);
    let groups = user.map(|user| user.groups).unwrap_or_default();
    let mut grants = admin.grants().await?;
    grants.retain(|grant| match &grant.grantee {
        Grantee::User(user) => user == name,
        Grantee::Group(group) => groups.contains(group),
    });
    grants.retain(|grant| grant.access == Access::Write);
    Ok(grants.iter().map(|grant| grant.path.to_string()).collect())
}

/// Prints how to discard what a former writer may have cached on `mounts`.
fn print_discard_advice(out: &mut Output, mounts: &BTreeSet<String>) -> Result<(), FsError> {
    if out.is_json() || mounts.is_empty() {
        return Ok(());
    }
    out.line(
        "As a writer, the user could put any data and metadata into the cache. Unless you trust it, \
         discard it when its access to cached blocks has ended:",
    )?;
    for mount in mounts {
        let mount = printable(mount);
        out.line(&format!(
            "  arustio fs sync --recursive {quoted} && arustio fs free {quoted}",
            quoted = shell_quoted(&mount)
        ))?;
    }
    out.line("Also check the settings of its paths with: arustio fs get-conf PATH")
}

/// Runs `arustio admin grant`, and prints the consequences of the grant.
pub(super) async fn grant(admin: &Admin, out: &mut Output, args: GrantArgs) -> Result<(), FsError> {
    let grantee = parse_grantee(&args.name)?;
    let path = fs_path(&args.path)?;
    let access = match args.access {
        GrantLevel::Read => Access::Read,
        GrantLevel::Write => Access::Write,
    };
    admin.grant(&grantee, &path, access).await?;
    let consequences = match access {
        Access::Read => {
            "A reader never gets the store's credentials. Block nodes fetch its cache misses from \
             the store, so it cannot change what other users read."
        }
        Access::Write => &describe_write_access(admin.write_access(&path).await),
    };
    // The grant exists even if this query fails.
    let consequences = match admin.store_uri(&path).await {
        Ok(Some(uri)) if uri.starts_with("file:") => {
            &format!("{consequences}\n{LOCAL_STORE_WARNING}")
        }
        _ => consequences,
    };
    if out.is_json() {
        let mut object = access_json(&grantee, &path, access);
        object["note"] = json!(consequences);
        return out.object(&object);
    }
    out.line(&printable(&format!("granted {grantee} {access} on {path}")))?;
    out.line(consequences)
}

/// Returns what a write grant gives on the mount's store. The grant exists even if that is unknown.
fn describe_write_access(access: Result<WriteAccess, FsError>) -> String {
    match access {
        Ok(WriteAccess::Temporary) => {
            "A writer gets temporary credentials that are limited to this mount's prefix, unless it \
             has the option share_container. They expire at most 15 minutes after the grant is \
             revoked, or an hour on GCS, where an upload that has started can be completed for a \
             week. On MinIO, a writer can still overwrite other objects in the bucket, \
             so use one bucket per mount there."
                .to_owned()
        }
        Ok(WriteAccess::MountCredentials) => {
            "This mount has the option share_credentials, so a writer gets the mount's own \
             credentials, and keeps them after the grant is revoked."
                .to_owned()
        }
        Ok(WriteAccess::OwnCredentials) => {
            "This mount has no credentials, so a writer needs its own access to the store. Servers \
             can issue temporary credentials for a bucket that is in identity.allowed_stores."
                .to_owned()
        }
        Err(error) => format!(
            "Warning: a writer may be unable to get credentials for this mount: {}",
            printable(error.message())
        ),
    }
}

/// Runs `arustio admin revoke`.
pub(super) async fn revoke(
    admin: &Admin,
    out: &mut Output,
    name: &str,
    path: &OsStr,
) -> Result<(), FsError> {
    let grantee = parse_grantee(name)?;
    let path = fs_path(path)?;
    let mut grants = admin.grants().await?;
    grants.retain(|it| it.grantee == grantee && it.path == path && it.access == Access::Write);
    let written = grants.iter().map(|it| it.path.to_string()).collect();
    admin.revoke(&grantee, &path).await?;
    let object = json!({"name": name, "path": path.as_str(), "revoked": true});
    let text =
        format!("revoked the grant of {grantee} on {path}; any grant of a group still applies.");
    print_revocation(out, &object, &text)?;
    print_discard_advice(out, &written)
}

/// Runs `arustio admin grants`.
pub(super) async fn list_grants(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let grants = admin.grants().await?;
    if out.is_json() {
        return (grants.iter()).try_for_each(|grant| out.object(&grant_json(grant)));
    }
    out.lines(grant_table(&grants))
}

pub(crate) fn grant_json(grant: &Grant) -> Value {
    access_json(&grant.grantee, &grant.path, grant.access)
}

pub(crate) fn grant_table(grants: &[Grant]) -> Vec<String> {
    let mut rows = vec![["NAME", "PATH", "ACCESS"].map(str::to_owned)];
    rows.extend(grants.iter().map(|grant| {
        let name = grant.grantee.to_string();
        let path = grant.path.as_str();
        [printable(&name), printable(path), grant.access.to_string()]
    }));
    columns(&rows)
}

fn access_json(grantee: &Grantee, path: &FsPath, access: Access) -> Value {
    json!({
        "name": grantee.to_string(),
        "path": path.as_str(),
        "access": access.to_string(),
    })
}

fn parse_grantee(name: &str) -> Result<Grantee, FsError> {
    name.parse().map_err(|error| {
        let message = format!("invalid name: {error}; for a group, write group:NAME");
        FsError::new(ErrorKind::InvalidArgument, message)
    })
}

/// Prints a new token. `object` has the other fields of the JSON output.
fn print_token(
    out: &mut Output,
    global: &Global,
    token: Option<&IssuedToken>,
    mut object: Value,
    summary: &str,
) -> Result<(), FsError> {
    if out.is_json() {
        object["token"] = json!(token.map(IssuedToken::reveal));
        object["expires"] = json!(token.and_then(|token| token.expires).map(rfc3339));
        return out.object(&object);
    }
    let Some(token) = token else {
        return out.line(&printable(summary));
    };
    if !global.quiet {
        let expiry = token
            .expires
            .map(|at| format!(" and expires at {}", local_time(at)));
        eprintln!(
            "{}\nThe token is shown only once{}. Pass it to `arustio login`, or set ARUSTIO_TOKEN.",
            printable(summary),
            expiry.unwrap_or_default()
        );
    }
    out.line(&printable(token.reveal()))
}

fn print_revocation(out: &mut Output, object: &Value, text: &str) -> Result<(), FsError> {
    if out.is_json() {
        return out.object(object);
    }
    out.line(&printable(text))?;
    out.line(REVOCATION_NOTE)
}

fn print_users(out: &mut Output, users: &[UserSummary]) -> Result<(), FsError> {
    if out.is_json() {
        return users
            .iter()
            .try_for_each(|user| out.object(&user_json(user)));
    }
    let now = SystemClock.now();
    let list = |items: &[String]| match items {
        [] => "-".to_owned(),
        items => printable(&items.join(", ")),
    };
    let mut rows = vec![["NAME", "ROLE", "GROUPS", "TOKENS"].map(str::to_owned)];
    for user in users {
        let tokens = user.tokens.iter().map(|token| match token.expires {
            None => "no expiry".to_owned(),
            Some(at) if at <= now => "expired".to_owned(),
            Some(at) => format!("until {}", local_time(at)),
        });
        let role = if user.admin { "admin" } else { "user" };
        rows.push([
            printable(&user.name),
            if user.blocked { "blocked" } else { role }.to_owned(),
            list(&user.groups),
            list(&tokens.collect::<Vec<_>>()),
        ]);
    }
    out.lines(columns(&rows))
}

fn user_json(user: &UserSummary) -> Value {
    let tokens = user.tokens.iter().map(
        |token| json!({"id": format!("{:016x}", token.id), "expires": token.expires.map(rfc3339)}),
    );
    json!({
        "name": user.name,
        "admin": user.admin,
        "groups": user.groups,
        "blocked": user.blocked,
        "tokens": tokens.collect::<Vec<_>>(),
    })
}
