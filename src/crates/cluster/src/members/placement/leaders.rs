//! Evens out the preferred leaders.
//!
//! The busiest member may share no shard with the idlest. So leaderships pass along a chain of members, of
//! which only the ends change their number.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use distribkv_base::ids::NodeId;

use super::member_set::MemberSet;
use super::model::Model;
use super::rows::Row;

struct Leaders<'a> {
    model: &'a Model,
    /// The shards that each node leads, and their number in each of its lanes.
    led: Vec<Vec<usize>>,
    in_lane: Vec<Vec<i32>>,
}

/// Puts the preferred leader first in each row of a shard. `model` has the wanted holders of these rows.
pub(super) fn even_out(model: &Model, rows: &mut [Row]) {
    let nodes = model.nodes.len();
    let mut all = Leaders { model, led: vec![Vec::new(); nodes], in_lane: vec![vec![0; rows.len()]; nodes] };
    let position = |id: NodeId| model.nodes.iter().position(|it| it.id == id).expect("a holder is a member");
    for (shard, row) in rows.iter().enumerate() {
        all.add(shard, position(row.wanted[0].node));
    }
    let mut busiest: Vec<usize> = (0..nodes).collect();
    loop {
        busiest.sort_by_key(|node| (Reverse(all.led[*node].len()), *node));
        let Some(chain) = busiest.iter().find_map(|node| all.chain_from(*node)) else { break };
        for (from, to) in chain {
            let shard = all.pass(from, to);
            rows[shard].wanted.sort_by_key(|holder| holder.node != model.nodes[to].id);
        }
    }
}

impl Leaders<'_> {
    /// The steps to the nearest node that leads at least two shards fewer, last step first.
    fn chain_from(&self, start: usize) -> Option<Vec<(usize, usize)>> {
        let (mut previous, mut queue) = (BTreeMap::new(), VecDeque::from([start]));
        while let Some(node) = queue.pop_front() {
            if self.led[node].len() + 2 <= self.led[start].len() {
                let step_to = |to: usize| Some((*previous.get(&to)?, to));
                return Some(std::iter::successors(step_to(node), |(from, _)| step_to(*from)).collect());
            }
            let holders: MemberSet =
                self.led[node].iter().flat_map(|it| self.model.rows[*it].iter()).collect();
            for next in (holders & self.model.eligible).iter() {
                if next != start && !previous.contains_key(&next) {
                    previous.insert(next, node);
                    queue.push_back(next);
                }
            }
        }
        None
    }

    /// Passes on the leadership that evens out the lanes of both nodes best. Returns its shard.
    fn pass(&mut self, from: usize, to: usize) -> usize {
        let in_lane = |node: usize, shard: usize| self.in_lane[node][self.model.nodes[node].lanes[shard]];
        let common = self.led[from].iter().copied().filter(|shard| self.model.rows[*shard].contains(to));
        let shard = common.min_by_key(|it| in_lane(to, *it) - in_lane(from, *it)).expect("a chain's step");
        self.led[from].retain(|other| *other != shard);
        self.in_lane[from][self.model.nodes[from].lanes[shard]] -= 1;
        self.add(shard, to);
        shard
    }

    fn add(&mut self, shard: usize, node: usize) {
        self.led[node].push(shard);
        self.in_lane[node][self.model.nodes[node].lanes[shard]] += 1;
    }
}
