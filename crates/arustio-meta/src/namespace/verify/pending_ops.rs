//! Verifies pending operations: each intent and effect refers to records that exist, and is indexed
//! by its keys.

use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename};
use arustio_types::meta::intent::Intent;
use arustio_types::{EffectId, MountId, SessionId};

use super::{Verifier, each, malformed_key};
use crate::engine::key::JobEntry;
use crate::engine::record::{Record, UndoRecord};
use crate::engine::{Family, key};
use crate::namespace::pending_ops;
use crate::namespace::txn::Read;

impl Verifier<'_> {
    pub(super) fn check_intents(&mut self) -> Read<()> {
        let mut last_id = 0;
        each(
            self.engine,
            Family::Intents,
            key::RECORDS,
            &mut |_, value| {
                let intent = Intent::decode(value)?;
                self.report.intents += 1;
                last_id = intent.id.get();
                self.check_mount_and_holder("intent", last_id, intent.mount, intent.holder);
                let record_key = pending_ops::intent_index_key(&intent);
                self.check_indexed(Family::Intents, &record_key, last_id)
            },
        )?;
        self.check_id_issued("intent", last_id, self.counters.intent);
        self.check_one_claim_per_key()?;
        self.check_index_size(Family::Intents, self.report.intents, self.report.intents)
    }

    fn check_mount_and_holder(&mut self, kind: &str, id: u64, mount: MountId, session: SessionId) {
        if !self.mounts.contains_key(&mount) {
            self.report.add_problem(format!(
                "{kind} {id} belongs to mount {mount}, which does not exist"
            ));
        }
        if session.get() >= self.counters.session {
            self.report.add_problem(format!(
                "{kind} {id} is held by session {session}, which was never opened"
            ));
        }
    }

    fn check_indexed(&mut self, family: Family, record_key: &[u8], id: u64) -> Read<()> {
        if self.txn.raw(family, record_key)?.is_none() {
            self.report.add_problem(format!(
                "record {id} of {family} is missing from the key index"
            ));
        }
        Ok(())
    }

    /// Checks that no object key has two claims. They would be adjacent in the index.
    fn check_one_claim_per_key(&mut self) -> Read<()> {
        let mut previous: Vec<u8> = Vec::new();
        each(
            self.engine,
            Family::Intents,
            key::CLAIMS,
            &mut |record_key, _| {
                let key_prefix = &record_key[..record_key.len().saturating_sub(8)];
                if previous == key_prefix {
                    let id = key::last_number(record_key)
                        .ok_or_else(|| malformed_key(Family::Intents))?;
                    self.report
                        .add_problem(format!("intent {id} has the same key as another intent"));
                }
                previous = key_prefix.to_vec();
                Ok(())
            },
        )
    }

    /// Checks that `family` contains exactly `records` records and `entries` index entries, and
    /// nothing else.
    fn check_index_size(&mut self, family: Family, records: u64, entries: u64) -> Read<()> {
        let mut actual = 0;
        each(self.engine, family, &[], &mut |_, _| {
            actual += 1;
            Ok(())
        })?;
        if actual != records + entries {
            self.report.add_problem(format!(
                "{family} has {actual} keys, but {records} records and {entries} index entries \
                 were expected"
            ));
        }
        Ok(())
    }

    pub(super) fn check_effects(&mut self) -> Read<()> {
        let mut last_id = 0;
        let mut entries = 0;
        each(
            self.engine,
            Family::Effects,
            key::RECORDS,
            &mut |_, value| {
                let effect = Effect::decode(value)?;
                self.report.effects += 1;
                last_id = effect.id.get();
                self.check_mount_and_holder("effect", last_id, effect.mount, effect.executor);
                self.check_referenced_inode(&effect)?;
                for record_key in pending_ops::index_keys(&effect) {
                    entries += 1;
                    self.check_indexed(Family::Effects, &record_key, last_id)?;
                }
                Ok(())
            },
        )?;
        self.check_id_issued("effect", last_id, self.counters.effect);
        self.check_index_size(Family::Effects, self.report.effects, entries)
    }

    fn check_referenced_inode(&mut self, effect: &Effect) -> Read<()> {
        let inode = match &effect.kind {
            EffectKind::Delete { .. } | EffectKind::LostFile { .. } => return Ok(()),
            EffectKind::DeleteTree { root, .. } => {
                self.detached.insert(*root);
                *root
            }
            EffectKind::Rename(ObjectRename { inode, .. }) => {
                self.moving.insert(*inode);
                *inode
            }
            EffectKind::RenameTree(tree) => {
                self.moving_trees.insert(tree.root);
                tree.root
            }
            EffectKind::PutMarker { dir, .. } => *dir,
        };
        if self.txn.inode(inode)?.is_none() {
            let description = format!("effect {} refers to it, but it does not exist", effect.id);
            self.report.add_inode_problem(inode, description);
        }
        Ok(())
    }

    fn check_undo_record(&mut self, effect: EffectId, value: &[u8]) -> Read<()> {
        UndoRecord::decode(value)?;
        if self.txn.effect(effect)?.is_none() {
            let problem = format!("effect {effect} does not exist, but has an undo record");
            self.report.add_problem(problem);
        }
        Ok(())
    }

    /// Checks that each directory tree queued for garbage collection exists and has no pending
    /// delete in the store, and records its root as unlinked.
    pub(super) fn check_garbage(&mut self) -> Read<()> {
        each(self.engine, Family::Jobs, &[], &mut |record_key, value| {
            let root =
                match key::job_entry(record_key).ok_or_else(|| malformed_key(Family::Jobs))? {
                    JobEntry::Garbage(root) => root,
                    JobEntry::Pin => return self.check_pin(value),
                    JobEntry::Undo(effect) => return self.check_undo_record(effect, value),
                    JobEntry::Removal
                    | JobEntry::Detached(_)
                    | JobEntry::Upload
                    | JobEntry::UploadIndex => return Ok(()),
                };
            if !self.detached.insert(root) {
                let description =
                    "its tree is queued for freeing but also has a pending delete effect";
                self.report.add_inode_problem(root, description);
            }
            if self.txn.inode(root)?.is_none() {
                let description = "its tree is queued for freeing, but it does not exist";
                self.report.add_inode_problem(root, description);
            }
            Ok(())
        })
    }
}
