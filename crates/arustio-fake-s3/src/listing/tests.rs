//! Compares paginated listings of unusual keys with a naive reference implementation.

use std::collections::BTreeSet;

use super::*;
use crate::blob::Blob;
use crate::object::ObjectAttributes;

const KEYS: &[&str] = &[
    "",
    "../x",
    "a",
    "a b",
    "a!",
    "a/",
    "a//b",
    "a/b",
    "a/c",
    "a\nb",
    "a0",
    "b/\u{10FFFF}/x",
    "b/\u{10FFFF}\u{10FFFF}",
    "b/y",
    "c+d",
    "dir/",
    "dir/sub/deep",
    "\u{e4}",
];

fn objects() -> BTreeMap<String, Arc<Object>> {
    let object = Arc::new(Object::new(
        Blob::default(),
        [0; 16],
        ObjectAttributes::default(),
    ));
    KEYS.iter()
        .map(|key| ((*key).to_owned(), Arc::clone(&object)))
        .collect()
}

fn names(page: &Page) -> Vec<String> {
    page.entries
        .iter()
        .map(|entry| entry.name().to_owned())
        .collect()
}

fn expected(prefix: &str, delimiter: Option<&str>) -> Vec<String> {
    let mut all = BTreeSet::new();
    for key in KEYS.iter().filter(|key| key.starts_with(prefix)) {
        let suffix = &key[prefix.len()..];
        let group = delimiter.and_then(|d| Some(prefix.len() + suffix.find(d)? + d.len()));
        all.insert(key[..group.unwrap_or(key.len())].to_owned());
    }
    all.into_iter().collect()
}

#[test]
fn pagination_returns_every_key_once_for_any_page_size() {
    let objects = objects();
    for prefix in ["", "a", "a/", "b/", "dir/", "zz", "\u{e4}"] {
        for delimiter in [None, Some("/"), Some("//"), Some("b"), Some("")] {
            for max_entries in 1..KEYS.len() + 2 {
                let mut found = Vec::new();
                let mut resume = Resume::Start;
                loop {
                    let request = ListRequest {
                        prefix,
                        delimiter,
                        resume,
                        max_entries,
                    };
                    let page = list(&objects, &request);
                    found.extend(names(&page));
                    let Some(next) = page.next() else { break };
                    let token = encode_token(&next).unwrap();
                    resume = decode_token(&token).unwrap();
                }
                let wanted = expected(prefix, delimiter.filter(|d| !d.is_empty()));
                assert_eq!(found, wanted, "{prefix:?} {delimiter:?} {max_entries}");
            }
        }
    }
}

#[test]
fn starting_inside_a_common_prefix_can_return_or_skip_it() {
    let objects = objects();
    let page = |resume| {
        let request = ListRequest {
            prefix: "",
            delimiter: Some("/"),
            resume,
            max_entries: 1,
        };
        names(&list(&objects, &request))
    };
    assert_eq!(page(Resume::After("a/b".to_owned())), ["a/"]);
    assert_eq!(page(Resume::Past("a/b".to_owned())), ["a0"]);
    assert_eq!(page(Resume::After("a/c".to_owned())), ["a0"]);
}

#[test]
fn keys_are_form_encoded_except_for_slashes() {
    assert_eq!(url_encode("a b/c+d\n\u{e4}"), "a+b/c%2Bd%0A%C3%A4");
}

#[test]
fn invalid_continuation_tokens_are_rejected() {
    for token in ["", "x00", "pzz", "aff", "p0"] {
        assert_eq!(decode_token(token), None, "{token:?}");
    }
}
