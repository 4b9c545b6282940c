//! Checks the guards of a command or query (ADR 0041).
//!
//! Guards are checked before any other rule, so every other result, including an error, was
//! reached while they held.

use arustio_types::ErrorKind;
use arustio_types::meta::{Guard, Rejection};

use super::resolve::{self, Resolution};
use super::txn::{Read, Txn};

/// Checks a request's guards, each of which requires that a path still resolves to a given ID.
/// Returns a `Moved` error for the first that fails, or `None` if all hold.
pub(crate) fn first_failure(txn: &Txn<'_>, guards: &[Guard]) -> Read<Option<Rejection>> {
    for Guard { path, id } in guards {
        let found = resolve::find(txn, path)?;
        if !matches!(found, Resolution::Exists(resolved) if resolved.file_id() == *id) {
            let message = format!("the path no longer resolves to id {id}; look it up again");
            return Ok(Some(Rejection::on(ErrorKind::Moved, path, message)));
        }
    }
    Ok(None)
}
