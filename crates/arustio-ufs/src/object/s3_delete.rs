//! Deleting several objects by few requests (P3, U7).
//!
//! Each object is named with the version that is meant. Not every store compares it, so a listing of the
//! range directly before tells which versions are there; that is one request for a thousand objects, where
//! a look at each costs one each.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::join_all;
use http::Method;

use super::fault::Lost;
use super::s3::{Shared, quoted};
use super::s3_answers::{DeletedAnswer, delete_document, parse};
use super::s3_conditions::Habit;
use super::s3_digests;
use super::s3_list::{self, PAGE};
use super::s3_requests::{Ask, within};
use crate::error::{Result, UfsError};
use crate::ufs::{DeleteRequest, Deleted, UfsListOptions, no_batches};
use crate::until::Until;

/// Objects of one request. MinIO deletes them one after the other, and is a fifth faster with four
/// requests side by side than with one.
const PART: usize = 256;
/// Pages of the listing beyond those that the objects themselves fill.
const MORE_PAGES: usize = 2;

pub(super) async fn batch(
    shared: &Arc<Shared>,
    requests: &[DeleteRequest],
    deadline: Duration,
) -> Result<Vec<Result<Deleted>>> {
    let until = Until::new(deadline);
    let can_be_named = |request: &DeleteRequest| !request.key.as_str().contains(char::is_control);
    let stated = shared.unheard.stated(Some(Habit::DeleteBatch));
    if stated.is_none() || requests.len() < 2 || !requests.iter().all(can_be_named) {
        return no_batches(&shared.description, requests);
    }
    let Some(there) = versions(shared, requests).await? else {
        return no_batches(&shared.description, requests);
    };
    let conflict = |key: &UfsKey| UfsError::Conflict {
        at: shared.place(key),
    };
    let is_meant = |request: &DeleteRequest| match there.get(&request.key) {
        // One that is not there is deleted.
        None => Ok(false),
        Some(found)
            if request
                .required
                .as_ref()
                .is_some_and(|meant| meant != found) =>
        {
            Err(conflict(&request.key))
        }
        Some(_) => Ok(true),
    };
    let mut results: Vec<Result<Deleted>> = Vec::with_capacity(requests.len());
    let mut meant = Vec::new();
    for (at, request) in requests.iter().enumerate() {
        let is_meant = is_meant(request);
        if matches!(is_meant, Ok(true)) {
            meant.push((at, request));
        }
        results.push(is_meant.map(|_| Deleted::default()));
    }
    // Each is seen to its end, whatever becomes of the others (P5).
    let parts = meant.chunks(PART).map(|part| delete(shared, part, &until));
    let mut failures = Vec::new();
    for answer in join_all(parts).await {
        match answer {
            Ok(refused) => refused
                .into_iter()
                .for_each(|(at, error)| results[at] = Err(error)),
            Err(error) => failures.push(error),
        }
    }
    // Above all the caller has to hear of one that may still be carried out.
    match failures.into_iter().max_by_key(UfsError::unanswered) {
        Some(error) => Err(error),
        None => Ok(results),
    }
}

/// One request, for objects with their places in the batch. Returns what the store has refused.
async fn delete(
    shared: &Shared,
    part: &[(usize, &DeleteRequest)],
    until: &Until,
) -> Result<Vec<(usize, UfsError)>> {
    let Some((_, first)) = part.first() else {
        return Ok(Vec::new());
    };
    let objects = part
        .iter()
        .map(|(_, request)| (&request.key, request.required.as_ref().map(quoted)));
    let document = Bytes::from(delete_document(objects)).into();
    let digest = s3_digests::md5(&document);
    let ask = Ask {
        method: Method::POST,
        query: &[("delete", "")],
        headers: vec![digest, ("content-type", "application/xml".to_owned())],
        body: document,
        ..Ask::default()
    };
    let explain = |key, fault| shared.context(key, true, Lost::Conflict).explain(fault);
    let left = until.check(shared.place(&first.key))?;
    let answer = match within(left, shared.requests.ask(ask)).await {
        Err(fault) if shared.unheard.learns(Some(Habit::DeleteBatch), &fault) => {
            return no_batches(&shared.description, std::slice::from_ref(first));
        }
        answer => answer.and_then(|answer| parse::<DeletedAnswer>(&answer)),
    };
    let mut refused = Vec::new();
    for error in answer.map_err(|fault| explain(&first.key, fault))?.errors {
        let named = part.iter().find(|(_, it)| it.key.as_str() == error.key);
        let Some((at, request)) = named else {
            return Err(shared.bad_answer(&first.key, "it refuses a key that was not named"));
        };
        match explain(&request.key, error.into_fault()) {
            UfsError::NotFound { .. } => {}
            error => refused.push((*at, error)),
        }
    }
    Ok(refused)
}

/// What stands under the keys now. `None` where too much else lies between them.
async fn versions(
    shared: &Arc<Shared>,
    requests: &[DeleteRequest],
) -> Result<Option<HashMap<UfsKey, ObjectVersion>>> {
    let mut keys: Vec<&UfsKey> = requests.iter().map(|request| &request.key).collect();
    keys.sort_unstable();
    let (Some(first), Some(last)) = (keys.first(), keys.last()) else {
        return Ok(None);
    };
    let mut pages = s3_list::pages(
        Arc::clone(shared),
        UfsListOptions {
            prefix: UfsKey::new(common_prefix(first.as_str(), last.as_str())),
            start_after: just_before(first.as_str()),
            ..UfsListOptions::default()
        },
    );
    let mut there = HashMap::new();
    for _ in 0..keys.len().div_ceil(PAGE) + MORE_PAGES {
        let Some(page) = pages.try_next().await? else {
            return Ok(Some(there));
        };
        let is_over = page.next.as_ref().is_none_or(|next| next >= *last);
        let found = page.entries.into_iter();
        there.extend(found.map(|entry| (entry.key, entry.version)));
        if is_over {
            return Ok(Some(there));
        }
    }
    Ok(None)
}

fn common_prefix<'a>(one: &'a str, other: &str) -> &'a str {
    let pairs = one.char_indices().zip(other.chars());
    let end = pairs
        .take_while(|((_, left), right)| left == right)
        .last()
        .map_or(0, |((at, same), _)| at + same.len_utf8());
    &one[..end]
}

/// A text that sorts before a key, with as few keys as possible between the two.
fn just_before(key: &str) -> Option<UfsKey> {
    let last = key.chars().next_back()?;
    let rest = &key[..key.len() - last.len_utf8()];
    let before = (0..u32::from(last)).rev().find_map(char::from_u32)?;
    Some(UfsKey::new(&format!("{rest}{before}{}", char::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_batch_begins_directly_before_its_first_key() {
        for (above, key) in [("a/", "a/b"), ("a/", "a/0"), ("", "ü"), ("a", "a/")] {
            let before = just_before(key).unwrap();
            assert!(before.as_str() < key && before.as_str() > above, "{key}");
        }
        assert_eq!(common_prefix("d/abc", "d/abd"), "d/ab");
        assert_eq!(common_prefix("äb", "äc"), "ä");
        assert_eq!(common_prefix("a", "b"), "");
    }
}
