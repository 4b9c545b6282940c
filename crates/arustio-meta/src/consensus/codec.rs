//! Encodes and decodes raft-rs messages and the records of the log engine. No other file depends on
//! these encodings.
//!
//! raft-rs uses an older prost than the rest of the workspace, so its messages are passed around as
//! opaque bytes. Every record on disk starts with a format version. Decoding returns errors and
//! never panics. Messages from the network are validated here against everything that would make
//! raft-rs panic.

use std::collections::BTreeSet;

use arustio_types::{ClusterId, Incarnation, LogIndex, NodeId};
use raft::eraftpb::{ConfChangeV2, Entry, HardState, Message, MessageType};
use raft_prost::Message as _;

use crate::consensus::MemberIdentity;
use crate::consensus::membership::{MemberInfo, Membership, MembershipChange};
use crate::error::FatalError;
use crate::state_machine::{FeatureLevel, LogPosition, ReplicatedTime};

/// Format version of the Raft log records.
const FORMAT: u8 = 1;

/// First byte of a normal entry that holds a timestamp and a state machine command.
const COMMAND: u8 = 1;
/// First byte of a Raft log entry that binds a member to its data directory, so that the member ID
/// cannot be used with another directory.
const BIND: u8 = 2;
/// First byte of a state checkpoint entry, a Raft log entry at which every member records a hash of
/// its state. The entry also carries the leader's hash from an earlier checkpoint, which each
/// member compares with its own.
const CHECKPOINT: u8 = 3;

/// Size of the header before a command in an entry's data: the kind byte and the timestamp.
pub(crate) const COMMAND_HEADER_BYTES: usize = 9;

/// A unique ID for a proposal or read request, which matches its result to the waiting caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Tag {
    /// A random ID generated when the process started.
    pub(crate) run: u64,
    /// Sequence number within this run of the process.
    pub(crate) sequence: u64,
}

impl Tag {
    /// The length of an encoded tag.
    pub(crate) const BYTES: usize = 16;

    /// Increments this tag's sequence number and returns the new tag.
    pub(crate) fn next(&mut self) -> Tag {
        self.sequence += 1;
        *self
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [self.run.to_be_bytes(), self.sequence.to_be_bytes()].concat()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Tag> {
        let (run, sequence) = bytes.split_first_chunk::<8>()?;
        Some(Tag {
            run: u64::from_be_bytes(*run),
            sequence: u64::from_be_bytes(sequence.try_into().ok()?),
        })
    }
}

/// The decoded data of a normal Raft log entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Payload<'a> {
    /// No data: a new leader's first entry, or an entry that raft-rs replaced with an empty one.
    Empty,
    /// The leader's timestamp and an encoded state machine command.
    Command(ReplicatedTime, &'a [u8]),
    /// A membership change that records which data directory a member uses, so that its ID cannot
    /// be used with another.
    Bind(MembershipChange),
    /// A state checkpoint, at which every member records a hash of its state. Holds the log index
    /// of an earlier checkpoint and the leader's state hash at that index. Each member compares
    /// that hash with its own.
    Checkpoint(LogIndex, u128),
}

pub(crate) fn encode_command(time: ReplicatedTime, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(COMMAND_HEADER_BYTES + payload.len());
    bytes.push(COMMAND);
    bytes.extend_from_slice(&time.millis().to_be_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

pub(crate) fn encode_bind(change: &MembershipChange) -> Vec<u8> {
    [vec![BIND], encode_change(change)].concat()
}

pub(crate) fn encode_checkpoint(index: LogIndex, hash: u128) -> Vec<u8> {
    let index = index.get().to_be_bytes();
    [&[CHECKPOINT], &index[..], &hash.to_be_bytes()].concat()
}

pub(crate) fn decode_payload(bytes: &[u8]) -> Result<Payload<'_>, FatalError> {
    let Some((&kind, rest)) = bytes.split_first() else {
        return Ok(Payload::Empty);
    };
    match kind {
        COMMAND => {
            let mut reader = FieldReader::unversioned("a command", rest);
            let time = ReplicatedTime::from_millis(reader.read_u64()?);
            Ok(Payload::Command(time, reader.rest))
        }
        BIND => Ok(Payload::Bind(decode_change(rest)?)),
        CHECKPOINT => {
            let mut reader = FieldReader::unversioned("a state checkpoint", rest);
            let checkpoint =
                Payload::Checkpoint(LogIndex::new(reader.read_u64()?), reader.read_u128()?);
            reader.end()?;
            Ok(checkpoint)
        }
        0 => Err(corrupt("a log entry", "the entry kind is 0")),
        newer => Err(FatalError::NewerLog {
            what: "a log entry",
            found: newer.into(),
            supported: CHECKPOINT.into(),
        }),
    }
}

/// Encodes a membership change for the Raft log, where it is stored in the context of a raft-rs
/// `ConfChangeV2` or in an entry that binds a member to its data directory.
pub(crate) fn encode_change(change: &MembershipChange) -> Vec<u8> {
    let mut level = FeatureLevel::FIRST;
    let (kind, id, other, instance, address) = match change {
        MembershipChange::AddLearner { id, address } => (1, *id, None, 0, address.as_str()),
        MembershipChange::Promote { id, replacing } => (2, *id, *replacing, 0, ""),
        MembershipChange::PromotePair { ids } => (5, ids[0], Some(ids[1]), 0, ""),
        MembershipChange::Remove { id } => (3, *id, None, 0, ""),
        MembershipChange::Bind {
            id,
            instance,
            address,
            level: supported,
        } => {
            level = *supported;
            (4, *id, None, *instance, address.as_str())
        }
    };
    let mut bytes = vec![FORMAT, kind];
    bytes.extend_from_slice(&id.get().to_be_bytes());
    bytes.extend_from_slice(&other.map_or(0, NodeId::get).to_be_bytes());
    bytes.extend_from_slice(&instance.to_be_bytes());
    put_text(&mut bytes, address);
    put_level(&mut bytes, level);
    bytes
}

pub(crate) fn decode_change(bytes: &[u8]) -> Result<MembershipChange, FatalError> {
    let mut reader = FieldReader::new("a membership change", bytes)?;
    let kind = reader.byte()?;
    let id = reader.id()?;
    let other = reader.id()?;
    let instance = reader.read_u128()?;
    let address = reader.text()?;
    let level = reader.level()?;
    reader.end()?;
    Ok(match kind {
        1 => MembershipChange::AddLearner { id, address },
        2 => MembershipChange::Promote {
            id,
            replacing: (other.get() != 0).then_some(other),
        },
        3 => MembershipChange::Remove { id },
        4 => MembershipChange::Bind {
            id,
            instance,
            address,
            level,
        },
        5 => MembershipChange::PromotePair { ids: [id, other] },
        _ => return Err(reader.corrupt("unknown change kind")),
    })
}

/// Decodes the raft-rs representation of a membership change.
pub(crate) fn decode_conf_change(bytes: &[u8]) -> Result<ConfChangeV2, FatalError> {
    ConfChangeV2::decode(bytes).map_err(|error| corrupt("a membership change", &error.to_string()))
}

impl Membership {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT, u8::from(self.auto_leave)];
        let sets = [
            &self.voters,
            &self.outgoing,
            &self.learners,
            &self.learners_next,
            &self.removed,
        ];
        for set in sets {
            bytes.extend_from_slice(&(set.len() as u64).to_be_bytes());
            for id in set {
                bytes.extend_from_slice(&id.get().to_be_bytes());
            }
        }
        bytes.extend_from_slice(&(self.members.len() as u64).to_be_bytes());
        for (id, info) in &self.members {
            bytes.extend_from_slice(&id.get().to_be_bytes());
            bytes.extend_from_slice(&info.instance.to_be_bytes());
            put_text(&mut bytes, &info.address);
        }
        put_level(&mut bytes, self.level);
        bytes.extend_from_slice(&(self.levels.len() as u64).to_be_bytes());
        for (id, level) in &self.levels {
            bytes.extend_from_slice(&id.get().to_be_bytes());
            put_level(&mut bytes, *level);
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FatalError> {
        let mut reader = FieldReader::new("the membership", bytes)?;
        let mut group = Self {
            auto_leave: reader.byte()? != 0,
            voters: reader.ids()?,
            outgoing: reader.ids()?,
            learners: reader.ids()?,
            learners_next: reader.ids()?,
            removed: reader.ids()?,
            ..Self::default()
        };
        for _ in 0..reader.read_u64()? {
            let id = reader.id()?;
            let instance = reader.read_u128()?;
            let address = reader.text()?;
            let info = MemberInfo { address, instance };
            group.members.insert(id, info);
        }
        group.level = reader.level()?;
        for _ in 0..reader.read_u64()? {
            group.levels.insert(reader.id()?, reader.level()?);
        }
        reader.end()?;
        Ok(group)
    }
}

/// Encodes a snapshot installation marker: the snapshot's position and membership, which are needed
/// to complete the installation after a crash.
pub(crate) fn encode_installation(position: LogPosition, group: &Membership) -> Vec<u8> {
    [encode_position(position), group.encode()].concat()
}

pub(crate) fn decode_installation(bytes: &[u8]) -> Result<(LogPosition, Membership), FatalError> {
    let mut reader = FieldReader::new("the snapshot installation marker", bytes)?;
    Ok((reader.position()?, Membership::decode(reader.rest)?))
}

pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + entry.encoded_len());
    bytes.push(FORMAT);
    let encoded = entry.encode(&mut bytes);
    encoded.expect("encoding into a Vec cannot fail");
    bytes
}

pub(crate) fn decode_entry(bytes: &[u8]) -> Result<Entry, FatalError> {
    let reader = FieldReader::new("a log entry", bytes)?;
    Entry::decode(reader.rest).map_err(|error| reader.corrupt(&error.to_string()))
}

pub(crate) fn encode_hard_state(state: &HardState) -> Vec<u8> {
    encode_u64s(&[state.term, state.vote, state.commit])
}

pub(crate) fn decode_hard_state(bytes: &[u8]) -> Result<HardState, FatalError> {
    let mut reader = FieldReader::new("the hard state", bytes)?;
    let state = HardState {
        term: reader.read_u64()?,
        vote: reader.read_u64()?,
        commit: reader.read_u64()?,
    };
    reader.end()?;
    Ok(state)
}

pub(crate) fn encode_position(position: LogPosition) -> Vec<u8> {
    encode_u64s(&[position.index.get(), position.term])
}

pub(crate) fn decode_position(bytes: &[u8]) -> Result<LogPosition, FatalError> {
    let mut reader = FieldReader::new("the log's start position", bytes)?;
    let position = reader.position()?;
    reader.end()?;
    Ok(position)
}

pub(crate) fn encode_identity(identity: &MemberIdentity) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    bytes.extend_from_slice(&identity.cluster.get().to_be_bytes());
    bytes.extend_from_slice(&identity.incarnation.get().to_be_bytes());
    bytes.extend_from_slice(&identity.member.get().to_be_bytes());
    bytes
}

pub(crate) fn decode_identity(bytes: &[u8]) -> Result<MemberIdentity, FatalError> {
    let mut reader = FieldReader::new("the member identity", bytes)?;
    let identity = MemberIdentity {
        cluster: ClusterId::new(reader.read_u128()?),
        incarnation: Incarnation::new(reader.read_u64()?),
        member: reader.id()?,
    };
    reader.end()?;
    Ok(identity)
}

pub(crate) fn encode_message(message: &Message) -> Vec<u8> {
    message.encode_to_vec()
}

/// Decodes and validates a Raft message from another member. The error is the reason why the
/// message must not be passed to raft-rs.
pub(crate) fn decode_message(bytes: &[u8], local_id: NodeId) -> Result<Message, &'static str> {
    let message = decode_and_validate(bytes, local_id)?;
    if message.msg_type == MessageType::MsgSnapshot as i32 {
        return Err("a snapshot message arrived without its data");
    }
    Ok(message)
}

/// Decodes and validates the Raft message that accompanies a received snapshot directory.
pub(crate) fn decode_snapshot_message(
    bytes: &[u8],
    local_id: NodeId,
) -> Result<Message, &'static str> {
    let message = decode_and_validate(bytes, local_id)?;
    if message.msg_type != MessageType::MsgSnapshot as i32 {
        return Err("not a snapshot message");
    }
    let metadata = message.get_snapshot().get_metadata();
    if metadata.index == 0 || metadata.term == 0 || metadata.term > message.term {
        return Err("the snapshot's position is invalid");
    }
    Ok(message)
}

fn decode_and_validate(bytes: &[u8], local_id: NodeId) -> Result<Message, &'static str> {
    let message = Message::decode(bytes).map_err(|_| "not a valid Raft message")?;
    if message.to != local_id.get() {
        return Err("the message is addressed to another member");
    }
    // A forwarded `MsgReadIndex` keeps the ID of its first sender, and can return to that member.
    let is_read_index = message.msg_type == MessageType::MsgReadIndex as i32;
    if message.from == 0 || (message.from == local_id.get() && !is_read_index) {
        return Err("the sender ID is invalid");
    }
    let Some(kind) = MessageType::from_i32(message.msg_type) else {
        return Err("unknown message type");
    };
    // raft-rs treats a message without a term as local. Only `MsgReadIndex` is sent without a term,
    // because followers forward it.
    if (message.term == 0) != (kind == MessageType::MsgReadIndex) {
        return Err("the term is invalid for this message type");
    }
    match kind {
        MessageType::MsgAppend => validate_append(&message)?,
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            if message.entries.len() != 1 {
                return Err("a ReadIndex message must carry exactly one context");
            }
        }
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum => return Err("the message type is for local use only"),
        MessageType::MsgPropose => return Err("forwarded proposals are not accepted"),
        MessageType::MsgTransferLeader => {
            return Err("only the leader can start a leadership transfer");
        }
        MessageType::MsgSnapshot
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgTimeoutNow
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => {}
    }
    Ok(message)
}

/// Checks that the entries of a Raft append message have consecutive indexes and non-decreasing
/// terms. The terms must lie between the term of the preceding log entry and the sender's term.
fn validate_append(append: &Message) -> Result<(), &'static str> {
    let mut index = append.index;
    let mut term = append.log_term.max(1);
    for entry in &append.entries {
        if index.checked_add(1) != Some(entry.index) || entry.term < term {
            return Err("the entries are not consecutive");
        }
        (index, term) = (entry.index, entry.term);
    }
    if term > append.term {
        return Err("an entry has a higher term than the sender");
    }
    Ok(())
}

fn encode_u64s(values: &[u64]) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    for value in values {
        bytes.extend_from_slice(&value.to_be_bytes());
    }
    bytes
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend_from_slice(&(text.len() as u64).to_be_bytes());
    bytes.extend_from_slice(text.as_bytes());
}

fn put_level(bytes: &mut Vec<u8>, level: FeatureLevel) {
    bytes.extend_from_slice(&u64::from(level.get()).to_be_bytes());
}

/// Reads the fields of an encoded Raft log record in order. Its `what` field describes the record
/// in error messages.
struct FieldReader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    fn unversioned(what: &'static str, rest: &'a [u8]) -> Self {
        Self { what, rest }
    }

    /// Checks that `bytes` starts with format version `FORMAT`, and returns a reader for the fields
    /// after it.
    fn new(what: &'static str, bytes: &'a [u8]) -> Result<Self, FatalError> {
        match bytes.split_first() {
            Some((&FORMAT, rest)) => Ok(Self { what, rest }),
            Some((&found, _)) if found > FORMAT => Err(FatalError::NewerLog {
                what,
                found: found.into(),
                supported: FORMAT.into(),
            }),
            Some(_) => Err(corrupt(what, "the format version is 0")),
            None => Err(corrupt(what, "the record is empty")),
        }
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], FatalError> {
        let taken = self.rest.split_first_chunk::<N>();
        let (taken, rest) = taken.ok_or_else(|| self.corrupt("the record is truncated"))?;
        self.rest = rest;
        Ok(*taken)
    }

    fn byte(&mut self) -> Result<u8, FatalError> {
        self.take().map(u8::from_be_bytes)
    }

    fn read_u64(&mut self) -> Result<u64, FatalError> {
        self.take().map(u64::from_be_bytes)
    }

    fn read_u128(&mut self) -> Result<u128, FatalError> {
        self.take().map(u128::from_be_bytes)
    }

    fn id(&mut self) -> Result<NodeId, FatalError> {
        self.read_u64().map(NodeId::new)
    }

    fn ids(&mut self) -> Result<BTreeSet<NodeId>, FatalError> {
        (0..self.read_u64()?).map(|_| self.id()).collect()
    }

    fn position(&mut self) -> Result<LogPosition, FatalError> {
        Ok(LogPosition::new(self.read_u64()?, self.read_u64()?))
    }

    fn level(&mut self) -> Result<FeatureLevel, FatalError> {
        let number = u32::try_from(self.read_u64()?);
        let number = number.map_err(|_| self.corrupt("the feature level is out of range"))?;
        Ok(FeatureLevel::new(number))
    }

    fn text(&mut self) -> Result<String, FatalError> {
        let length = usize::try_from(self.read_u64()?).unwrap_or(usize::MAX);
        let text = self.rest.split_at_checked(length);
        let (text, rest) = text.ok_or_else(|| self.corrupt("the record is truncated"))?;
        self.rest = rest;
        let text = std::str::from_utf8(text);
        text.map(str::to_owned)
            .map_err(|_| self.corrupt("a string is not valid UTF-8"))
    }

    /// Checks that the whole record has been consumed.
    fn end(&self) -> Result<(), FatalError> {
        match self.rest {
            [] => Ok(()),
            _ => Err(self.corrupt("the record has trailing bytes")),
        }
    }

    fn corrupt(&self, detail: &str) -> FatalError {
        corrupt(self.what, detail)
    }
}

pub(super) fn corrupt(what: &'static str, detail: &str) -> FatalError {
    FatalError::CorruptLog {
        what,
        detail: detail.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn format_1_records_remain_readable() {
        let identity = MemberIdentity {
            cluster: ClusterId::new(0x0102),
            incarnation: Incarnation::new(3),
            member: NodeId::new(4),
        };
        let golden = [
            vec![1],
            0x0102u128.to_be_bytes().to_vec(),
            3u64.to_be_bytes().to_vec(),
            4u64.to_be_bytes().to_vec(),
        ];
        assert_eq!(encode_identity(&identity), golden.concat());
        assert_eq!(decode_identity(&golden.concat()).unwrap(), identity);

        let entry = Entry {
            term: 2,
            index: 3,
            data: encode_command(ReplicatedTime::from_millis(5), b"x"),
            context: Tag {
                run: 6,
                sequence: 7,
            }
            .to_bytes(),
            ..Entry::default()
        };
        let golden = b"\x01\x10\x02\x18\x03\x22\x0a\x01\0\0\0\0\0\0\0\x05x\
            \x32\x10\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07";
        assert_eq!(encode_entry(&entry), golden);
        assert_eq!(decode_entry(golden).unwrap(), entry);

        let bind = MembershipChange::Bind {
            id: NodeId::new(2),
            instance: 3,
            address: "a:1".to_owned(),
            level: FeatureLevel::FIRST,
        };
        let golden = b"\x02\x01\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\
            \0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x03a:1\0\0\0\0\0\0\0\x01";
        assert_eq!(encode_bind(&bind), golden);
        assert_eq!(decode_payload(golden).unwrap(), Payload::Bind(bind));
        let golden = b"\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x05";
        assert_eq!(encode_checkpoint(LogIndex::new(4), 5), golden);
        let checkpoint = Payload::Checkpoint(LogIndex::new(4), 5);
        assert_eq!(decode_payload(golden).unwrap(), checkpoint);

        let mut state = HardState::default();
        (state.term, state.vote, state.commit) = (1, 2, 3);
        let golden = b"\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03";
        assert_eq!(encode_hard_state(&state), golden);
        assert_eq!(decode_hard_state(golden).unwrap(), state);
    }

    #[test]
    fn newer_format_is_distinguished_from_corruption() {
        let newer = decode_hard_state(&[2, 0]).unwrap_err();
        assert!(matches!(newer, FatalError::NewerLog { found: 2, .. }));
        let damaged = decode_hard_state(&[1, 0]).unwrap_err();
        assert!(matches!(damaged, FatalError::CorruptLog { .. }));
    }

    proptest! {
        #[test]
        fn decoders_do_not_panic_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_entry(&bytes);
            let _ = Membership::decode(&bytes);
            let _ = decode_installation(&bytes);
            let _ = decode_change(&bytes);
            let _ = decode_conf_change(&bytes);
            let _ = decode_snapshot_message(&bytes, NodeId::new(1));
            let _ = decode_hard_state(&bytes);
            let _ = decode_identity(&bytes);
            let _ = decode_position(&bytes);
            let _ = decode_payload(&bytes);
            let _ = decode_message(&bytes, NodeId::new(1));
            let _ = Tag::from_bytes(&bytes);
        }
    }
}
