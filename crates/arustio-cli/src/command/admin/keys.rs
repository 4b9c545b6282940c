//! `arustio admin join-token` and `arustio admin rotate-key`.

use std::io::{self, Write as _};

use arustio_admin::{Admin, JoinRoles};
use arustio_client::FsError;
use arustio_client::types::unit::format_duration;
use arustio_types::text::shell_quoted;
use serde_json::json;

use super::columns;
use crate::args::{JoinTokenArgs, JoinTokenCommand, ServerRole};
use crate::output::{Output, counted, local_time, printable, rfc3339};

/// Runs `arustio admin join-token`.
pub(super) async fn join_token(
    admin: &Admin,
    out: &mut Output,
    args: &JoinTokenArgs,
) -> Result<(), FsError> {
    match args.verb {
        None => create(admin, out, args).await,
        Some(JoinTokenCommand::List) => list(admin, out).await,
        Some(JoinTokenCommand::Revoke { id }) => {
            admin.revoke_join_token(id).await?;
            if out.is_json() {
                return out.object(&json!({"id": format!("{id:016x}"), "revoked": true}));
            }
            out.line(&format!(
                "revoked join token {id:016x}; servers that have joined with it stay in the cluster"
            ))
        }
    }
}

async fn list(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let tokens = admin.join_tokens().await?;
    if out.is_json() {
        return tokens.iter().try_for_each(|token| {
            out.object(&json!({
                "id": format!("{:016x}", token.id),
                "role": token.roles,
                "creator": token.creator,
                "expires": token.expires.map(rfc3339),
                "uses": token.uses,
            }))
        });
    }
    let mut rows = vec![["ID", "ROLE", "CREATOR", "EXPIRES", "USES"].map(str::to_owned)];
    rows.extend(tokens.iter().map(|token| {
        [
            format!("{:016x}", token.id),
            printable(&token.roles),
            printable(token.creator.as_deref().unwrap_or("(key file)")),
            token.expires.map_or_else(|| "never".to_owned(), local_time),
            token.uses.to_string(),
        ]
    }));
    out.lines(columns(&rows))
}

/// Prints a new join token. Stdout gets only the token, so that it can be redirected to a file.
async fn create(admin: &Admin, out: &mut Output, args: &JoinTokenArgs) -> Result<(), FsError> {
    let has = |role| args.role.contains(&role);
    let (roles, name, flag) =
        match [ServerRole::Metadata, ServerRole::Block, ServerRole::S3].map(has) {
            [true, false, false] => (JoinRoles::Metadata, "metadata", ""),
            // The holder of a metadata token can get the cluster key, so further roles add no rights.
            [true, ..] => (JoinRoles::Any, "metadata,block,s3", ""),
            [false, _, false] => (JoinRoles::Block, "block", " --role block"),
            [false, false, true] => (JoinRoles::S3, "s3", " --role s3"),
            [false, true, true] => (JoinRoles::BlockAndS3, "block,s3", " --role block,s3"),
        };
    let issued = admin.create_join_token(roles, args.expires).await?;
    if out.is_json() {
        return out.object(&json!({
            "id": format!("{:016x}", issued.id),
            "token": issued.token,
            "role": name,
            "expires": rfc3339(issued.expires),
            "join": issued.address,
        }));
    }
    out.line(&printable(&issued.token))?;
    out.flush()?;
    // The hint is optional, so a closed stderr is not an error.
    let _ = writeln!(
        io::stderr(),
        "The token has the ID {:016x}. Within {}, copy it to a private file on the new machine, and \
         run there: arustio-server --join {} --token-file FILE --advertise HOST{flag}",
        issued.id,
        format_duration(args.expires),
        shell_quoted(&issued.address),
    );
    Ok(())
}

/// Rotates the cluster key and prints what has changed.
pub(super) async fn rotate(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let rotated = admin.rotate_key().await?;
    if out.is_json() {
        return out.object(&json!({
            "generation": rotated.generation,
            "members": rotated.members,
            "credentials": rotated.credentials,
        }));
    }
    out.line(&format!(
        "rotated the cluster key to generation {} on {} and re-encrypted {}; the old key and all \
         join tokens are now invalid. Back up the new cluster.key from a server's data directory",
        rotated.generation,
        counted(rotated.members, "metadata server"),
        counted(rotated.credentials, "mount credential"),
    ))
}
