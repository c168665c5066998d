//! An interval index: finds the watchers of a key in logarithmic time.
//!
//! It is a treap, ordered by span, in which every node knows the largest end in its subtree. Watchers of the
//! same span share a node. Priorities derive from a random seed, so clients cannot unbalance the tree.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::span::{End, Span};

type Tree = Option<Box<Node>>;

struct Node {
    span: Span,
    members: BTreeSet<usize>,
    priority: u64,
    largest_end: End,
    left: Tree,
    right: Tree,
}

/// A set of numbers, each with a span.
#[derive(Default)]
pub(super) struct IntervalIndex {
    root: Tree,
    seed: u64,
}

impl IntervalIndex {
    pub(super) fn seed(&mut self, seed: u64) {
        self.seed = seed;
    }

    pub(super) fn insert(&mut self, span: &Span, member: usize) {
        let mut tree = &mut self.root;
        while let Some(node) = tree {
            match span.cmp(&node.span) {
                Ordering::Less => tree = &mut node.left,
                Ordering::Greater => tree = &mut node.right,
                Ordering::Equal => {
                    node.members.insert(member);
                    return;
                }
            }
        }
        self.seed = self.seed.wrapping_add(1);
        let node = Node {
            span: span.clone(),
            members: BTreeSet::from([member]),
            priority: xxh3_64(&self.seed.to_le_bytes()),
            largest_end: span.end.clone(),
            left: None,
            right: None,
        };
        insert(&mut self.root, Box::new(node));
    }

    pub(super) fn remove(&mut self, span: &Span, member: usize) {
        remove(&mut self.root, span, member);
    }

    /// Moves the members whose spans contain `key` to `taken`.
    pub(super) fn take(&mut self, key: &[u8], taken: &mut Vec<usize>) {
        take(&mut self.root, key, taken);
    }
}

impl Node {
    fn update_largest_end(&mut self) {
        let children = self.left.iter().chain(&self.right);
        let largest = children.map(|child| &child.largest_end).fold(&self.span.end, Ord::max);
        if *largest != self.largest_end {
            self.largest_end = largest.clone();
        }
    }
}

fn insert(tree: &mut Tree, mut new: Box<Node>) {
    match tree {
        Some(node) if node.priority >= new.priority => {
            insert(if new.span < node.span { &mut node.left } else { &mut node.right }, new);
            node.update_largest_end();
        }
        _ => {
            (new.left, new.right) = split(tree.take(), &new.span);
            new.update_largest_end();
            *tree = Some(new);
        }
    }
}

fn remove(tree: &mut Tree, span: &Span, member: usize) {
    let Some(node) = tree else { return };
    match span.cmp(&node.span) {
        Ordering::Less => remove(&mut node.left, span, member),
        Ordering::Greater => remove(&mut node.right, span, member),
        Ordering::Equal => _ = node.members.remove(&member),
    }
    repair(tree);
}

fn take(tree: &mut Tree, key: &[u8], taken: &mut Vec<usize>) {
    let Some(node) = tree.as_mut().filter(|node| node.largest_end.is_above(key)) else { return };
    let before = taken.len();
    take(&mut node.left, key, taken);
    if node.span.start <= key {
        if node.span.end.is_above(key) {
            taken.extend(std::mem::take(&mut node.members));
        }
        take(&mut node.right, key, taken);
    }
    if taken.len() > before {
        repair(tree);
    }
}

/// Restores the invariants of the root after a removal in or below it.
fn repair(tree: &mut Tree) {
    match tree {
        Some(node) if node.members.is_empty() => *tree = join(node.left.take(), node.right.take()),
        Some(node) => node.update_largest_end(),
        None => {}
    }
}

/// Returns the nodes below `span`, and the others.
fn split(tree: Tree, span: &Span) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.span < *span {
        let (below, above) = split(node.right.take(), span);
        node.right = below;
        node.update_largest_end();
        (Some(node), above)
    } else {
        let (below, above) = split(node.left.take(), span);
        node.left = above;
        node.update_largest_end();
        (below, Some(node))
    }
}

/// Joins two trees. All spans of the first are smaller.
fn join(below: Tree, above: Tree) -> Tree {
    let mut root = match (below, above) {
        (None, tree) | (tree, None) => return tree,
        (Some(mut below), Some(above)) if below.priority >= above.priority => {
            below.right = join(below.right.take(), Some(above));
            below
        }
        (below, Some(mut above)) => {
            above.left = join(below, above.left.take());
            above
        }
    };
    root.update_largest_end();
    Some(root)
}

#[cfg(test)]
mod tests {
    use distribkv_state::mvcc::KeyRange;

    use super::*;

    #[test]
    fn the_index_agrees_with_a_list() {
        let mut index = IntervalIndex::default();
        let mut list: Vec<(usize, KeyRange)> = Vec::new();
        for step in 0..20_000_usize {
            let [action, key, length, victim, ..] = xxh3_64(&step.to_le_bytes()).to_le_bytes();
            if action < 180 {
                let end = if length < 99 { vec![] } else { vec![key.wrapping_add(length % 16)] };
                let keys = KeyRange { key: vec![key].into(), end: end.into() };
                let Some(span) = Span::of(&keys) else { continue };
                index.insert(&span, step);
                list.push((step, keys));
            } else if action < 200 && !list.is_empty() {
                let (member, keys) = list.remove(usize::from(victim) % list.len());
                index.remove(&Span::of(&keys).expect("the range is not empty"), member);
            } else {
                let mut taken = Vec::new();
                index.take(&[key], &mut taken);
                taken.sort_unstable();
                let matching = list.extract_if(.., |(_, keys)| keys.contains(&[key]));
                assert_eq!(taken, matching.map(|(member, _)| member).collect::<Vec<_>>(), "step {step}");
            }
        }
    }

    #[test]
    fn sorted_insertions_keep_the_tree_shallow() {
        fn depth(tree: &Tree) -> usize {
            tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
        }
        let mut index = IntervalIndex::default();
        for member in 0..10_000 {
            index.insert(
                &Span::of(&KeyRange::single(format!("{member:05}").into())).expect("the range is not empty"),
                member,
            );
        }
        assert!(depth(&index.root) < 50, "the depth is {}", depth(&index.root));
    }
}
