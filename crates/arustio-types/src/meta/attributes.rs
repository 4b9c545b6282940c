//! The attributes that a command sets, and that an intent records for its commit.

use crate::time::Timestamp;

/// A change to the attributes of a file or directory. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttributeChange {
    /// The new permission bits.
    pub mode: Option<u32>,
    /// The name of the new owner.
    pub owner: Option<String>,
    /// The name of the new group.
    pub group: Option<String>,
    /// The new modification time.
    pub modified: Option<Timestamp>,
}
