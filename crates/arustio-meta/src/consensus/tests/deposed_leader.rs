//! Tests that the late messages around a change of leader are not reported as invalid.

use raft::eraftpb::{Entry, Message, MessageType};

use super::*;
use crate::consensus::codec::{decode_message, encode_message};
use crate::consensus::log::START;
use crate::engine::{EngineKind, MemEngine};

fn peer(id: u64) -> Peer {
    let machine = Register::open(Arc::new(MemEngine::new(EngineKind::State))).unwrap();
    let log = Arc::new(MemEngine::new(EngineKind::Log));
    let members = membership_of(&[1, 2, 3]);
    Peer::open(&config(), identity(id), &members, log, &machine, id).unwrap()
}

/// Passes `message` to `peer`, and returns the messages that it sends as a result.
fn deliver(peer: &mut Peer, message: &Message) -> Result<Vec<Message>, &'static str> {
    peer.step(&encode_message(message))?;
    let Some(round) = peer.begin() else {
        return Ok(Vec::new());
    };
    let sent = peer.finish(round).unwrap().send.into_iter();
    let sent = sent.map(|sent| decode_message(&sent.envelope.bytes, sent.envelope.to));
    Ok(sent.map(Result::unwrap).collect())
}

/// Returns a message from the leader of `term` that appends and commits the first entry.
fn first_append(from: u64, to: u64, term: u64) -> Message {
    let index = START.index.get() + 1;
    Message {
        msg_type: MessageType::MsgAppend as i32,
        from,
        to,
        term,
        index: START.index.get(),
        log_term: START.term,
        entries: vec![Entry {
            term,
            index,
            ..Entry::default()
        }],
        commit: index,
        ..Message::default()
    }
}

#[test]
fn conflicting_entries_are_reported_unless_their_term_is_stale() {
    let mut follower = peer(1);
    deliver(&mut follower, &first_append(2, 1, 6)).unwrap();

    let mut stale = first_append(3, 1, 5);
    stale.commit = START.index.get();
    let responses = deliver(&mut follower, &stale).unwrap();
    let responses: Vec<_> = responses.iter().map(|sent| (sent.to, sent.term)).collect();
    assert_eq!(responses, [(3, 6)], "the deposed leader learns the term");

    for term in [6, 7] {
        let conflicting = Message {
            term,
            ..stale.clone()
        };
        let reason = deliver(&mut follower, &conflicting).unwrap_err();
        assert!(reason.contains("restored from a copy"), "{reason}");
    }
}

#[test]
fn a_read_index_request_that_returns_to_its_sender_is_dropped_silently() {
    let mut sender = peer(1);
    let mut deposed = peer(2);
    deliver(&mut sender, &first_append(2, 1, 5)).unwrap();
    deliver(&mut deposed, &first_append(1, 2, 6)).unwrap();
    let request = Message {
        msg_type: MessageType::MsgReadIndex as i32,
        from: 1,
        to: 2,
        entries: vec![Entry::default()],
        ..Message::default()
    };
    let forwarded = deliver(&mut deposed, &request).unwrap().remove(0);
    assert_eq!((forwarded.from, forwarded.to), (1, 1));
    assert_eq!(deliver(&mut sender, &forwarded), Ok(Vec::new()));

    let reason = deliver(&mut sender, &first_append(1, 1, 5)).unwrap_err();
    assert!(reason.contains("sender ID"), "{reason}");
}
