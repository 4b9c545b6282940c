//! A memory budget that requests share. No request waits for it: a request that gets no
//! reservation continues with less memory, so slow clients cannot stall the others.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A number of bytes from which requests reserve their buffers.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    capacity: u64,
    permits: Arc<Semaphore>,
}

impl Budget {
    /// Creates a budget of `capacity` bytes.
    pub(crate) fn new(capacity: u64) -> Self {
        let permits = usize::try_from(capacity).unwrap_or(usize::MAX);
        let permits = permits.min(Semaphore::MAX_PERMITS);
        Self {
            capacity: permits as u64,
            permits: Arc::new(Semaphore::new(permits)),
        }
    }

    /// Returns the total number of bytes.
    pub(crate) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns the number of bytes that are not reserved.
    pub(crate) fn available(&self) -> u64 {
        self.permits.available_permits() as u64
    }

    /// Reserves `bytes`, or returns `None` if they are not available.
    pub(crate) fn try_reserve(&self, bytes: u64) -> Option<Reservation> {
        let bytes = u32::try_from(bytes).ok()?;
        let permit = Arc::clone(&self.permits).try_acquire_many_owned(bytes);
        Some(Reservation(Some(Arc::new(permit.ok()?))))
    }
}

/// Reserved bytes, which are released when the last clone is dropped. The default reserves nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reservation(Option<Arc<OwnedSemaphorePermit>>);

impl Reservation {
    /// Returns `bytes`, without copying them, as a buffer that holds this reservation until it is
    /// dropped. A connection keeps a buffer after the response body that produced it has ended.
    pub(crate) fn attach(&self, bytes: Bytes) -> Bytes {
        if self.0.is_none() {
            return bytes;
        }
        Bytes::from_owner(ReservedBytes {
            bytes,
            _reservation: self.clone(),
        })
    }
}

#[derive(derive_more::AsRef)]
struct ReservedBytes {
    #[as_ref([u8])]
    bytes: Bytes,
    _reservation: Reservation,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_lasts_until_the_last_slice_of_its_buffer_is_dropped() {
        let budget = Budget::new(10);
        let reservation = budget.try_reserve(8).unwrap();
        let slice = reservation.attach(Bytes::from("12345678")).slice(6..);
        drop(reservation);
        assert!(budget.try_reserve(3).is_none());
        drop(slice);
        assert_eq!(budget.available(), 10);
    }
}
