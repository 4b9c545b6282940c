//! Creates a new incarnation of a cluster from one member that has outlived its majority.
//!
//! The records are adjusted as in a [`restore`](super::restore()). They never leave the server, so
//! the sealed credentials of mounts and the S3 keys are kept.

use std::ops::ControlFlow;
use std::sync::Arc;

use arustio_proto::convert;
use arustio_types::{Incarnation, Timestamp};

use super::restore::StateWriter;
use super::{BACKED_UP_META_KEYS, BackupError, build_header};
use crate::consensus::replay::apply_whole_log;
use crate::consensus::{self, MemberIdentity, Membership};
use crate::engine::{EngineKind, Family, KvEngine, KvEngineExt as _, Scan};
use crate::error::FatalError;
use crate::inspect;
use crate::namespace::{Namespace, VerifyReport};
use crate::state_machine::{LogPosition, StateMachine as _};

/// The state of a stopped member after its whole log has been applied.
#[derive(Debug)]
pub struct Survivor {
    identity: MemberIdentity,
    state: Arc<dyn KvEngine>,
    /// The members of the group at the end of the log.
    pub members: Arc<Membership>,
    /// The last log entry. Its index is 0 if the member has never received one.
    pub last_entry: LogPosition,
    /// The wall-clock time of the last command, or `None` if the log holds no command.
    pub last_change: Option<Timestamp>,
}

impl Survivor {
    /// Applies every entry of `log` to `state`, including those that are not known to be
    /// committed. Both engines must be copies, because their member can never use them again.
    ///
    /// # Errors
    /// Fails if an engine fails or belongs to another member, or if the two do not match.
    pub fn replay(
        log: Arc<dyn KvEngine>,
        state: Arc<dyn KvEngine>,
        identity: MemberIdentity,
    ) -> Result<Self, FatalError> {
        let mut namespace =
            Namespace::open(Arc::clone(&state), identity.cluster, identity.incarnation)?;
        let end = apply_whole_log(log, identity, &mut namespace)?;
        let last_command = end
            .last_command
            .and_then(|command| convert::decode_entry(&command).ok());
        Ok(Self {
            identity,
            state,
            members: end.members,
            last_entry: namespace.applied().position,
            last_change: last_command.map(|(context, _)| context.now),
        })
    }

    /// Writes a cluster whose only member is this one into the empty engines `log` and `state`,
    /// and returns the result of verifying it. `incarnation` must be new. The engines are durable
    /// on return.
    ///
    /// # Errors
    /// Fails if an engine fails or a record cannot be read.
    pub fn recover(
        &self,
        log: &dyn KvEngine,
        state: &dyn KvEngine,
        incarnation: Incarnation,
    ) -> Result<VerifyReport, BackupError> {
        let mut writer = StateWriter::new(state);
        writer.begin(&build_header(&*self.state, Timestamp::default())?);
        for &family in EngineKind::State.families() {
            self.state.try_scan(family, Scan::all(), |key, value| {
                if is_recovered(family, key) {
                    writer.record(family, key, value)?;
                }
                Ok::<_, BackupError>(ControlFlow::Continue(()))
            })?;
        }
        let identity = MemberIdentity {
            incarnation,
            ..self.identity
        };
        writer.finish(&identity)?;
        consensus::bootstrap_restored_log(log, identity, self.last_entry)
            .map_err(|error| BackupError::Log(Box::new(error)))?;
        Ok(inspect::verify(state)?)
    }
}

/// Returns whether the new incarnation includes this record.
fn is_recovered(family: Family, record_key: &[u8]) -> bool {
    match family {
        Family::Sessions => false,
        Family::Meta => BACKED_UP_META_KEYS.contains(&record_key),
        _ => true,
    }
}
