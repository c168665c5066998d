//! Finds a Raft group of a data directory by its name.

use std::io;

use distribkv_base::ids::ShardId;
use distribkv_log::metadata::mirrored_file::MirroredKind;
use distribkv_shard::route::place::{GROUP_NAMES, additional_groups};

use super::files::Files;
use super::mirrored_file::MirroredCopies;
use super::verify::identity_of;

/// The id of the group `etcd` or `system`. `None` for another name, or without a readable identity.
///
/// # Errors
/// The directory cannot be listed.
pub fn group_named(files: &impl Files, name: &str) -> io::Result<Option<ShardId>> {
    files.list("")?;
    let mirrored = MirroredCopies::read(files, "", MirroredKind::Identity);
    let Ok(Some(identity)) = identity_of(&mirrored) else { return Ok(None) };
    let mut groups = GROUP_NAMES.into_iter().zip(additional_groups(identity.shards));
    Ok(groups.find(|(known, _)| *known == name).map(|(_, id)| id))
}
