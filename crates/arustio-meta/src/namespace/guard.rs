//! Checks the guards of a command or query. See `docs/design/namespace.md`.
//!
//! Guards are checked before any other rule, so every other result, including an error, was
//! reached while they held.

use arustio_types::ErrorKind;
use arustio_types::meta::{Guard, Rejection};

use super::caller::{Caller, Lookup};
use super::resolve::Resolution;
use super::txn::{Read, Txn};

/// Checks a request's guards, each of which requires that a path still resolves to a given ID.
/// Returns a `Moved` error for the first that fails, and whether its path is hidden from the
/// caller. Returns `None` if all hold.
pub(crate) fn first_failure(
    txn: &Txn<'_>,
    caller: &Caller,
    guards: &[Guard],
) -> Read<Option<(Rejection, bool)>> {
    for Guard { path, id } in guards {
        let Lookup { resolution, hidden } = caller.find(txn, path)?;
        if !matches!(resolution, Resolution::Exists(resolved) if resolved.file_id() == *id) {
            let message = format!("the path no longer resolves to id {id}; look it up again");
            return Ok(Some((
                Rejection::on(ErrorKind::Moved, path, message),
                hidden,
            )));
        }
    }
    Ok(None)
}
