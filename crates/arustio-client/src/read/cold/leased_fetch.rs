//! Fetches a contiguous run of fill leases, and sends the data to their nodes and to the caller.
//!
//! A reader gets the data as it arrives, and the nodes get it in the background. A load gets only
//! the data that a node has acknowledged.

use std::collections::VecDeque;
use std::sync::Arc;

use arustio_block_client::LeaseAction;
use arustio_block_client::cache::fill::{Lease, renewing};
use arustio_types::ErrorKind;
use arustio_types::client_usage::BypassReason;
use futures::pin_mut;
use tokio::time::{Instant, sleep_until};

use super::fill_coalescer::{COALESCE_DELAY, FillCoalescer};
use super::{FillError, FillLeaseGuard, FillPurpose, Sender, bypass_error};
use crate::read::fetch::source::RangeSource;
use crate::read::fetch::{BlockPiece, BlockSplitter, Fetcher, Piece};

/// Fetched data is split at multiples of this many bytes before it is sent to a node.
const FILL_ALIGNMENT: u64 = 256 << 10;

/// Fetches the ranges of `leases`, and sends their data and any error to `sender`.
pub(super) async fn run_leased_fetch(
    fetcher: Fetcher,
    purpose: FillPurpose,
    leases: Vec<FillLeaseGuard>,
    sender: Sender,
) {
    // If the store stalls, the buffered data must reach the node before its lease expires.
    let delays = leases.iter().map(|guard| guard.lease.ttl / 3);
    let max_delay = delays.fold(COALESCE_DELAY, Ord::min);
    let is_load = purpose.is_load();
    let mut fetch = LeasedFetch {
        leases: leases.into(),
        coalescer: FillCoalescer::new(max_delay),
        fetcher,
        purpose,
        sender: sender.clone(),
    };
    let result = tokio::select! {
        result = fetch.run() => result,
        () = sender.closed(), if is_load => return,
    };
    if let Err(error) = result {
        // The caller needs the first error, and may have dropped the receiver.
        let _ = fetch.flush().await;
        fetch.end_leases(match &error {
            FillError::Store(error) if error.kind() == ErrorKind::Stale => LeaseAction::Stale,
            FillError::Store(_) | FillError::Cache(_) => LeaseAction::Release,
        });
        let _ = sender.send(Err(error));
    }
}

struct LeasedFetch {
    fetcher: Fetcher,
    purpose: FillPurpose,
    /// The leases whose bytes have not all been sent to their nodes yet, in order.
    leases: VecDeque<FillLeaseGuard>,
    /// Buffers the bytes of the first leased range that have not been sent to its block node yet.
    coalescer: FillCoalescer,
    sender: Sender,
}

impl LeasedFetch {
    async fn run(&mut self) -> Result<(), FillError> {
        let (Some(first), Some(last)) = (self.leases.front(), self.leases.back()) else {
            return Ok(());
        };
        let range = first.range.start..last.range.end;
        let alignment = FILL_ALIGNMENT.min(self.fetcher.content.block_size.bytes());
        let mut splitter = BlockSplitter::new(range.start, alignment);
        let mut source = RangeSource::open(&self.fetcher, range, self.held_leases()).await;
        source.is_load = self.purpose.is_load();
        while !source.is_done() {
            let Some(piece) = self.next(&mut source).await? else {
                return self.flush().await;
            };
            if !source.cacheable {
                self.end_leases(LeaseAction::Uncacheable);
            }
            self.leases.iter().for_each(|guard| guard.lease.renew());
            let block_pieces = splitter.push(piece.bytes.clone());
            if !self.purpose.is_load() {
                self.deliver(piece);
            } else if !source.cacheable {
                return Err(bypass_error(BypassReason::Uncacheable));
            }
            for block_piece in block_pieces {
                self.coalesce(block_piece).await?;
            }
        }
        self.coalesce(splitter.finish()).await?;
        self.flush().await
    }

    /// Waits for the next data, or returns `None` if the caller no longer needs it. While waiting,
    /// flushes buffered bytes when they are due, so that other readers are not delayed.
    async fn next(&mut self, source: &mut RangeSource) -> Result<Option<Piece>, FillError> {
        let fetcher = self.fetcher.clone();
        let next = source.next(&fetcher);
        pin_mut!(next);
        loop {
            let due = self.coalescer.flush_deadline();
            tokio::select! {
                biased;
                next = &mut next => return next.map_err(FillError::Store),
                () = self.sender.closed() => return Ok(None),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
            self.flush().await?;
        }
    }

    async fn coalesce(&mut self, block_piece: BlockPiece) -> Result<(), FillError> {
        let Some(end) = self.leases.front().map(|guard| guard.range.end) else {
            return Ok(());
        };
        match self.coalescer.push(block_piece, end, Instant::now()) {
            Some(block_piece) => self.send(block_piece).await,
            None => Ok(()),
        }
    }

    async fn flush(&mut self) -> Result<(), FillError> {
        match self.coalescer.take() {
            Some(block_piece) => self.send(block_piece).await,
            None => Ok(()),
        }
    }

    /// Sends `block_piece` to the node that granted the first lease. Only a load can fail.
    async fn send(&mut self, block_piece: BlockPiece) -> Result<(), FillError> {
        let held = self.held_leases();
        let mut offset = block_piece.offset;
        let end = offset + block_piece.length();
        let (Some(lease), Some(mut write)) =
            (held.first(), self.fetcher.to_node_write(block_piece))
        else {
            return Ok(());
        };
        let mut acknowledged = Vec::new();
        if self.purpose.is_load() {
            write.wanted = matches!(self.purpose, FillPurpose::Load);
            write.for_reader = matches!(self.purpose, FillPurpose::Delegated);
            write.prefetched = matches!(self.purpose, FillPurpose::Prefetch);
            acknowledged.clone_from(&write.pieces);
            let filled = renewing(&held, Box::pin(lease.fill_acknowledged(write))).await;
            filled.map_err(FillError::Cache)?;
        } else {
            let fetcher = &self.fetcher;
            let fill = async {
                // The fill wakes the waiting readers, so the copy for those on this host is first.
                fetcher
                    .read_path
                    .cache
                    .write_local_copy(&lease.node, &write)
                    .await;
                lease.fill(write).await
            };
            fetcher.record_fill(renewing(&held, fill).await);
        }
        if let Some(guard) = self
            .leases
            .front_mut()
            .filter(|guard| end >= guard.range.end)
        {
            guard.sent = true;
            self.leases.pop_front();
        }
        for bytes in acknowledged {
            let piece = Piece { offset, bytes };
            offset = piece.range().end;
            self.deliver(piece);
        }
        Ok(())
    }

    fn deliver(&self, piece: Piece) {
        // The caller may have just dropped the receiver.
        let _ = self.sender.send(Ok(piece));
    }

    fn held_leases(&self) -> Vec<Arc<Lease>> {
        self.leases
            .iter()
            .map(|guard| Arc::clone(&guard.lease))
            .collect()
    }

    fn end_leases(&mut self, action: LeaseAction) {
        for mut guard in self.leases.drain(..) {
            guard.lease.update(action);
            guard.sent = true;
        }
    }
}
