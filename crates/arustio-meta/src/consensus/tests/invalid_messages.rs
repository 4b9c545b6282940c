//! Fuzzes a member with messages that no correct peer would send. They may be ignored or change the
//! member's term, but must not crash it, either immediately or at its next start.

use proptest::prelude::*;
use raft::eraftpb::{Entry, Message, MessageType};

use super::*;
use crate::consensus::codec::encode_message;
use crate::engine::{EngineKind, MemEngine};

/// Generates small numbers, which collide with real terms and indexes, and huge ones, which are
/// beyond all of them.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        6 => 0_u64..8,
        1 => Just(1 << 33),
        1 => u64::MAX - 2..=u64::MAX,
    ]
}

fn message() -> impl Strategy<Value = Message> {
    let kind = 0_i32..=MessageType::MsgRequestPreVoteResponse as i32;
    let entries = prop::collection::vec(number(), 0..3);
    let numbers = (number(), number(), number(), number(), number(), number());
    (kind, 2_u64..=3, numbers, entries, any::<bool>()).prop_map(
        |(kind, from, (term, index, log_term, commit, hint, commit_term), terms, reject)| {
            let entries = (1..).zip(terms).map(|(step, term)| Entry {
                term,
                index: index.wrapping_add(step),
                ..Entry::default()
            });
            Message {
                msg_type: kind,
                to: 1,
                from,
                term,
                log_term,
                index,
                entries: entries.collect(),
                commit,
                commit_term,
                reject,
                reject_hint: hint,
                request_snapshot: hint,
                ..Message::default()
            }
        },
    )
}

/// One step of a generated test case that checks how a Raft member handles invalid messages.
#[derive(Debug, Clone)]
enum Event {
    Step(Box<Message>),
    Tick,
    Propose,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => message().prop_map(|message| Event::Step(Box::new(message))),
        4 => Just(Event::Tick),
        1 => Just(Event::Propose),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::testing::test_size(200, 2_000)))]

    #[test]
    fn no_message_crashes_a_member(events in prop::collection::vec(event(), 1..60)) {
        let log = Arc::new(MemEngine::new(EngineKind::Log));
        let state = Arc::new(MemEngine::new(EngineKind::State));
        let start_member = || {
            let no_peers = (Arc::new(NullTransport), PathBuf::new());
            let log = Arc::clone(&log) as _;
            let state = Arc::clone(&state) as _;
            let opened = open(1, &[1, 2, 3], &config(), log, state, no_peers.0, no_peers.1, 1);
            let (mut member, _machine) = opened.unwrap();
            member.start().unwrap();
            member.run(Duration::ZERO).unwrap();
            member
        };
        let mut member = start_member();
        for (at, event) in (1_u64..).zip(events) {
            match event {
                Event::Step(message) => {
                    member.handle(Input::Step(encode_message(&message)));
                }
                Event::Tick => member.tick(),
                Event::Propose => drop(propose(&mut member, 1, at)),
            }
            member.run(Duration::from_millis(at)).unwrap();
        }
        drop(member);
        drop(start_member());
    }
}
