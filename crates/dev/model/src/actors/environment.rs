//! What happens around the operations: syncs, external writers and delayed requests.

use crate::config::ModelConfig;
use crate::ids::{Key, Token};
use crate::state::{Object, Request, State, Syncer};
use crate::store::Arrival;
use crate::successors::Successors;

const SYNCER: &str = "syncer";
const EXTERNAL_WRITER: &str = "external writer";
const NETWORK: &str = "network";

/// Adds the possible steps of the syncer, the external writer and the network.
pub(crate) fn steps(state: &State, config: &ModelConfig, out: &mut Successors) {
    sync(state, config, out);
    if state.budget.external_changes > 0 {
        for &key in config.bounds.keys {
            put_externally(state, config, key, out);
            rewrite_externally(state, key, out);
            delete_externally(state, key, out);
        }
    }
    deliver_or_lose(state, config, out);
}

fn sync(state: &State, config: &ModelConfig, out: &mut Successors) {
    let mut next = *state;
    match state.syncer {
        Syncer::Idle if state.budget.syncs == 0 => {}
        Syncer::Idle => {
            next.budget.syncs -= 1;
            for &key in config.bounds.keys {
                next.syncer = Syncer::Started {
                    key,
                    started_at: state.log_index,
                };
                out.push(
                    next,
                    SYNCER,
                    format_args!("reads the log index to sync {key}"),
                );
            }
        }
        Syncer::Started { key, started_at } => {
            next.syncer = Syncer::Listed(state.list(key, started_at));
            let outcome = if state.objects[key].exists() {
                "present"
            } else {
                "absent"
            };
            out.push(next, SYNCER, format_args!("LIST {key}: {outcome}"));
        }
        Syncer::Listed(listing) => {
            next.syncer = Syncer::Idle;
            next.log_index += 1;
            let outcome = next.merge(config, listing);
            out.push(
                next,
                SYNCER,
                format_args!("merges {}: {outcome}", listing.key),
            );
        }
    }
}

fn put_externally(state: &State, config: &ModelConfig, key: Key, out: &mut Successors) {
    let mut next = start_external_change(state, key);
    // A file that is being renamed to `key` still has its object at the old key, and must survive.
    let entry = state.entries[key];
    let is_displaced = entry.exists
        && entry.source != key
        && entry.content.is_unique()
        && state.history.acknowledged[key] == entry.content
        && state.objects[key].content != entry.content;
    if is_displaced {
        next.history.displaced = entry.content;
    }
    let content = next.new_token();
    next.objects[key] = Object {
        version: next.new_version(config, content),
        content,
        write_id: Token::NONE,
        stamp: Token::NONE,
        is_external: true,
        is_known: false,
        is_adopted: false,
    };
    out.push(next, EXTERNAL_WRITER, format_args!("PUT {key}"));
}

/// Replaces an object by one with the same bytes. If versions are hashes, the version stays.
fn rewrite_externally(state: &State, key: Key, out: &mut Successors) {
    if state.objects[key].content == Token::SHARED {
        let mut next = start_external_change(state, key);
        next.objects[key] = Object {
            write_id: Token::NONE,
            stamp: next.new_token(),
            is_external: true,
            is_known: false,
            is_adopted: false,
            ..state.objects[key]
        };
        out.push(next, EXTERNAL_WRITER, format_args!("PUT {key}: same bytes"));
    }
}

fn delete_externally(state: &State, key: Key, out: &mut Successors) {
    if state.objects[key].exists() {
        let mut next = start_external_change(state, key);
        next.objects[key] = Object::default();
        out.push(next, EXTERNAL_WRITER, format_args!("DELETE {key}"));
    }
}

/// Returns a copy of the state in which no guarantee depends on the object at `key`.
fn start_external_change(state: &State, key: Key) -> State {
    let mut next = *state;
    next.budget.external_changes -= 1;
    if state.objects[key].content == state.history.displaced {
        next.history.displaced = Token::NONE;
    }
    for path in Key::ALL {
        let entry = state.entries[path];
        if path == key || (entry.exists && entry.source == key) {
            next.history.acknowledged[path] = Token::NONE;
        }
    }
    next
}

fn deliver_or_lose(state: &State, config: &ModelConfig, out: &mut Successors) {
    for (slot, delayed) in state.delayed.iter().enumerate() {
        let Some(delayed) = delayed else { continue };
        let sender = delayed.sender;
        let mut next = *state;
        next.delayed[slot] = None;
        out.push(
            next,
            NETWORK,
            format_args!("loses the request from {sender}"),
        );
        deliver(&mut next, config, delayed.request);
        out.push(
            next,
            NETWORK,
            format_args!("delivers the request from {sender}"),
        );
    }
}

/// Executes `request`. Its sender has stopped waiting, so the response is discarded.
fn deliver(state: &mut State, config: &ModelConfig, request: Request) {
    match request {
        Request::Put(write) => _ = state.put(config, write),
        Request::Copy(copy) => _ = state.copy(config, copy),
        Request::Delete { key, version } => {
            _ = state.delete(config, key, version, Arrival::Delayed)
        }
        Request::CompleteUpload(write) => _ = state.complete_upload(config, write),
        Request::CreateUpload(upload) => _ = state.create_upload(upload),
    }
}
