//! The queries and commands of the metadata service that several actors use.
//!
//! The step that sends a command advances `log_index` before it calls these functions.

use crate::config::ModelConfig;
use crate::ids::{ClientId, Key, LogIndex, Token, Version};
use crate::rules::ModelRule;
use crate::state::{Effect, Entry, Listing, State, Write};
use crate::violation::ModelViolation;

impl State {
    pub(crate) fn is_claimed(&self, key: Key) -> bool {
        self.intents
            .iter()
            .flatten()
            .any(|intent| intent.is_claimed && intent.write.key == key)
    }

    /// Returns whether a writer must wait before it opens or claims `key`.
    pub(crate) fn blocks_writer(&self, config: &ModelConfig, key: Key) -> bool {
        (config.has(ModelRule::AwaitEffects) && self.has_effect(key))
            || (config.has(ModelRule::ExclusiveIntents) && self.is_claimed(key))
    }

    pub(crate) fn has_effect(&self, key: Key) -> bool {
        self.effects.iter().flatten().any(|effect| {
            effect.key == key
                || effect
                    .destination
                    .is_some_and(|destination| destination.key == key)
        })
    }

    /// Returns whether `effect` is a rename whose destination another effect has yet to free.
    pub(crate) fn is_queued(&self, effect: &Effect) -> bool {
        effect
            .destination
            .is_some_and(|destination| self.has_departure(destination.key))
    }

    /// Returns whether an effect has yet to remove the object at `key`.
    pub(crate) fn has_departure(&self, key: Key) -> bool {
        self.effects
            .iter()
            .flatten()
            .any(|effect| effect.key == key)
    }

    /// Returns the version that a write or a rename to `key` would replace.
    pub(crate) fn current_version(&self, key: Key) -> Version {
        let entry = self.entries[key];
        if entry.exists {
            entry.version
        } else {
            Version::NONE
        }
    }

    /// Records a removal in the nearest existing directory above `key`.
    pub(crate) fn record_removal(&mut self, key: Key) {
        *self.last_removal(key) = self.log_index;
    }

    pub(crate) fn remove_entry(&mut self, key: Key) {
        self.entries[key] = Entry::default();
        self.record_removal(key);
    }

    /// Creates the directory that contains `key`, if it is missing.
    pub(crate) fn create_parent(&mut self, config: &ModelConfig, key: Key) {
        if key == Key::Nested && !self.has_directory {
            self.has_directory = true;
            self.last_directory_removal = if config.has(ModelRule::NewDirectoryIsRemoval) {
                self.log_index
            } else {
                0
            };
        }
    }

    /// Publishes the object `version` as the result of `write`. Returns `false` if the entry has
    /// changed since the writer opened it.
    pub(crate) fn publish(&mut self, config: &ModelConfig, write: Write, version: Version) -> bool {
        let key = write.key;
        if config.has(ModelRule::CheckEntryOnPublish) && self.current_version(key) != write.expected
        {
            return false;
        }
        self.entries[key] = Entry::new(write.content, key, version, self.log_index);
        self.check_source(key);
        let is_current = self.objects[key].write_id == write.write_id;
        self.history.acknowledged[key] = if is_current {
            write.content
        } else {
            Token::NONE
        };
        self.history.removed[key] = Token::NONE;
        self.history.displaced = Token::NONE;
        true
    }

    /// Checks that the object at `key` has the content of the entry that now refers to it.
    pub(crate) fn check_source(&mut self, key: Key) {
        let entry = self.entries[key];
        let object = self.objects[key];
        if object.version == entry.version && object.content != entry.content {
            self.report(ModelViolation::WrongSource);
        }
        self.mark_known(key, entry.version, entry.stamp);
    }

    /// Ends the intent of `owner` without publishing a file.
    pub(crate) fn clear_intent(&mut self, config: &ModelConfig, owner: ClientId) {
        let Some(intent) = self.intents[owner].take() else {
            return;
        };
        let write = intent.write;
        if self.objects[write.key].write_id == write.write_id {
            self.report(ModelViolation::ClearedCommittedWrite);
        }
        if intent.is_claimed && config.has(ModelRule::ClearedIntentIsRemoval) {
            self.record_removal(write.key);
        }
    }

    /// Returns what the store has at `key`, for a sync that started at `started_at`.
    pub(crate) fn list(&self, key: Key, started_at: LogIndex) -> Listing {
        let object = self.objects[key];
        Listing {
            key,
            started_at,
            version: object.version,
            stamp: object.stamp,
            content: object.content,
        }
    }

    /// Applies `listing` to the namespace. Returns a description of the outcome.
    pub(crate) fn merge(&mut self, config: &ModelConfig, listing: Listing) -> &'static str {
        let key = listing.key;
        let entry = self.entries[key];
        if config.has(ModelRule::MergeSkipsIntents) && self.is_claimed(key) {
            return "skipped, because a writer has claimed it";
        }
        if config.has(ModelRule::MergeSkipsEffects) && self.has_effect(key) {
            return "skipped, because it has an effect";
        }
        let has_changed = entry.exists && entry.changed_at > listing.started_at;
        if config.has(ModelRule::MergeSkipsChanged) && has_changed {
            return "skipped, because it has changed";
        }
        match (entry.exists, listing.version) {
            (false, Version::NONE) => "still absent",
            (false, _) => self.add_listed(config, listing),
            (true, Version::NONE) => {
                self.remove_entry(key);
                "removed"
            }
            (true, version) if entry.version == version && entry.source == key => {
                if config.has(ModelRule::MergeRecordsStamp) && entry.stamp != listing.stamp {
                    self.link_listed(listing);
                    return "recorded its stamp";
                }
                self.mark_known(key, version, listing.stamp);
                "unchanged"
            }
            (true, _) => {
                self.link_listed(listing);
                "updated"
            }
        }
    }

    fn add_listed(&mut self, config: &ModelConfig, listing: Listing) -> &'static str {
        let key = listing.key;
        if config.has(ModelRule::MergeSkipsRemoved) && *self.last_removal(key) > listing.started_at
        {
            return "skipped, because its directory had a removal";
        }
        // A rewrite has the content of the removed file, but is a new object.
        let is_new = listing.stamp != Token::NONE && !self.objects[key].is_known;
        if self.history.removed[key] == listing.content && !is_new {
            self.report(ModelViolation::ResurrectedEntry);
        }
        if self.history.has_secret {
            self.report(ModelViolation::ExposedFile);
        }
        self.create_parent(config, key);
        self.link_listed(listing);
        "added"
    }

    fn link_listed(&mut self, listing: Listing) {
        let key = listing.key;
        self.entries[key] = Entry::new(listing.content, key, listing.version, self.log_index);
        self.entries[key].stamp = listing.stamp;
        self.mark_known(key, listing.version, listing.stamp);
    }

    fn mark_known(&mut self, key: Key, version: Version, stamp: Token) {
        let object = &mut self.objects[key];
        object.is_known |= object.version == version && object.stamp == stamp;
    }

    fn last_removal(&mut self, key: Key) -> &mut LogIndex {
        if key == Key::Nested && self.has_directory {
            &mut self.last_directory_removal
        } else {
            &mut self.last_root_removal
        }
    }
}
