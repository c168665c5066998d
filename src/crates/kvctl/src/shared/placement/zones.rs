//! Warnings about zones that protect less than an operator would expect.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_client::wire::v1::{PlacementResponse, PlacementRow};

use super::view::rows_of;
use crate::shared::escape::escape;

/// Names the zones that differ only in case, and those that a quorum needs after all moves.
pub fn warnings_of(placement: &PlacementResponse) -> Vec<String> {
    let mut zones = BTreeMap::<String, Vec<_>>::new();
    for member in placement.members.iter().filter(|member| !member.zone.is_empty()) {
        zones.entry(member.zone.to_lowercase()).or_default().push(member);
    }
    let (mut warnings, mut needed) = (Vec::new(), Vec::new());
    for members in zones.values() {
        let names: BTreeSet<_> = members.iter().map(|member| escape(member.zone.as_bytes())).collect();
        let names = Vec::from_iter(names);
        if names.len() > 1 {
            let names = names.join(" and ");
            warnings.push(format!("{names} count as different zones; restart the members with one spelling"));
        }
        let stops = |row: &PlacementRow| {
            let voters = members.iter().filter(|member| row.planned.contains(&member.node_id)).count();
            voters > 0 && 2 * voters >= row.planned.len()
        };
        // The loss of the only zone needs no warning.
        if zones.len() > 1 && rows_of(placement).any(stops) {
            needed.push(names.join("/"));
        }
    }
    if !needed.is_empty() {
        warnings.push(format!(
            "the loss of zone {} would stop some groups, because at least half of their voters are there",
            needed.join(" or ")
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1::PlacementMember;

    use super::*;

    /// The warnings for members in these zones, of which the first three hold a shard.
    fn warnings(zones: &[&str]) -> String {
        let member = |(node_id, zone): (u32, &&str)| PlacementMember {
            node_id,
            zone: (*zone).into(),
            ..Default::default()
        };
        let shards = vec![PlacementRow { planned: vec![1, 2, 3], ..Default::default() }];
        let members = (1..).zip(zones).map(member).collect();
        warnings_of(&PlacementResponse { members, shards, ..Default::default() }).join("\n")
    }

    #[test]
    fn a_zone_with_half_of_the_voters_is_named() {
        for zones in [&["a", "b", "c", "a"][..], &["", "", ""], &["a", "a", "a"], &["a", "", "c"]] {
            assert_eq!(warnings(zones), "", "{zones:?}");
        }
        assert!(warnings(&["a", "b", "a", "b"]).starts_with("the loss of zone a would"));
        let misspelled = warnings(&["a", "b", "A", "c"]);
        assert!(misspelled.starts_with("A and a count as") && misspelled.contains("of zone A/a would"));
    }
}
