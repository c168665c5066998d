//! The keyspaces in a backup, and the first catalog of a cluster that is restored with keyspaces or rows.
//!
//! A restore completes the changes that were decided, and drops the others:
//!
//! | state | restored from |
//! |---|---|
//! | serving, replacing | the group that serves |
//! | switching | the staged group, which was verified |
//! | restoring, deleting | nothing |

use std::collections::BTreeMap;
use std::sync::Arc;

use distribkv_base::ids::{ClusterId, Revision, ShardId};

use super::catalog::Catalog;
use super::keyspaces::{Closing, Keyspace, KeyspaceGroup, Keyspaces};
use super::placement::Placement;
use crate::config::Cluster;

impl Keyspace {
    fn restored_group(&self) -> Option<ShardId> {
        match self.closing {
            Some(Closing::Switch) => self.staged.as_ref().map(KeyspaceGroup::id),
            Some(Closing::Delete) | None => self.served_group(),
        }
    }

    /// The highest first revision of its groups. Clients may see it later, so a restore starts above it.
    #[must_use]
    pub fn highest_start(&self) -> Revision {
        Revision(self.groups().map(|group| group.start).max().unwrap_or(0))
    }
}

impl Keyspaces {
    /// The groups that a backup has and a restore keeps.
    #[must_use]
    pub fn restored_groups(&self) -> BTreeMap<ShardId, &Keyspace> {
        self.list.iter().filter_map(|keyspace| Some((keyspace.restored_group()?, keyspace))).collect()
    }

    /// A line for operators about each keyspace with another group.
    pub fn omissions(&self) -> impl Iterator<Item = String> {
        self.list.iter().filter_map(|keyspace| {
            let effect = match (keyspace.closing, &keyspace.group, &keyspace.staged) {
                (Some(Closing::Delete), ..) => "is left out, because its deletion had begun",
                (Some(Closing::Switch), ..) => "has the keys of its replacement, which was about to serve",
                (None, None, _) => "is left out, because its first restore was not finished",
                (None, Some(_), Some(_)) => "has its old keys, because its replacement was not finished",
                (None, Some(_), None) => return None,
            };
            Some(format!("keyspace {} {effect}", keyspace.name))
        })
    }

    /// The restored keyspaces with some names, for a cluster with `shards` in place of `old_shards` hashed
    /// shards. Each keeps its id and its number. `None`: the list is invalid.
    #[must_use]
    pub fn moved(&self, old_shards: u32, shards: u32, is_kept: impl Fn(&str) -> bool) -> Option<Self> {
        let renumbered = |id: u32| id.checked_sub(old_shards)?.checked_add(shards);
        let mut moved = self.clone();
        moved.list.retain(|keyspace| keyspace.restored_group().is_some() && is_kept(&keyspace.name));
        for group in moved.list.iter_mut().flat_map(|it| it.group.iter_mut().chain(&mut it.staged)) {
            group.id = renumbered(group.id)?;
        }
        if moved.are_enabled() {
            moved.next_group = renumbered(moved.next_group)?;
        }
        moved.is_valid(shards).then_some(moved)
    }

    /// Leaves out the keyspaces whose restored groups are chosen.
    pub fn omit(&mut self, is_omitted: impl Fn(ShardId) -> bool) {
        self.list.retain(|keyspace| !keyspace.restored_group().is_some_and(&is_omitted));
    }

    /// Removes the ports of all keyspaces. Returns whether there were any.
    pub fn remove_ports(&mut self) -> bool {
        let mut had_ports = false;
        for keyspace in &mut self.list {
            had_ports |= keyspace.settings.port.take().is_some();
        }
        had_ports
    }

    /// The list in a backup. It is empty unless keyspaces are enabled.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        if self.are_enabled() { serde_json::to_vec(self).expect("all keys are strings") } else { Vec::new() }
    }

    /// Decodes the list of a backup with this number of hashed shards. `None`: it is invalid, or `groups` are
    /// not its [restored ones](Self::restored_groups).
    #[must_use]
    pub fn decode(list: &[u8], shards: u32, groups: &[ShardId]) -> Option<Self> {
        Self::decode_list(list, shards).filter(|all| all.restored_groups().keys().eq(groups))
    }

    /// Decodes the list of a cluster with this number of hashed shards.
    #[must_use]
    pub fn decode_list(list: &[u8], shards: u32) -> Option<Self> {
        let all = if list.is_empty() { Self::default() } else { serde_json::from_slice(list).ok()? };
        all.is_valid(shards).then_some(all)
    }
}

impl Catalog {
    /// The first catalog of a restored cluster. It depends only on the arguments, so all nodes have the same.
    /// `starts` has the new revision of each [restored group](Keyspaces::restored_groups).
    #[must_use]
    pub fn restored(
        cluster: ClusterId,
        settings: &Cluster,
        old: &Keyspaces,
        starts: &BTreeMap<ShardId, Revision>,
        placement: Option<&Placement>,
    ) -> Self {
        let mut founding = Self::founding(cluster, settings);
        if let Some(placement) = placement {
            founding.set_placement(placement.clone());
        }
        let restored = |keyspace: &Keyspace| {
            let id = keyspace.restored_group()?;
            let request = keyspace.groups().find(|group| group.id() == id)?.request;
            let group =
                KeyspaceGroup { id: id.0, start: starts[&id].0, request, founders: founding.founders() };
            Some(Keyspace { group: Some(group), staged: None, closing: None, ..keyspace.clone() })
        };
        let list = old.list.iter().filter_map(restored).collect();
        founding.edited(|next| {
            next.instance = cluster.0;
            next.set_keyspaces(Arc::new(Keyspaces { list, ..old.clone() }));
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::founders;
    use crate::members::{KeyspaceChange, NewGroup, SettingsChange};

    /// A catalog with a keyspace in each state, which is also its name.
    fn in_every_state() -> Catalog {
        let settings = SettingsChange::default();
        let mut catalog = founders(3);
        let mut change = |name: &str, change| {
            catalog = catalog.changed_keyspace(name, &change).expect("valid");
            catalog.keyspaces().named(name).and_then(|it| it.staged.as_ref()).map(KeyspaceGroup::id)
        };
        for (id, name) in (1..).zip(["deleting", "replacing", "serving", "switching"]) {
            change(name, KeyspaceChange::Create(NewGroup { request: id, id, settings }));
        }
        let stage = KeyspaceChange::Stage {
            new: NewGroup { request: 9, id: 9, settings },
            revision: 5,
            may_replace: true,
        };
        change("deleting", KeyspaceChange::Delete { id: 1, force: false });
        change("restoring", stage.clone());
        change("replacing", stage.clone());
        let group = change("switching", stage).expect("it is staged");
        change("switching", KeyspaceChange::Switch { group, settings, force: false });
        catalog
    }

    #[test]
    fn a_restore_completes_only_the_decided_changes() {
        let old = in_every_state();
        let old = old.keyspaces();
        assert_eq!(old.omissions().count(), 4);
        let starts = old.restored_groups().into_keys().map(|group| (group, Revision(77))).collect();
        let settings = Cluster { peers: vec!["new:1".into()], ..Cluster::default() };
        let new = Catalog::restored(ClusterId(5), &settings, old, &starts, None);
        assert!(new.is_valid() && new.is_activated());
        let found: Vec<_> =
            new.keyspaces().groups().map(|(it, group)| (&*it.name, it.id, group.id)).collect();
        let first = settings.shards + 2;
        assert_eq!(
            found,
            [("replacing", 2, first + 1), ("serving", 3, first + 2), ("switching", 4, first + 1003)]
        );
        assert!(new.keyspaces().groups().all(|(_, group)| group.start == 77 && group.founders == [(1, 0)]));
        assert_eq!((new.keyspaces().next_group, new.keyspaces().omissions().count()), (old.next_group, 0));
    }

    #[test]
    fn a_list_must_match_the_parts_of_its_backup() {
        let catalog = in_every_state();
        let (all, shards) = (catalog.keyspaces(), catalog.founding.shards);
        let groups: Vec<_> = all.restored_groups().into_keys().collect();
        assert_eq!(Keyspaces::decode(&all.encode(), shards, &groups).as_ref(), Some(all));
        assert_eq!(Keyspaces::decode(&all.encode(), shards, &groups[1..]), None);
        assert_eq!(Keyspaces::decode(&all.encode(), shards + 1, &groups), None);
        assert_eq!(Keyspaces::decode(&[], shards, &groups), None);
    }
}
