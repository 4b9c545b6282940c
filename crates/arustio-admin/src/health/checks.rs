//! The groups of health rules, and the code of every rule.

/// A group of related findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DoctorCheck {
    /// The metadata servers have a leader, and all of them respond.
    Quorum,
    /// The block nodes are running, fit in their memory, and hold the pinned data.
    Nodes,
    /// This host and the active clients can connect to the servers.
    Ports,
    /// The clocks of the servers and of this host agree.
    Clocks,
    /// The servers and this client run the same release.
    Versions,
    /// The metadata disks have free space, and the cache directories work.
    Disks,
    /// No certificate is about to expire.
    Certificates,
    /// No user's last access token is about to expire.
    Tokens,
    /// This host can list the store of every mount, and few store requests of clients fail.
    Stores,
    /// No pending operation is stuck.
    Operations,
    /// The scheduled backups succeed.
    Backups,
}

impl DoctorCheck {
    /// All checks, in the order in which they are shown.
    pub const ALL: [Self; 11] = [
        Self::Quorum,
        Self::Nodes,
        Self::Ports,
        Self::Clocks,
        Self::Versions,
        Self::Disks,
        Self::Certificates,
        Self::Tokens,
        Self::Stores,
        Self::Operations,
        Self::Backups,
    ];

    /// Returns the check's name in lowercase, such as `quorum`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Nodes => "nodes",
            Self::Ports => "ports",
            Self::Clocks => "clocks",
            Self::Versions => "versions",
            Self::Disks => "disks",
            Self::Certificates => "certificates",
            Self::Tokens => "tokens",
            Self::Stores => "stores",
            Self::Operations => "operations",
            Self::Backups => "backups",
        }
    }

    /// Returns the codes of the health rules that belong to this check. The leader exports a metric
    /// for each. The codes of an unavailable cluster and of the doctor's probes are not among them.
    pub const fn codes(self) -> &'static [&'static str] {
        match self {
            Self::Quorum => &["member_down"],
            Self::Nodes => &[
                "no_block_nodes",
                "node_down",
                "node_saturated",
                "connection_limit",
                "cache_exceeds_memory",
                "drain_failing",
                "loader_failing",
                "pin_incomplete",
                "pin_exceeds_cache",
            ],
            Self::Ports => &["cache_unreachable"],
            Self::Clocks => &["clock_skew"],
            Self::Versions => &["version_mismatch"],
            Self::Disks => &[
                "disk_full",
                "disk_low",
                "cache_not_writable",
                "cache_directory_off",
            ],
            Self::Certificates => &["certificate_expiring", "certificate_expired"],
            Self::Tokens => &["token_expiring"],
            Self::Stores => &["store_errors", "store_outage"],
            Self::Operations => &[
                "operations_failing",
                "operation_stuck",
                "operation_held",
                "move_stalled",
                "file_lost",
                "publish_failed",
            ],
            Self::Backups => &[
                "backup_failing",
                "backup_overdue",
                "backup_location_missing",
            ],
        }
    }

    /// Returns the check that has the rule `code`.
    pub(super) fn of_code(code: &str) -> Self {
        let mut checks = Self::ALL.into_iter();
        let check = checks.find(|check| check.codes().contains(&code));
        debug_assert!(check.is_some(), "{code} has no metric; add it to `codes`");
        check.unwrap_or(Self::Nodes)
    }
}
