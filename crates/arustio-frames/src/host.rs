//! Identifies this host, because file descriptors can be passed only between its processes.

/// Returns the kernel's boot id, which identifies the nodes that run on this host, or `None` if it
/// is unavailable. Without it, no file descriptors are shared, which only Linux supports.
pub fn boot_id() -> Option<String> {
    if cfg!(not(target_os = "linux")) {
        return None;
    }
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let id = id.trim();
    (!id.is_empty() && id.len() <= 64).then(|| id.to_owned())
}
