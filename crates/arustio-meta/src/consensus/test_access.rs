//! Exposes consensus internals so that tests of whole groups can drive a member without its thread.

pub(crate) use super::member::{Input, Member, MemberDeps};
pub(crate) use super::peer::Peer;
pub(crate) use super::peer::inspect::{PeerState, Promise, promise};
pub(crate) use super::snapshot::{InlinePreparer, SnapshotPreparer};

use crate::mutation::{Mutation, Mutations};
use crate::state_machine::StateMachine;

impl<S: StateMachine> Member<S> {
    /// Enables a deliberate protocol bug in this member, or none for `None`, for mutation testing.
    pub(crate) fn with_mutation(mut self, mutation: Option<Mutation>) -> Self {
        self.set_mutations(Mutations::new(mutation));
        self
    }
}
