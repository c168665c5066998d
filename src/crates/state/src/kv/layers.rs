//! A merging iterator over the layers of a shard: memtable, frozen memtable, resolved entries of the table.
//!
//! Invariants:
//! - The topmost layer that contains a key or its tombstone determines the result.
//! - Keys are strictly ascending from the front and strictly descending from the back, each returned once.
//!   Deleted keys are returned as well, so that the caller can limit the number of visited keys.

use crate::engine::memtable::EntryView;

/// A key and its current entry; `None` if it was deleted.
pub(super) type LayerItem<'a> = (&'a [u8], Option<EntryView<'a>>);

/// A double-ended iterator over the merged layers.
pub(super) struct Walk<'a> {
    /// Topmost first.
    layers: Vec<Layer<'a>>,
}

/// One layer with the peeked keys at both ends.
struct Layer<'a> {
    rest: Box<dyn DoubleEndedIterator<Item = LayerItem<'a>> + 'a>,
    front: Option<LayerItem<'a>>,
    back: Option<LayerItem<'a>>,
}

impl<'a> Walk<'a> {
    pub(super) fn new() -> Self {
        Self { layers: Vec::new() }
    }

    /// Adds a layer below the others. Its keys must be strictly ascending.
    pub(super) fn push_layer(&mut self, layer: impl DoubleEndedIterator<Item = LayerItem<'a>> + 'a) {
        self.layers.push(Layer { rest: Box::new(layer), front: None, back: None });
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = LayerItem<'a>;

    fn next(&mut self) -> Option<LayerItem<'a>> {
        if let [layer] = &mut self.layers[..] {
            return layer.front.take().or_else(|| layer.rest.next()).or_else(|| layer.back.take());
        }
        let key = self.layers.iter_mut().filter_map(Layer::front).min()?;
        let at_key = self.layers.iter_mut().filter(|layer| layer.front.is_some_and(|(head, _)| head == key));
        // Every layer that contains the key consumes it. The first one is the topmost.
        at_key.fold(None, |decided, layer| {
            let head = layer.front.take();
            decided.or(head)
        })
    }
}

impl DoubleEndedIterator for Walk<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let key = self.layers.iter_mut().filter_map(Layer::back).max()?;
        let at_key = self.layers.iter_mut().filter(|layer| layer.back.is_some_and(|(head, _)| head == key));
        at_key.fold(None, |decided, layer| {
            let head = layer.back.take();
            decided.or(head)
        })
    }
}

impl<'a> Layer<'a> {
    /// Peeks at the lowest remaining key.
    fn front(&mut self) -> Option<&'a [u8]> {
        if self.front.is_none() {
            self.front = self.rest.next().or_else(|| self.back.take());
        }
        self.front.map(|(key, _)| key)
    }

    /// Peeks at the highest remaining key.
    fn back(&mut self) -> Option<&'a [u8]> {
        if self.back.is_none() {
            self.back = self.rest.next_back().or_else(|| self.front.take());
        }
        self.back.map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use distribkv_base::ids::Revision;
    use proptest::prelude::*;

    use super::*;

    fn view(value: &Bytes, layer: u64) -> EntryView<'_> {
        EntryView {
            value: Some(value),
            value_bytes: value.len(),
            create_revision: Revision(1),
            mod_revision: Revision(1),
            version: layer,
            digest: 0,
            deadline: crate::engine::NEVER,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// Alternating between both ends returns the same entries as a model map.
        #[test]
        fn both_ends_match_a_model(
            layers in prop::collection::vec(prop::collection::btree_map(0..12_u8, any::<bool>(), 0..9), 0..4),
            from_front in prop::collection::vec(any::<bool>(), 20),
        ) {
            let value = Bytes::new();
            let mut walk = Walk::new();
            let mut expected = std::collections::BTreeMap::new();
            for (at, layer) in (0_u64..).zip(&layers) {
                let keys = layer.iter().map(|(key, live)| (vec![*key], *live));
                let keys: Vec<(Vec<u8>, bool)> = keys.collect();
                for (key, live) in &keys {
                    expected.entry(key.clone()).or_insert(live.then_some(at));
                }
                let keys: &[(Vec<u8>, bool)] = keys.leak();
                let value = &value;
                let layer = keys.iter().map(move |(key, live)| (&key[..], live.then(|| view(value, at))));
                walk.push_layer(layer);
            }
            for is_front in from_front {
                let found = if is_front { walk.next() } else { walk.next_back() };
                let wanted = if is_front { expected.pop_first() } else { expected.pop_last() };
                let found = found.map(|(key, view)| (key.to_vec(), view.map(|view| view.version)));
                prop_assert_eq!(found, wanted);
            }
        }
    }
}
