//! Lists the keys of a bucket, with prefix, delimiter and pagination.
//!
//! These are pure functions over the sorted map of keys. A page starts with a lookup, so the time
//! to list a bucket with millions of keys is proportional to the result. A *group* is what S3 calls
//! a common prefix.
//!
//! Stores differ when a listing starts after a key inside a group (`a/x` with delimiter `/`). AWS
//! still returns the group `a/` if it contains a later key, whereas MinIO skips every group that
//! sorts at or before the start key. Both behaviors are available, because clients must handle
//! both.

use std::ops::Bound;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::object::Object;
use super::store::Objects;

/// The parameters for one page of a listing.
#[derive(Debug)]
pub(crate) struct ListRequest<'a> {
    pub(crate) prefix: &'a str,
    pub(crate) delimiter: Option<&'a str>,
    pub(crate) resume: Resume,
    pub(crate) max_entries: usize,
}

/// The position at which a page starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Resume {
    /// Starts at the first key.
    #[default]
    Start,
    /// Starts at the first key greater than this one.
    After(String),
    /// Starts like [`Resume::After`], and also skips common prefixes that sort at or before this
    /// key.
    Past(String),
}

/// One entry of a listing: an object or a common prefix.
#[derive(Debug)]
pub(crate) enum Entry {
    Object(String, Arc<Object>),
    Group(String),
}

impl Entry {
    /// Returns the object's key or the common prefix.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Object(name, _) | Self::Group(name) => name,
        }
    }
}

/// One page of a listing.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) entries: Vec<Entry>,
    /// Whether more entries follow the last one on this page.
    pub(crate) truncated: bool,
}

impl Page {
    /// Returns the start of the next page, or `None` if this is the last page.
    pub(crate) fn next(&self) -> Option<Resume> {
        let last = self.entries.last().filter(|_| self.truncated)?;
        Some(Resume::Past(last.name().to_owned()))
    }
}

/// Returns one page of the listing of `objects`.
pub(crate) fn list(objects: &Objects, request: &ListRequest<'_>) -> Page {
    let mut page = Page {
        entries: Vec::new(),
        truncated: false,
    };
    if request.max_entries == 0 {
        return page;
    }
    let mut rest = objects.iter_from(first_bound(request)).peekable();
    while let Some((key, object)) = rest.next_if(|(key, _)| key.starts_with(request.prefix)) {
        let group = group_of(&key, request);
        let skipped = group.is_some_and(|group| is_skipped(group, &request.resume));
        if !skipped && page.entries.len() == request.max_entries {
            page.truncated = true;
            break;
        }
        if let Some(group) = group {
            let end = format!("{group}{}", char::MAX);
            rest = objects.iter_from(Bound::Excluded(&end)).peekable();
            // A key of the group can sort even after `end`.
            while rest.next_if(|(key, _)| key.starts_with(group)).is_some() {}
        }
        if !skipped {
            page.entries.push(match group {
                Some(group) => Entry::Group(group.to_owned()),
                None => Entry::Object(key, object),
            });
        }
    }
    page
}

/// Returns one page like [`list`], but sorted by path component. As in SeaweedFS, a listing that
/// starts after `a` also skips `a/`. The time is proportional to the whole listing.
pub(crate) fn list_by_directory(objects: &Objects, request: &ListRequest<'_>) -> Page {
    let whole = ListRequest {
        resume: Resume::Start,
        max_entries: usize::MAX,
        ..*request
    };
    let mut entries = list(objects, &whole).entries;
    if let Resume::After(start) | Resume::Past(start) = &request.resume {
        entries.retain(|entry| entry.name().split('/').gt(start.split('/')));
    }
    if let Resume::After(start) = &request.resume {
        entries.retain(|entry| !entry.name().starts_with(&format!("{start}/")));
    }
    entries.sort_by(|a, b| a.name().split('/').cmp(b.name().split('/')));
    let truncated = entries.len() > request.max_entries;
    entries.truncate(request.max_entries);
    Page { entries, truncated }
}

fn first_bound<'a>(request: &'a ListRequest<'_>) -> Bound<&'a str> {
    match &request.resume {
        Resume::After(key) | Resume::Past(key) if key.as_str() >= request.prefix => {
            Bound::Excluded(key)
        }
        Resume::Start | Resume::After(_) | Resume::Past(_) => Bound::Included(request.prefix),
    }
}

/// Returns the common prefix that `key` is grouped under, if any.
fn group_of<'a>(key: &'a str, request: &ListRequest<'_>) -> Option<&'a str> {
    let delimiter = request
        .delimiter
        .filter(|delimiter| !delimiter.is_empty())?;
    let suffix = &key[request.prefix.len()..];
    let index = suffix.find(delimiter)?;
    Some(&key[..request.prefix.len() + index + delimiter.len()])
}

fn is_skipped(group: &str, resume: &Resume) -> bool {
    matches!(resume, Resume::Past(last) if group <= last.as_str())
}

/// The characters that are percent-encoded for `encoding-type=url`: everything except ASCII
/// letters, digits, `-`, `_`, `.`, `*`, `/` and the space.
const UNENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'*')
    .remove(b'/')
    .remove(b' ');

/// Encodes a key as S3 does for `encoding-type=url`. A space becomes `+`.
pub(crate) fn url_encode(key: &str) -> String {
    utf8_percent_encode(key, UNENCODED)
        .to_string()
        .replace(' ', "+")
}

/// Encodes a position as an opaque continuation token. Returns `None` for the start of the listing.
pub(crate) fn encode_token(resume: &Resume) -> Option<String> {
    match resume {
        Resume::Start => None,
        Resume::After(key) => Some(format!("a{}", hex::encode(key))),
        Resume::Past(key) => Some(format!("p{}", hex::encode(key))),
    }
}

/// Decodes a token from [`encode_token`]. Returns `None` for any other input.
pub(crate) fn decode_token(token: &str) -> Option<Resume> {
    let text = |hex: &str| String::from_utf8(hex::decode(hex).ok()?).ok();
    if let Some(key) = token.strip_prefix('a') {
        return Some(Resume::After(text(key)?));
    }
    Some(Resume::Past(text(token.strip_prefix('p')?)?))
}

#[cfg(test)]
mod tests;
