//! Tests that the late messages around a change of leader are not reported as invalid, and confirm
//! no read.

use raft::eraftpb::{Entry, Message, MessageType};

use super::*;
use crate::consensus::codec::{Tag, decode_message, encode_message};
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

#[test]
fn an_old_heartbeat_response_confirms_no_read_behind_a_duplicate_request() {
    let [mut leader, mut follower] = [1, 2].map(peer);
    let own_round = |peer: &mut Peer| {
        let mut round = peer.begin().unwrap();
        let early = std::mem::take(&mut round.send_now);
        let output = peer.finish(round).unwrap();
        let sent = early
            .iter()
            .chain(&output.send)
            .filter(|it| it.envelope.to.get() != 3);
        let sent = sent.map(|it| decode_message(&it.envelope.bytes, it.envelope.to).unwrap());
        (Vec::from_iter(sent), output.reads)
    };
    let exchange = |peer: &mut Peer, messages: &[Message]| {
        for message in messages {
            peer.step(&encode_message(message)).unwrap();
        }
        if peer.has_work() {
            own_round(peer)
        } else {
            Default::default()
        }
    };
    leader.campaign().unwrap();
    let mut messages = own_round(&mut leader).0;
    while !messages.is_empty() {
        let responses = exchange(&mut follower, &messages).0;
        messages = exchange(&mut leader, &responses).0;
    }

    let tag = Tag {
        run: 2,
        sequence: 1,
    };
    follower.request_read_index(tag);
    let request = own_round(&mut follower).0;
    let heartbeat = exchange(&mut leader, &request).0;
    let confirmation = exchange(&mut follower, &heartbeat).0;
    let response = exchange(&mut leader, &confirmation).0;
    assert_eq!(exchange(&mut follower, &response).1[0].0, tag);

    // The others have elected a successor by now.
    leader.request_read_index(Tag {
        run: 1,
        sequence: 1,
    });
    exchange(&mut leader, &request);
    assert_eq!(exchange(&mut leader, &confirmation).1, []);
}
