//! Copies a file through a staging file, or a directory with its permissions.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use arustio_types::UfsKey;

use super::commit::StagedObject;
use super::permissions;
use super::read::open_version;
use super::tree::{LocalPath, Tree};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::{UfsCopyOptions, UfsWriteOptions, Written};

/// Copies the required version of `source` to `target`. Blocks.
pub(super) fn copy(
    tree: &Arc<Tree>,
    source: &UfsKey,
    target: &UfsKey,
    options: UfsCopyOptions,
    deadline_timer: DeadlineTimer,
) -> Result<Written> {
    let version = options.source_version;
    let (file, entry) = open_version(tree, source, Some(version.clone()))?;
    let to_error = |error| tree.io_error(target, error);
    match (tree.resolve_key(source)?, tree.resolve_key(target)?) {
        (LocalPath::File(_), LocalPath::File(_)) => {}
        (LocalPath::Directory(from), LocalPath::Directory(to)) => {
            let options = UfsWriteOptions::new(options.mode, options.write_id, options.deadline);
            let parents = permissions::create_parents_like(tree, &from, &to);
            parents.map_err(|error| to_error(error.into()))?;
            let created = tree.create_directory(target, &to, 0, &options, deadline_timer);
            // A write under the new path may have created the directory, with the defaults.
            if matches!(created, Ok(_) | Err(UfsError::AlreadyExists { .. })) {
                let copied = permissions::copy_directory_permissions(tree, &from, &to);
                copied.map_err(|error| to_error(error.into()))?;
            }
            return created;
        }
        _ => {
            let what = "cannot copy between a file and a directory".to_owned();
            let at = tree.location(target);
            return Err(UfsError::InvalidArgument { at, what });
        }
    }
    let staged = StagedObject::begin(tree, target, options.write_id, options.storage.permissions)?;
    let mut data = staged.data()?;
    if let Some(mut file) = file.map(std::fs::File::from) {
        io::copy(&mut file, &mut data).map_err(to_error)?;
        if tree.version_of_file(source, &file)? != version {
            let at = tree.location(source);
            return Err(UfsError::Stale { at });
        }
    } else if let Some(text) = &entry.target {
        data.write_all_at(text.as_bytes(), 0).map_err(to_error)?;
    }
    if entry.link {
        tree.set_link(target, &data)?;
    }
    staged.commit(&data, &options.mode, deadline_timer)
}
