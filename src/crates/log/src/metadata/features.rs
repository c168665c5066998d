//! The version at the start of an identity, and the features that a program needs to open its directory.
//!
//! ```text
//! 1 to 15    version: u32
//! 16         version: u32 │ features: u32
//! features   1 members, 2 keyspaces, 4 spread groups, 8 mirrors, then one bit for each level of
//!            finalization up to its own: 16 shard batches, 32 ordered session ends, 64 verdicts
//! ```
//!
//! Versions 1 to 6 add to each other: see [`identity`](super::identity). Versions 7 to 9 are 4 to 6 with
//! groups that are *spread* over the lanes, and 10 to 15 are 4 to 9 after the first mirror. A directory gets
//! version 16 when its cluster is finalized. A later feature takes a new bit, and no new version.
//!
//! Invariant: a program refuses a directory with a version or a feature that it does not know.

use std::path::Path;

use distribkv_base::codec::SliceReader;
use distribkv_base::level::Level;

use crate::error::OpenError;

/// The version of a new data directory as a whole.
pub const DIRECTORY_FORMAT: u32 = 4;
/// The version of a directory whose cluster has changed its members.
pub const FORMAT_WITH_MEMBERS: u32 = 5;
/// The version of a directory whose cluster has created keyspaces.
pub const FORMAT_WITH_KEYSPACES: u32 = 6;
const FORMAT_WITH_FEATURES: u32 = 16;

pub(super) const SPREAD_OFFSET: u32 = 3;
const MIRROR_OFFSET: u32 = 6;
const SPREAD: u32 = 4;
const MIRRORS: u32 = 8;

/// The names of the features, from the lowest bit on. The levels follow.
const NAMES: [&str; 4] = ["members", "keyspaces", "spread-groups", "mirrors"];

/// What a directory requires of a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// From 1 to 6. 0: the payload is invalid.
    pub format: u32,
    pub is_spread: bool,
    pub has_mirrors: bool,
    pub level: Level,
}

impl Features {
    /// The features of an identity's payload. An unknown version has none.
    #[must_use]
    pub fn of(payload: &[u8]) -> Self {
        Self::decode(&mut SliceReader::new(payload), Path::new("")).unwrap_or_default()
    }

    fn flags(self) -> [bool; NAMES.len()] {
        let Self { format, is_spread, has_mirrors, .. } = self;
        [format >= FORMAT_WITH_MEMBERS, format >= FORMAT_WITH_KEYSPACES, is_spread, has_mirrors]
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let used = NAMES.into_iter().zip(self.flags()).filter_map(|(name, is_set)| is_set.then_some(name));
        used.chain(self.level.enabled().iter().flat_map(|release| release.features).copied())
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let offset = u32::from(self.is_spread) * SPREAD_OFFSET + u32::from(self.has_mirrors) * MIRROR_OFFSET;
        assert!(
            self.format >= DIRECTORY_FORMAT || (offset == 0 && self.level == Level::UNFINALIZED),
            "no version has {self:?}"
        );
        if self.level == Level::UNFINALIZED {
            return (self.format + offset).to_le_bytes().into();
        }
        let bits: u32 = (0..).zip(self.flags()).map(|(bit, is_set)| u32::from(is_set) << bit).sum();
        let levels = (1 << self.level.number()) - 1;
        [FORMAT_WITH_FEATURES, bits | levels << NAMES.len()].map(u32::to_le_bytes).concat()
    }

    pub(super) fn decode(fields: &mut SliceReader<'_>, path: &Path) -> Result<Self, OpenError> {
        let unknown = |found: u32| OpenError::Format {
            file: path.to_path_buf(),
            found: found.try_into().unwrap_or(u16::MAX),
            known: FORMAT_WITH_FEATURES as u16,
        };
        match fields.u32().unwrap_or(0) {
            version @ ..FORMAT_WITH_FEATURES => {
                let has_mirrors = version > FORMAT_WITH_KEYSPACES + SPREAD_OFFSET;
                let rest = version - u32::from(has_mirrors) * MIRROR_OFFSET;
                let is_spread = rest > FORMAT_WITH_KEYSPACES;
                let format = rest - u32::from(is_spread) * SPREAD_OFFSET;
                Ok(Self { format, is_spread, has_mirrors, level: Level::UNFINALIZED })
            }
            FORMAT_WITH_FEATURES => {
                let bits = fields.u32().unwrap_or(0);
                let levels = bits >> NAMES.len();
                let has_gap = levels.trailing_ones() != levels.count_ones();
                let (Some(level), false) = (Level::new(levels.count_ones() as u8), has_gap) else {
                    return Err(unknown(FORMAT_WITH_FEATURES));
                };
                let format =
                    [DIRECTORY_FORMAT, FORMAT_WITH_MEMBERS, 0, FORMAT_WITH_KEYSPACES][bits as usize & 3];
                Ok(Self { format, is_spread: bits & SPREAD != 0, has_mirrors: bits & MIRRORS != 0, level })
            }
            version => Err(unknown(version)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finalizing_keeps_the_features_of_every_version() {
        for version in 4..FORMAT_WITH_FEATURES {
            let before = Features::of(&version.to_le_bytes());
            assert_eq!(before.encode(), version.to_le_bytes());
            for level in before.level.pending() {
                let after = Features { level, ..before };
                assert_eq!((Features::of(&after.encode()), after.encode()[0]), (after, 16));
            }
        }
        let names: Vec<_> = Features::of(&[16, 0, 0, 0, 21, 0, 0, 0]).names().collect();
        assert_eq!(names, ["members", "spread-groups", "shard-batches"]);
        assert_eq!(Features::of(&[16, 0, 0, 0, 48, 0, 0, 0]).level, Level::ORDERED_SESSION_ENDS);
    }

    #[test]
    fn an_unknown_feature_is_refused() {
        let decoded = Features::decode(&mut SliceReader::new(&[16, 0, 0, 0, 240, 0, 0, 0]), Path::new("a"));
        let text = decoded.expect_err("no feature has the value 128").to_string();
        assert!(text.contains("a feature of a later version"), "{text}");
    }
}
