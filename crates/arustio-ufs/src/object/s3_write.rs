//! Writing and deleting single objects, each under a condition (W2, U7).
//!
//! A condition is stated as long as the store does not refuse to hear of it, and compared
//! immediately before where the store is not known to obey it.

use arustio_types::UfsKey;
use http::Method;

use super::fault::Lost;
use super::s3::{LINK_MODE, MODE_HEADER, Shared, WRITE_ID_HEADER, quoted};
use super::s3_conditions::Habit;
use super::s3_headers::ObjectHeaders;
use super::s3_requests::{Ask, Header, within};
use crate::capability::Support;
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, Deleted, Payload, UfsDeleteOptions, UfsWriteOptions, WriteMode, Written,
};
use crate::until::Until;

/// Writes a whole object, with headers of another one that are carried over.
pub(super) async fn write(
    shared: &Shared,
    key: &UfsKey,
    payload: Payload,
    options: &UfsWriteOptions,
    carried: &ObjectHeaders,
) -> Result<Written> {
    let until = Until::new(options.deadline);
    let mode = &options.mode;
    loop {
        shared.look_before_write(key, mode, options.guard).await?;
        let stated = shared.unheard.stated(Habit::of_write(mode));
        let mut headers = vec![(WRITE_ID_HEADER, options.write_id.to_string())];
        headers.extend(condition(mode).filter(|_| stated.is_some()));
        headers.extend(options.link.then(|| (MODE_HEADER, LINK_MODE.to_owned())));
        let ask = Ask {
            key: Some(key),
            headers,
            carried: carried.headers.clone(),
            encrypts: true,
            body: payload.clone(),
            ..Ask::default()
        };
        let fault = match shared.put(ask, until.check(shared.place(key))?).await {
            Ok(version) => {
                shared.header_cache.insert(key, &version, carried);
                return Ok(Written::answered(version));
            }
            Err(fault) => fault,
        };
        if options.guard == ConditionCheck::StoreOnly || !shared.unheard.learns(stated, &fault) {
            let context = shared.context(key, true, lost(mode));
            return Err(condition_on_absent(context.explain(fault), mode));
        }
    }
}

/// Deletes an object, or only one version of it.
pub(super) async fn delete(
    shared: &Shared,
    key: &UfsKey,
    options: &UfsDeleteOptions,
) -> Result<Deleted> {
    let until = Until::new(options.deadline);
    let careful = options.guard == ConditionCheck::Careful;
    loop {
        if let Some(version) = &options.required
            && careful
            && shared.capabilities().delete_if != Support::Atomic
        {
            match shared.head(key).await? {
                None => return Ok(Deleted::default()),
                Some(entry) if entry.version != *version => {
                    return Err(UfsError::Conflict {
                        at: shared.place(key),
                    });
                }
                Some(_) => {}
            }
        }
        let stated = options.required.as_ref().map(|_| Habit::Delete);
        let stated = shared.unheard.stated(stated);
        let condition = options.required.as_ref().filter(|_| stated.is_some());
        let condition = condition.map(|version| ("if-match", quoted(version)));
        let ask = Ask {
            method: Method::DELETE,
            key: Some(key),
            headers: condition.into_iter().collect(),
            ..Ask::default()
        };
        let left = until.check(shared.place(key))?;
        let fault = match within(left, shared.requests.send(ask)).await {
            Ok(_) => return Ok(Deleted::default()),
            Err(fault) => fault,
        };
        if careful && shared.unheard.learns(stated, &fault) {
            continue;
        }
        return match shared.context(key, true, Lost::Conflict).explain(fault) {
            UfsError::NotFound { .. } => Ok(Deleted::default()),
            // A condition on what is absent is refused by some stores.
            UfsError::Conflict { at } => match shared.head(key).await? {
                None => Ok(Deleted::default()),
                Some(_) => Err(UfsError::Conflict { at }),
            },
            error => Err(error),
        };
    }
}

/// The header that states a mode.
pub(super) fn condition(mode: &WriteMode) -> Option<Header> {
    match mode {
        WriteMode::CreateOnly => Some(("if-none-match", "*".to_owned())),
        WriteMode::Replace => None,
        WriteMode::ReplaceIf(version) => Some(("if-match", quoted(version))),
    }
}

/// What a lost condition means for a write of this mode.
pub(super) fn lost(mode: &WriteMode) -> Lost {
    match mode {
        WriteMode::CreateOnly => Lost::Exists,
        WriteMode::Replace | WriteMode::ReplaceIf(_) => Lost::Conflict,
    }
}

/// `If-Match` on an absent object is answered with 404 by some stores.
pub(super) fn condition_on_absent(error: UfsError, mode: &WriteMode) -> UfsError {
    match (error, mode) {
        (UfsError::NotFound { at }, WriteMode::ReplaceIf(_)) => UfsError::Conflict { at },
        (error, _) => error,
    }
}
