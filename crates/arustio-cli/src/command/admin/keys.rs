//! `arustio admin join-token` and `arustio admin rotate-key`.

use std::io::{self, Write as _};

use arustio_admin::{Admin, JoinRoles};
use arustio_client::FsError;
use arustio_client::types::unit::format_duration;
use serde_json::json;

use crate::args::{JoinTokenArgs, ServerRole};
use crate::output::{Output, counted, printable, rfc3339};

/// Prints a new join token. Stdout gets only the token, so that it can be redirected to a file.
pub(super) async fn join_token(
    admin: &Admin,
    out: &mut Output,
    args: &JoinTokenArgs,
) -> Result<(), FsError> {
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
        "Within {}, run on the new machine: arustio-server --join {} --token TOKEN --advertise \
         HOST{flag}",
        format_duration(args.expires),
        printable(&issued.address),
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
