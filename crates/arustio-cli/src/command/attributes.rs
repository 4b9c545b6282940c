//! `chmod` and `chown`: change attributes that are stored in the namespace, not in the
//! object.

use std::ffi::OsString;

use arustio_client::{Client, FsError};
use arustio_tree::TreeRunner;
use arustio_types::ErrorKind;
use arustio_types::meta::command::AttributeChange;

use super::batch::{exit_code, expand_args};

fn invalid(message: impl Into<String>) -> FsError {
    FsError::new(ErrorKind::InvalidArgument, message)
}

/// Runs `fs chmod`, which sets the permission bits to the octal `mode`.
pub(crate) async fn chmod(
    fs: &Client,
    paths: &[OsString],
    mode: &str,
    recursive: bool,
) -> Result<u8, FsError> {
    let change = AttributeChange {
        mode: Some(octal(mode)?),
        ..AttributeChange::default()
    };
    change_all(fs, paths, &change, recursive).await
}

fn octal(mode: &str) -> Result<u32, FsError> {
    let bits = u32::from_str_radix(mode, 8).ok();
    bits.filter(|bits| *bits <= 0o7777).ok_or_else(|| {
        invalid(format!(
            "invalid mode {mode:?}: expected octal, such as 640 or 0755"
        ))
    })
}

/// Runs `fs chown`, which changes the owner, the group, or both.
pub(crate) async fn chown(
    fs: &Client,
    paths: &[OsString],
    owner: &str,
    recursive: bool,
) -> Result<u8, FsError> {
    change_all(fs, paths, &owner_and_group(owner)?, recursive).await
}

fn owner_and_group(text: &str) -> Result<AttributeChange, FsError> {
    let (owner, group) = text.split_once(':').unwrap_or((text, ""));
    let named = |name: &str| (!name.is_empty()).then(|| name.to_owned());
    match (named(owner), named(group)) {
        (None, None) => Err(invalid(
            "nothing to change: specify OWNER, OWNER:GROUP or :GROUP",
        )),
        (owner, group) => Ok(AttributeChange {
            owner,
            group,
            ..AttributeChange::default()
        }),
    }
}

async fn change_all(
    fs: &Client,
    args: &[OsString],
    change: &AttributeChange,
    recursive: bool,
) -> Result<u8, FsError> {
    let (paths, rejected) = expand_args(fs, args, "change").await;
    let runner = TreeRunner::new(fs, None, &|_| {});
    let mut summary = runner.set_attributes(paths, change, recursive).await;
    summary.add_failures(rejected);
    exit_code(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_octal_modes_and_owners_with_optional_groups() {
        assert_eq!(octal("0755").unwrap(), 0o755);
        for wrong in ["u+x", "99999", "8", ""] {
            assert_eq!(octal(wrong).unwrap_err().exit_code(), 2, "{wrong}");
        }
        let both = owner_and_group("ann:staff").unwrap();
        assert_eq!(both.owner.as_deref(), Some("ann"));
        assert_eq!(both.group.as_deref(), Some("staff"));
        assert_eq!(owner_and_group(":staff").unwrap().owner, None);
        assert!(owner_and_group(":").is_err());
    }
}
