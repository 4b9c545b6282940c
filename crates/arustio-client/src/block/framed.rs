//! Block nodes over the framed protocol.
//!
//! The default between our own parts: a warm byte is copied once from the socket, into the
//! buffer that the caller gets, and compared with the checksum that it had when it arrived
//! at the node. A few connections per node carry all requests; answers come in any order
//! and are matched by their id.
//!
//! A node that cannot be reached, or that speaks another version, is tried again after a pause
//! that grows; until then it is as good as down, and its callers go to the store.
//!
//! - `connection`: one connection, with the requests that wait for answers.
//! - `hand_in`: blocks that a node on this host gets as files.
//! - `pool`: the connections of a node, and when not to try.
//!
//! A node on this host also passes descriptors, over its UNIX socket; what they are good for
//! is in [`local`](super::local).

mod connection;
pub(crate) mod hand_in;
mod pool;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::frame::io::BufferPool;
use arustio_proto::frame::{Flags, FrameOperation, Header, MAX_EXTENTS, Status, body};
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, ErrorKind, EvictionHint};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Alone, BlockClient, BlockExtent, BlockFilled, BlockLease, BlockLoan, BlockOffer, BlockPart,
    BlockRead, BlockSelector, BlockStored, BlockWant, LeaseWord, NodeError, NodeWrite, PartSink,
};
use crate::metadata::ClusterIdentity;
use crate::metadata::epoch::Epoch;
use connection::{Answer, Place, Question};
use hand_in::Files;
use pool::Pool;

/// Nodes whose connections are kept.
const MOST_NODES: usize = 256;

/// Connections to block nodes, made when they are first used. Dropping it closes them.
#[derive(Debug)]
pub struct FramedBlocks {
    epoch: Arc<Epoch>,
    cluster: ClusterIdentity,
    buffers: BufferPool,
    token_file: Option<PathBuf>,
    /// Nodes on this host are handed files.
    files: Option<Files>,
    pools: Mutex<HashMap<Place, Arc<Pool>>>,
}

impl FramedBlocks {
    /// Speaks to nodes of this cluster only; a default identity stands for any.
    pub fn new(cluster: ClusterIdentity) -> Self {
        Self {
            epoch: Arc::default(),
            cluster,
            buffers: BufferPool::default(),
            token_file: None,
            files: None,
            pools: Mutex::default(),
        }
    }

    /// Records here the newest epoch of the cluster's view that a node names.
    #[must_use]
    pub fn reporting(mut self, epoch: Arc<Epoch>) -> Self {
        self.epoch = epoch;
        self
    }

    /// Receives into these buffers.
    #[must_use]
    pub fn receiving_into(mut self, buffers: BufferPool) -> Self {
        self.buffers = buffers;
        self
    }

    /// Shows nodes on this machine the token in this file, instead of the one that is found.
    #[must_use]
    pub fn showing(mut self, token_file: Option<PathBuf>) -> Self {
        self.token_file = token_file;
        self
    }

    fn pool(&self, place: Place) -> Arc<Pool> {
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(&place) {
            return Arc::clone(pool);
        }
        if pools.len() >= MOST_NODES {
            pools.clear();
        }
        let pool = Arc::new(Pool::new(
            place.clone(),
            self.cluster,
            self.buffers.clone(),
            self.token_file.clone(),
        ));
        pools.insert(place, Arc::clone(&pool));
        pool
    }

    /// The answer of a node; `None` if it does not know what is asked.
    async fn ask(
        &self,
        node: &NodeInfo,
        question: Question,
        deadline: Duration,
    ) -> Result<Option<Answer>, NodeError> {
        let Some(address) = node.data.frames.clone() else {
            return Err(unreachable(
                node,
                "it says no address for the bytes of blocks",
            ));
        };
        let place = Place::Tcp(address);
        self.ask_at(place, node, question, deadline).await
    }

    /// Asks once, and once more where a connection turned out to be gone: nothing that is
    /// asked for does harm when it is done twice.
    async fn ask_at(
        &self,
        place: Place,
        node: &NodeInfo,
        question: Question,
        deadline: Duration,
    ) -> Result<Option<Answer>, NodeError> {
        let began = Instant::now();
        let until = began + deadline;
        let address = place.to_string();
        let pool = self.pool(place);
        let mut lost = None;
        for _ in 0..2 {
            let connection = pool.connection(node.id, question.lane, until).await;
            let connection = connection.map_err(|cause| NodeError::Unreachable {
                address: address.clone(),
                cause,
            })?;
            if !connection.knows(question.needs) {
                return Ok(None);
            }
            match tokio::time::timeout_at(until, connection.ask(&question, until)).await {
                Ok(Ok(answer)) => {
                    self.epoch.heard(answer.header.epoch);
                    return Ok(Some(answer));
                }
                Ok(Err(gone)) => lost = Some(gone),
                Err(_) => {
                    connection.missed(began);
                    return Err(NodeError::Timeout {
                        address,
                        after: deadline,
                    });
                }
            }
        }
        Err(NodeError::Unreachable {
            address,
            cause: lost.unwrap_or_default(),
        })
    }
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

fn address(node: &NodeInfo) -> String {
    let frames = node.data.frames.as_ref();
    frames.unwrap_or(&node.address).clone()
}

fn unreachable(node: &NodeInfo, cause: &str) -> NodeError {
    NodeError::Unreachable {
        address: address(node),
        cause: cause.to_owned(),
    }
}

fn refused(node: &NodeInfo, cause: impl Into<String>) -> NodeError {
    NodeError::Refused {
        address: address(node),
        cause: cause.into(),
    }
}

fn unknown(node: &NodeInfo) -> NodeError {
    refused(node, "it does not know what is asked")
}

/// A read as a question.
fn reading(asked: &BlockRead) -> Question {
    let mut header = Header::request(FrameOperation::Read, 0).with_key(&asked.key);
    header.epoch = asked.epoch;
    header.offset = asked.range.start;
    header.length = asked.range.end.saturating_sub(asked.range.start);
    Question {
        wanted: asked.range.clone(),
        lane: asked.lane,
        ..Question::new(header)
    }
}

/// The answer to a read, if it is one: a miss has no parts.
fn read(node: &NodeInfo, asked: &BlockRead, answer: Answer) -> Result<Answer, NodeError> {
    match answer.header.status {
        Status::Ok if answer.damaged => Err(NodeError::Corrupt {
            address: address(node),
            key: asked.key,
        }),
        Status::Ok | Status::Miss | Status::YouFill => Ok(answer),
        _ => Err(unwanted(node, &answer)),
    }
}

/// A write as a question; `None` if it is larger than any block.
fn writing(operation: FrameOperation, write: &NodeWrite) -> Option<Question> {
    let mut header = Header::request(operation, 0).with_key(&write.key);
    header.mount = write.mount;
    header.offset = write.offset;
    header.length = write.len();
    header.block_length = u32::try_from(write.block_length).ok()?;
    header.payload_length = u32::try_from(write.len()).ok()?;
    header.payload_crc32c = write.checksum.0;
    if write.wanted {
        header.flags = Flags::WANTED;
    }
    Some(Question {
        payload: write.pieces.clone(),
        ..Question::new(header)
    })
}

/// What became of a write.
fn stored(node: &NodeInfo, answer: &Answer) -> Result<BlockStored, NodeError> {
    match answer.header.status {
        Status::Ok => Ok(BlockStored::Stored),
        Status::AlreadyPresent => Ok(BlockStored::AlreadyPresent),
        Status::Miss => Ok(BlockStored::Late),
        Status::Rejected => Ok(BlockStored::Rejected(body::decode_text(&answer.payload))),
        Status::Busy => Ok(BlockStored::Rejected("too much is under way".to_owned())),
        _ => Err(unwanted(node, answer)),
    }
}

/// Nobody is known to wait for more.
fn filled(stored: BlockStored) -> BlockFilled {
    BlockFilled {
        stored,
        awaited: false,
    }
}

/// A want as a question; `None` if it is about no block that there can be.
fn wanting(wanted: &BlockWant) -> Option<Question> {
    let mut header = Header::request(FrameOperation::Read, 0).with_key(&wanted.key);
    header.flags = Flags::WANT_FILL;
    header.epoch = wanted.epoch;
    header.offset = wanted.range.start;
    header.length = wanted.range.end.saturating_sub(wanted.range.start);
    header.block_length = u32::try_from(wanted.block_length).ok()?;
    let millis = u32::try_from(wanted.wait.as_millis());
    header.millis = millis.unwrap_or(u32::MAX).max(1);
    Some(Question {
        wanted: wanted.range.clone(),
        needs: body::LEASES,
        ..Question::new(header)
    })
}

/// What a want was answered with.
fn offer(node: &NodeInfo, wanted: &BlockWant, answer: Answer) -> Result<BlockOffer, NodeError> {
    if answer.damaged {
        return Err(NodeError::Corrupt {
            address: address(node),
            key: wanted.key,
        });
    }
    let mut offer = BlockOffer::default();
    match answer.header.status {
        Status::Ok | Status::Miss => {}
        Status::YouFill => offer.leases = leases(node, &answer)?,
        Status::Busy => offer.alone = Some(Alone::Busy),
        Status::Stale => offer.alone = Some(Alone::Stale),
        Status::Rejected => offer.alone = Some(Alone::Uncacheable),
        Status::Unsupported => offer.alone = Some(Alone::Unsupported),
        _ => return Err(unwanted(node, &answer)),
    }
    offer.parts = answer.parts;
    match offer.fits(&wanted.range) {
        true => Ok(offer),
        false => Err(refused(node, "it gave leases that were not asked for")),
    }
}

fn leases(node: &NodeInfo, answer: &Answer) -> Result<Vec<BlockLease>, NodeError> {
    let grants = body::decode_grants(&answer.payload);
    let grants = grants.map_err(|error| refused(node, error.to_string()))?;
    let lasts = Duration::from_millis(answer.header.millis.into());
    let lease = |grant: body::LeaseGrant| BlockLease {
        lease: grant.lease,
        range: grant.offset..grant.offset + grant.length,
        lasts,
    };
    Ok(grants.into_iter().map(lease).collect())
}

/// What an answer means that has not what was asked for.
fn unwanted(node: &NodeInfo, answer: &Answer) -> NodeError {
    let said = body::decode_text(&answer.payload);
    let cause = match answer.header.status {
        Status::Busy => format!("it is busy for {} ms", answer.header.millis),
        Status::Failed(ErrorKind::Timeout) => "it was too slow".to_owned(),
        Status::Failed(kind) => format!("{kind}: {said}"),
        Status::Stale => "the content is gone".to_owned(),
        Status::Unsupported | Status::UnknownVersion | Status::UnknownOperation => said,
        Status::Ok | Status::Miss | Status::YouFill | Status::Rejected | Status::AlreadyPresent => {
            format!("its answer {:?} cannot be used", answer.header.status)
        }
    };
    refused(node, cause)
}

#[async_trait]
impl BlockClient for FramedBlocks {
    async fn read(
        &self,
        node: &NodeInfo,
        asked: BlockRead,
        deadline: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        let answer = self.ask(node, reading(&asked), deadline).await?;
        let answer = answer.ok_or_else(|| unknown(node))?;
        Ok(read(node, &asked, answer)?.parts)
    }

    async fn read_into(
        &self,
        node: &NodeInfo,
        asked: BlockRead,
        deadline: Duration,
        sink: PartSink,
    ) -> Result<u64, NodeError> {
        let question = Question {
            sink: Some(sink),
            ..reading(&asked)
        };
        let answer = self.ask(node, question, deadline).await?;
        let answer = answer.ok_or_else(|| unknown(node))?;
        Ok(read(node, &asked, answer)?.handed_over)
    }

    async fn write(
        &self,
        node: &NodeInfo,
        write: NodeWrite,
        deadline: Duration,
    ) -> Result<BlockStored, NodeError> {
        let Some(question) = writing(FrameOperation::Write, &write) else {
            return Ok(BlockStored::Rejected("larger than a block".to_owned()));
        };
        let answer = self.give(node, &write, question, deadline).await?;
        stored(node, &answer.ok_or_else(|| unknown(node))?)
    }

    async fn want(
        &self,
        node: &NodeInfo,
        wanted: BlockWant,
        deadline: Duration,
    ) -> Result<BlockOffer, NodeError> {
        let Some(question) = wanting(&wanted) else {
            return Ok(BlockOffer::alone(Alone::Unsupported));
        };
        match self.ask(node, question, deadline).await? {
            Some(answer) => offer(node, &wanted, answer),
            None => Ok(BlockOffer::alone(Alone::Unsupported)),
        }
    }

    async fn fill(
        &self,
        node: &NodeInfo,
        lease: u64,
        write: NodeWrite,
        deadline: Duration,
    ) -> Result<BlockFilled, NodeError> {
        let Some(mut question) = writing(FrameOperation::Fill, &write) else {
            let stored = BlockStored::Rejected("larger than a block".to_owned());
            return Ok(filled(stored));
        };
        question.header.epoch = lease;
        question.needs = body::LEASES;
        let Some(answer) = self.give(node, &write, question, deadline).await? else {
            return Ok(filled(BlockStored::Late));
        };
        Ok(BlockFilled {
            stored: stored(node, &answer)?,
            awaited: answer.header.flags.has(Flags::AWAITED),
        })
    }

    async fn lease(
        &self,
        node: &NodeInfo,
        lease: u64,
        word: LeaseWord,
        deadline: Duration,
    ) -> Result<bool, NodeError> {
        let mut header = Header::request(FrameOperation::Fill, 0);
        header.epoch = lease;
        header.status = match word {
            LeaseWord::Renew => Status::Ok,
            LeaseWord::GiveUp => Status::Miss,
            LeaseWord::Stale => Status::Stale,
            LeaseWord::Uncacheable => Status::Rejected,
        };
        let question = Question {
            needs: body::LEASES,
            ..Question::new(header)
        };
        let Some(answer) = self.ask(node, question, deadline).await? else {
            return Ok(false);
        };
        match answer.header.status {
            Status::Ok => Ok(true),
            Status::Miss => Ok(false),
            _ => Err(unwanted(node, &answer)),
        }
    }

    async fn cached(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        regard: Option<EvictionHint>,
        deadline: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        let until = Instant::now() + deadline;
        let mut counts = Vec::with_capacity(extents.len());
        for some in extents.chunks(MAX_EXTENTS) {
            counts.extend(self.count(node, some, regard, left(until)).await?);
        }
        Ok(counts)
    }

    async fn remove(
        &self,
        node: &NodeInfo,
        selector: BlockSelector,
        deadline: Duration,
    ) -> Result<u64, NodeError> {
        let mut header = Header::request(FrameOperation::Remove, 0);
        match selector {
            BlockSelector::Block(key) => header = header.with_key(&key),
            BlockSelector::Content(content) => {
                header.content = content;
                header.flags = Flags::OF_CONTENT;
            }
            BlockSelector::Mount(mount) => {
                header.mount = mount;
                header.flags = Flags::OF_MOUNT;
            }
        }
        let answer = self.ask(node, Question::new(header), deadline).await?;
        let answer = answer.ok_or_else(|| unknown(node))?;
        match answer.header.status {
            Status::Ok => Ok(answer.header.length),
            _ => Err(unwanted(node, &answer)),
        }
    }

    async fn borrow(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        deadline: Duration,
    ) -> Result<Option<BlockLoan>, NodeError> {
        let Some(path) = node.data.socket.clone() else {
            return Err(refused(node, "it has no UNIX socket"));
        };
        let place = Place::Unix(path);
        let question = Question::new(Header::request(FrameOperation::Pass, 0).with_key(&key));
        let answer = self.ask_at(place, node, question, deadline).await?;
        let answer = answer.ok_or_else(|| unknown(node))?;
        match answer.header.status {
            Status::Ok => loan(node, &key, answer).map(Some),
            Status::Miss => Ok(None),
            _ => Err(unwanted(node, &answer)),
        }
    }
}

/// What a node passed, once it is sure that it can be what was asked for.
fn loan(node: &NodeInfo, key: &BlockKey, answer: Answer) -> Result<BlockLoan, NodeError> {
    let Answer {
        header,
        payload,
        passed,
        ..
    } = answer;
    let passed = passed.ok_or_else(|| refused(node, "it passed no descriptor"))?;
    let checksum = body::decode_pass_checksum(&payload);
    let checksum = checksum.map_err(|error| refused(node, error.to_string()))?;
    let end = header.offset.checked_add(header.length);
    let lies = passed.file.metadata().is_ok_and(|file| {
        file.is_file() && end.is_some_and(|end| end <= file.len()) && header.length > 0
    });
    let sound = header.key() == Some(*key) && header.length <= key.size.bytes();
    if !(lies && sound) {
        return Err(refused(node, "it passed what is not the block"));
    }
    Ok(BlockLoan {
        file: passed.file,
        offset: header.offset,
        length: header.length,
        checksum,
        hold: Box::new(passed.hold),
    })
}

impl FramedBlocks {
    async fn count(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        regard: Option<EvictionHint>,
        deadline: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        let payload = body::encode_extents(extents);
        let mut header = Header::request(FrameOperation::Stat, 0).with_payload(&payload);
        header.flags = match regard {
            None => Flags::NONE,
            Some(EvictionHint::Wanted) => Flags::WANTED,
            Some(EvictionHint::Unwanted) => Flags::UNWANTED,
        };
        let runs = extents.iter().any(|extent| extent.first > 0);
        let question = Question {
            payload: vec![Bytes::from(payload)],
            needs: if runs { body::RUNS } else { 0 },
            ..Question::new(header)
        };
        let answer = match self.ask(node, question, deadline).await? {
            Some(answer) => answer,
            None if runs => {
                // It counts from the first block on: none of a run that begins elsewhere.
                let head = |extent: &BlockExtent| BlockExtent {
                    first: 0,
                    blocks: if extent.first > 0 { 0 } else { extent.blocks },
                    ..*extent
                };
                let heads: Vec<_> = extents.iter().map(head).collect();
                return Box::pin(self.count(node, &heads, regard, deadline)).await;
            }
            None => return Err(unknown(node)),
        };
        if answer.header.status != Status::Ok {
            return Err(unwanted(node, &answer));
        }
        let counts = body::decode_counts(&answer.payload);
        let counts = counts.map_err(|error| refused(node, error.to_string()))?;
        if counts.len() != extents.len() {
            let cause = "it answered for other contents than asked for";
            return Err(refused(node, cause));
        }
        Ok(counts)
    }
}
