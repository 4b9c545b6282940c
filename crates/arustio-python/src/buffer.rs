//! Access to the memory of Python objects. This is the only module in this crate with unsafe code.
//!
//! Only the calling thread and its scoped threads access that memory. Nothing can therefore write to
//! a buffer after a call has returned or raised an exception.
#![expect(unsafe_code, reason = "the buffer protocol exposes raw memory")]

use std::ffi::c_int;
use std::marker::PhantomData;
use std::ops::Range;
use std::{ptr, thread};

use arustio_client::Bytes;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::{PyMemoryError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::*;

use crate::runtime::Runtime;

/// The fewest bytes for which another thread is worth starting. Copying them takes about 0.4 ms.
const MIN_BYTES_PER_THREAD: usize = 4 << 20;
/// The unit in which threads share a copy. It is the size of a huge page on x86-64.
const SHARED_STEP_BYTES: usize = 2 << 20;
/// The size of a page on most systems. With larger pages, prefaulting usually has no effect.
#[cfg(target_os = "linux")]
const PAGE_BYTES: usize = 4 << 10;
/// The size of the smallest object for which a system call is cheaper than its page faults.
#[cfg(target_os = "linux")]
const MIN_PREFAULT_BYTES: usize = 4 * PAGE_BYTES;

/// The part of a Python object's memory that has not been filled yet. It is a pointer instead of a
/// slice, because the memory may be uninitialized, and other Python threads may access it.
pub(crate) struct Destination<'a> {
    next: *mut u8,
    remaining: usize,
    owner: PhantomData<&'a ()>,
}

// SAFETY: the memory is not tied to a thread, and `owner` keeps it allocated.
unsafe impl Send for Destination<'_> {}

impl<'a> Destination<'a> {
    /// Returns the memory of `buffer`, or raises `TypeError` if it cannot be filled.
    pub(crate) fn of(buffer: &'a PyBuffer<u8>) -> PyResult<Self> {
        if buffer.readonly() || !buffer.is_c_contiguous() {
            return Err(PyTypeError::new_err(
                "the buffer must be writable and C-contiguous",
            ));
        }
        Ok(Self {
            next: buffer.buf_ptr().cast(),
            remaining: buffer.len_bytes(),
            owner: PhantomData,
        })
    }

    pub(crate) fn remaining(&self) -> usize {
        self.remaining
    }

    /// Appends `bytes`, which must fit.
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let part = self.split_off_front(bytes.len());
        // SAFETY: the part has that many writable bytes. They belong to a Python object, which cannot
        // be resized or freed during `'a`, so they do not overlap `bytes`.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), part.next, bytes.len()) };
    }

    /// Appends `chunks`, which must fit. Several threads share a large copy, because one core cannot
    /// saturate the memory bus, and spends most of its time on page faults if the memory is new.
    pub(crate) fn put_all(&mut self, chunks: &[Bytes], max_threads: usize) {
        let length: usize = chunks.iter().map(Bytes::len).sum();
        let helpers = max_threads
            .min(length / MIN_BYTES_PER_THREAD)
            .saturating_sub(1);
        let steps = chunks
            .iter()
            .flat_map(|chunk| chunk.chunks(SHARED_STEP_BYTES));
        let steps = steps.map(|bytes| (self.split_off_front(bytes.len()), bytes));
        #[expect(
            clippy::disallowed_types,
            reason = "parking_lot has process-wide state"
        )]
        let steps = std::sync::Mutex::new(steps);
        let next_step = || steps.lock().expect("no step panics").next();
        let copy = || {
            while let Some((mut part, bytes)) = next_step() {
                part.put(bytes);
            }
        };
        thread::scope(|scope| {
            for _ in 0..helpers {
                // This thread does all the work if no other can be started.
                let _ = thread::Builder::new()
                    .name("arustio-copy".to_owned())
                    .spawn_scoped(scope, copy);
            }
            copy();
        });
    }

    /// Requests huge pages for the memory, as numpy does for its arrays. Faulting in small pages takes
    /// several times as long as the copy.
    #[cfg(target_os = "linux")]
    fn prefer_huge_pages(&self) {
        let padding = self.next.align_offset(SHARED_STEP_BYTES);
        let length = self.remaining.saturating_sub(padding) / SHARED_STEP_BYTES * SHARED_STEP_BYTES;
        if length > 0 {
            // SAFETY: the range is within the object, and this advice does not change its contents.
            unsafe { libc::madvise(self.next.add(padding).cast(), length, libc::MADV_HUGEPAGE) };
        }
    }

    /// Allocates the pages of a small object with one system call, which saves about 35% of the
    /// time for filling it. A larger object gets huge pages instead.
    pub(crate) fn prefault(&self) {
        #[cfg(target_os = "linux")]
        if (MIN_PREFAULT_BYTES..2 * SHARED_STEP_BYTES).contains(&self.remaining) {
            let padding = self.next.align_offset(PAGE_BYTES);
            // SAFETY: the pages hold parts of the object, and this advice does not change their
            // contents. It fails before Linux 5.14, and the copy then faults them in.
            unsafe {
                let start = self.next.add(padding).cast();
                libc::madvise(start, self.remaining - padding, libc::MADV_POPULATE_WRITE);
            }
        }
    }

    fn split_off_front(&mut self, length: usize) -> Self {
        self.remaining = self
            .remaining
            .checked_sub(length)
            .expect("the caller checks that the bytes fit");
        let next = self.next;
        self.next = next.wrapping_add(length);
        Self {
            next,
            remaining: length,
            owner: PhantomData,
        }
    }
}

/// A `bytes` object that is not initialized yet. `PyBytes::new_with` would zero it first, and would
/// hold the GIL while it does.
pub(crate) struct NewBytes<'py> {
    object: Bound<'py, PyAny>,
    unfilled: Destination<'py>,
}

impl<'py> NewBytes<'py> {
    /// Allocates `length` bytes, or raises `MemoryError`.
    pub(crate) fn new(py: Python<'py>, length: usize) -> PyResult<Self> {
        let size = length.try_into().map_err(|_| PyMemoryError::new_err(()))?;
        // SAFETY: the GIL is held. With a null pointer, CPython returns a new reference to a `bytes`
        // object that the caller may fill until it is shared.
        let (object, next) = unsafe {
            let object = ffi::PyBytes_FromStringAndSize(ptr::null(), size);
            let object = Bound::from_owned_ptr_or_err(py, object)?;
            let next = ffi::PyBytes_AsString(object.as_ptr());
            (object, next.cast())
        };
        let unfilled = Destination {
            next,
            remaining: length,
            owner: PhantomData,
        };
        #[cfg(target_os = "linux")]
        unfilled.prefer_huge_pages();
        Ok(Self { object, unfilled })
    }

    pub(crate) fn unfilled(&mut self) -> &mut Destination<'py> {
        &mut self.unfilled
    }

    /// Returns the object, which must have been filled completely.
    pub(crate) fn finish(self) -> Bound<'py, PyAny> {
        assert_eq!(self.unfilled.remaining, 0, "uninitialized bytes");
        self.object
    }
}

/// Exports the client's memory, such as a mapped cache block, as a read-only buffer.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Chunk {
    pub(crate) runtime: &'static Runtime,
    pub(crate) bytes: Bytes,
}

#[pymethods]
impl Chunk {
    unsafe fn __getbuffer__(
        this: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let bytes = &this.get().bytes;
        let start = bytes.as_ptr().cast_mut().cast();
        let length = bytes.len().cast_signed();
        // SAFETY: CPython passes a valid `view`. The view holds a reference to this object, whose
        // bytes never change or move. A request for a writable view fails.
        match unsafe { ffi::PyBuffer_FillInfo(view, this.as_ptr(), start, length, 1, flags) } {
            0 => Ok(()),
            _ => Err(PyErr::fetch(this.py())),
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.runtime.release_here(std::mem::take(&mut self.bytes));
    }
}

/// Copies `range` out of `buffer`, without the GIL.
pub(crate) fn copy_out(py: Python<'_>, buffer: &PyBuffer<u8>, range: Range<usize>) -> Bytes {
    assert!(buffer.is_c_contiguous() && range.start < range.end && range.end <= buffer.len_bytes());
    py.detach(|| {
        let mut copy = Vec::<u8>::with_capacity(range.len());
        // SAFETY: the range is within the buffer, which cannot be resized or freed while it is
        // exported. The copy initializes all of the vector's new length.
        unsafe {
            let source = buffer.buf_ptr().cast::<u8>().add(range.start);
            ptr::copy_nonoverlapping(source, copy.as_mut_ptr(), range.len());
            copy.set_len(range.len());
        }
        copy.into()
    })
}
