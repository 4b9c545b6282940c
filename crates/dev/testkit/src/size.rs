//! The sizes of tests that have an exhaustive variant.

/// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`. The quick size must
/// cross the same boundaries, such as page sizes and connection limits.
pub fn test_size<T>(quick: T, exhaustive: T) -> T {
    let is_exhaustive = std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive { exhaustive } else { quick }
}
